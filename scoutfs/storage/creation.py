"""Creation of a volume: its initial blocks, and the order in which they are written (spec 01 §6.3, §6.4)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from scoutfs.format.alloc import build_list_block
from scoutfs.format.block import (
    DATA_START_BLKNO,
    LARGE_BLOCK_SIZE,
    NO_REF,
    QUORUM_MAX_SLOTS,
    SMALL_BLOCK_SIZE,
    SUPER_BLKNO,
    Magic,
    Ref,
    build,
    seal,
)
from scoutfs.format.btree import (
    ITEM_SIZE,
    ITEMS_OFFSET,
    LEAF_HASH_OFFSET,
    NODE_BASE,
    BtreeBlock,
    BtreeItem,
    item_bytes,
)
from scoutfs.format.extent import Extent, free_extent_keys
from scoutfs.format.hashes import LEAF_BUCKETS, leaf_bucket
from scoutfs.format.inode import FIRST_READDIR_POS, build_inode
from scoutfs.format.key_record import KeyRecord
from scoutfs.format.keys import FsType, InodeIndexType, Key, Zone
from scoutfs.format.quorum import QuorumBlock, QuorumConfig, SlotAddress, config_to_struct
from scoutfs.format.superblock import HAS_KEY, INTENT_LOG, ROOT_INO, SuperBlockStruct, SuperFlag
from scoutfs.storage.backup import erase_backups
from scoutfs.storage.device import Device
from scoutfs.storage.key_copies import erase_key_copies, write_key_copies
from scoutfs.storage.labels import write_label
from scoutfs.storage.reservations.reservations import FenceRecords, fence_all_nodes
from scoutfs.storage.volume import QUORUM_OFFSET, SUPER_OFFSET

FIRST_FREE_INO = 1024
"""First inode number for new files.  Lower numbers would share a cluster lock with the root directory."""

META_BLOCKS_MIN = 1033
"""Minimum number of 64 KiB metadata blocks, which leaves one free block for each of the two allocators."""
DATA_BLOCKS_MIN = DATA_START_BLKNO + 1
"""Minimum number of 4 KiB data blocks, which leaves one free block."""

# Layout of a new metadata device, in 64 KiB blocks.
_FS_ROOT = 2
_SERVER_LIST = 3
_LIST_START = 4
_LIST_LENGTH = 1024
_DATA_ALLOC = _LIST_START + _LIST_LENGTH
_META_ALLOCS = (_DATA_ALLOC + 1, _DATA_ALLOC + 2)
_FREE_START = _DATA_ALLOC + 3
WRITTEN_BLOCKS = (_FS_ROOT, _SERVER_LIST, _DATA_ALLOC, *_META_ALLOCS)
"""Numbers of the 64 KiB blocks that are written for every new volume."""

SINGLE_ROUNDING = 1 << 20
"""Bytes of which the default size of the metadata part of a single device is a multiple."""
SINGLE_META_LEAST = 384 << 20
"""Bytes of metadata in which the server admits three members and several clients."""

_SINGLE_META_PERCENT = 4
_SEQ = 1
_ROOT_MODE = 0o040755
_ZERO_INODE_FIELDS = (
    *("size", "meta_seq", "data_seq", "data_version", "online_blocks", "offline_blocks", "next_xattr_id", "version"),
    *("rdev", "flags", "proj"),
)
_NODE_OF_ITEM = (ITEMS_OFFSET - NODE_BASE, ITEMS_OFFSET + ITEM_SIZE - NODE_BASE)


@dataclass(frozen=True, slots=True)
class NewVolume:
    """Parameters of a new volume, which fully determine its initial blocks.

    uuid: 16 bytes
    created: nanoseconds since the epoch
    meta_blocks: size of the metadata device in 64 KiB blocks
    data_blocks: size of the data device in 4 KiB blocks
    slots: addresses of the quorum slots
    zone_blocks: option data_alloc_zone_blocks, or 0
    root_owner: user and group ID of the root directory
    uses_reservations, has_kernel_hosts, has_intent_log: see `SuperBlock`
    inherits_fences: True if fenced nodes of an earlier volume on the devices may still have writes in flight
    key: the volume's key; None for a volume that the kernel module can mount
    label: empty for none
    """

    fsid: int
    uuid: bytes
    created: int
    fmt_vers: int
    meta_blocks: int
    data_blocks: int
    slots: Mapping[int, SlotAddress]
    zone_blocks: int = 0
    root_owner: tuple[int, int] = (0, 0)
    uses_reservations: bool = False
    has_kernel_hosts: bool = False
    has_intent_log: bool = False
    inherits_fences: bool = False
    key: KeyRecord | None = None
    label: str = ""

    @property
    def quorum_config(self) -> QuorumConfig:
        """Quorum configuration for the superblocks."""
        return QuorumConfig(1, self.slots)

    def super_block(self, *, is_meta: bool) -> bytes:
        """Return the 4096-byte superblock for the metadata or the data device.  They differ only in flag bits."""
        first, second = self._free_meta()
        header = {"crc": 0, "magic": Magic.SUPER, "fsid": self.fsid, "seq": _SEQ, "blkno": SUPER_BLKNO}
        no_list = {"ref": NO_REF._asdict(), "total_nr": 0, "first_nr": 0, "flags": 0}
        server_list = {
            "ref": Ref(_SERVER_LIST, _SEQ)._asdict(),
            "total_nr": _LIST_LENGTH,
            "first_nr": _LIST_LENGTH,
            "flags": 0,
        }
        flags = SuperFlag.RESERVATIONS * self.uses_reservations
        fmt_vers = self.fmt_vers
        if is_meta:
            flags |= SuperFlag.IS_META_BDEV | SuperFlag.KERNEL_HOSTS * self.has_kernel_hosts
            fmt_vers |= INTENT_LOG * self.has_intent_log | HAS_KEY * (self.key is not None)
        fields = {
            "hdr": header,
            "id": 0,
            "fmt_vers": fmt_vers,
            "flags": flags,
            "uuid": self.uuid,
            "seq": 1,
            "next_ino": FIRST_FREE_INO,
            "inode_count": 1,
            "total_meta_blocks": self.meta_blocks,
            "total_data_blocks": self.data_blocks,
            "qconf": config_to_struct(self.quorum_config),
            "meta_alloc": [
                _alloc_root(_META_ALLOCS[0], first.length),
                _alloc_root(_META_ALLOCS[1], second.length),
            ],
            "data_alloc": _alloc_root(_DATA_ALLOC, self._free_data().length),
            "server_meta_avail": [server_list, no_list],
            "server_meta_freed": [no_list, no_list],
            "fs_root": _tree_root(_FS_ROOT),
            "logs_root": _NO_TREE,
            "log_merge": _NO_TREE,
            "mounted_clients": _NO_TREE,
            "srch_root": _NO_TREE,
            "volopt": {
                "set_bits": 1 if self.zone_blocks else 0,
                "data_alloc_zone_blocks": self.zone_blocks,
                "future_expansion": [0] * 63,
            },
        }
        return seal(build(SuperBlockStruct, fields, "superblock"), SMALL_BLOCK_SIZE)

    def metadata_blocks(self) -> list[tuple[int, bytes]]:
        """Return (byte offset, contents) of all blocks of the metadata device except the superblock."""
        first, second = self._free_meta()
        blknos = range(_LIST_START, _LIST_START + _LIST_LENGTH)
        large = {
            _FS_ROOT: self._leaf(_FS_ROOT, self._root_inode_items()),
            _SERVER_LIST: build_list_block(self.fsid, Ref(_SERVER_LIST, _SEQ), blknos),
            _DATA_ALLOC: self._leaf(_DATA_ALLOC, _extent_items(self._free_data())),
            _META_ALLOCS[0]: self._leaf(_META_ALLOCS[0], _extent_items(first)),
            _META_ALLOCS[1]: self._leaf(_META_ALLOCS[1], _extent_items(second)),
        }
        quorum = b"".join(QuorumBlock(self.fsid, slot).build() for slot in range(QUORUM_MAX_SLOTS))
        return [(blkno * LARGE_BLOCK_SIZE, block) for blkno, block in large.items()] + [(QUORUM_OFFSET, quorum)]

    def _free_meta(self) -> tuple[Extent, Extent]:
        length = self.meta_blocks - _FREE_START
        first = (length + 1) // 2
        return Extent(_FREE_START, first), Extent(_FREE_START + first, length - first)

    def _free_data(self) -> Extent:
        return Extent(DATA_START_BLKNO, self.data_blocks - DATA_START_BLKNO)

    def _root_inode_items(self) -> Sequence[tuple[Key, bytes]]:
        sec, nsec = divmod(self.created, 1_000_000_000)
        time = {"sec": sec, "nsec": nsec}
        fields: dict[str, Any] = dict.fromkeys(_ZERO_INODE_FIELDS, 0)
        fields |= dict.fromkeys(("atime", "ctime", "mtime", "crtime"), time)
        fields |= {"next_readdir_pos": FIRST_READDIR_POS, "nlink": 2, "mode": _ROOT_MODE}
        fields["uid"], fields["gid"] = self.root_owner
        index = Key(Zone.INODE_INDEX, 0, InodeIndexType.META_SEQ, 0, ROOT_INO)
        return (index, b""), (Key(Zone.FS, ROOT_INO, FsType.INODE), build_inode(fields, self.fmt_vers))

    def _leaf(self, blkno: int, items: Sequence[tuple[Key, bytes]]) -> bytes:
        """Build a B-tree leaf from exactly two items, which must be sorted by key.

        The second item is the root of the leaf's AVL tree.  The heights of the two AVL nodes are swapped, as in all
        existing volumes; readers ignore the heights.
        """
        first_node, second_node = _NODE_OF_ITEM
        nodes = (
            {"parent": second_node, "left": 0, "right": 0, "height": 1},
            {"parent": 0, "left": first_node, "right": 0, "height": 0},
        )
        block = bytearray(LARGE_BLOCK_SIZE)
        buckets = [0] * LEAF_BUCKETS
        lowest = LEAF_HASH_OFFSET
        for index, ((key, value), node) in enumerate(zip(items, nodes, strict=True)):
            lowest -= item_bytes(len(value)) - ITEM_SIZE
            block[lowest : lowest + len(value)] = value
            raw_key = key.build()
            fields = {
                "node": node,
                "key": _key_fields(key),
                "seq": _SEQ,
                "val_off": lowest if value else 0,
                "val_len": len(value),
                "flags": 0,
            }
            offset = ITEMS_OFFSET + index * ITEM_SIZE
            block[offset : offset + ITEM_SIZE] = build(BtreeItem, fields, "item")
            bucket = leaf_bucket(raw_key)
            while buckets[bucket]:
                bucket = (bucket + 1) % LEAF_BUCKETS
            buckets[bucket] = offset
        block[LEAF_HASH_OFFSET:] = b"".join(bucket.to_bytes(2, "little") for bucket in buckets)
        head = {
            "hdr": {"crc": 0, "magic": Magic.BTREE, "fsid": self.fsid, "seq": _SEQ, "blkno": blkno},
            "item_root": {"node": second_node},
            "nr_items": len(items),
            "total_item_bytes": sum(item_bytes(len(value)) for _, value in items),
            "mid_free_len": lowest - ITEMS_OFFSET - len(items) * ITEM_SIZE,
            "level": 0,
        }
        block[:ITEMS_OFFSET] = build(BtreeBlock, head, "btree block")
        return seal(block, LARGE_BLOCK_SIZE)


def single_device_split(size: int) -> int:
    """Return the default size in bytes of the metadata part of a single device that has `size` bytes."""
    wanted = max(SINGLE_META_LEAST, size * _SINGLE_META_PERCENT // 100)
    return min(wanted, size // 2) // SINGLE_ROUNDING * SINGLE_ROUNDING


def single_device_split_max(size: int) -> int:
    """Return the default of version 0.3.0 for `single_device_split`, which no version exceeds."""
    return min(max(64 << 30, size // 8), size // 2) // SINGLE_ROUNDING * SINGLE_ROUNDING


def write_volume(meta: Device, data: Device, new: NewVolume) -> None:
    """Write a new volume over the old contents of the devices; raises ScoutfsError.

    An interruption never leaves a half-written volume that can be opened: the old superblocks are erased first, and the
    new ones are written last, ending with the one on the metadata device.
    """
    invalidate(meta)
    invalidate(data)
    erase_backups(meta)
    erase_key_copies(meta)
    erase_key_copies(data)  # it may have been a metadata device
    if new.inherits_fences:
        FenceRecords(data, new.fsid).inherit_fences()
        # A node of the earlier volume could register again until its superblocks were erased.
        fence_all_nodes(meta, data, new.fsid)
    for offset, block in new.metadata_blocks():
        meta.write(offset, block)
    if new.key is not None:
        write_key_copies(meta, new.fsid, new.key)
    write_label(meta, new.fsid, new.label)
    write_label(data, new.fsid, new.label)
    meta.flush()
    data.write(SUPER_OFFSET, new.super_block(is_meta=False))
    data.flush()
    meta.write(SUPER_OFFSET, new.super_block(is_meta=True))
    meta.flush()


def invalidate(device: Device) -> None:
    """Erase the superblock of a device durably; raises DeviceError."""
    device.write(SUPER_OFFSET, bytes(SMALL_BLOCK_SIZE), durable=True)


def _extent_items(extent: Extent) -> Sequence[tuple[Key, bytes]]:
    by_location, by_order = free_extent_keys(extent)
    return (by_location, b""), (by_order, b"")


def _key_fields(key: Key) -> dict[str, int]:
    names = ("zone", "first", "type", "second", "third", "fourth")
    return {name: getattr(key, name) for name in names}


_NO_TREE = {"ref": NO_REF._asdict(), "height": 0}


def _tree_root(blkno: int) -> dict[str, Any]:
    return {"ref": Ref(blkno, _SEQ)._asdict(), "height": 1}


def _alloc_root(blkno: int, total_len: int) -> dict[str, Any]:
    return {"total_len": total_len, "flags": 0, "root": _tree_root(blkno)}
