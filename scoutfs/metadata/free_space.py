"""Free space of a volume, as statfs reports it (spec 03 §8.9, spec 04 §6.9)."""

from dataclasses import asdict, dataclass
from typing import Any

from construct import Container

from scoutfs.format.block import FormatError
from scoutfs.format.keys import Key, SrchType, Zone
from scoutfs.format.logs import LogMergeComplete, LogMergeRequest, LogTrees
from scoutfs.format.net import NetStatfs
from scoutfs.format.srch import SrchCompact
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.blocks import BlockReader, DamagedBlock, StaleBlockError
from scoutfs.metadata.btree import Btree, Root, TreeItem
from scoutfs.metadata.log_trees import wrong_size
from scoutfs.metadata.usage import free_files
from scoutfs.storage.damaged import RootlessVolume
from scoutfs.storage.volume import Volume, VolumeError

_MERGES: dict[int, Any] = {Zone.LOG_MERGE_REQUEST: LogMergeRequest, Zone.LOG_MERGE_COMPLETE: LogMergeComplete}

_FIRST_MERGE = Key(Zone.LOG_MERGE_REQUEST).sort_bytes

_LAST_MERGE = Key(Zone.LOG_MERGE_COMPLETE, Key.ONES.first, 255, Key.ONES.second, Key.ONES.third, 255).sort_bytes

_FIRST_COMPACT = Key(Zone.SRCH, 0, SrchType.PENDING).sort_bytes

_LAST_COMPACT = Key(Zone.SRCH, 0, SrchType.BUSY, Key.ONES.second, Key.ONES.third, 255).sort_bytes


def read_statfs(volume: Volume) -> Statfs:
    """Read the metadata device and count the volume's free space.

    If a node reuses blocks in the meantime, the count restarts from the newest superblock.  Raises VolumeError,
    DeviceError or DamagedBlock.  A block that is stale even though the roots have not changed counts as damaged.
    """
    if isinstance(volume, RootlessVolume):
        raise VolumeError(f"{volume.damage}, so the free space is unknown: run 'fsck.scoutfs DEVICES'")
    previous: tuple[Any, ...] | None = None
    while True:
        super_block = volume.read_super()
        roots = tuple(
            (root.ref.blkno, root.ref.seq)
            for root in (super_block.raw.logs_root, super_block.raw.srch_root, super_block.raw.log_merge)
        )
        try:
            return count_free(BlockReader(volume.meta, volume.fsid), super_block)
        except StaleBlockError as error:
            if roots == previous:
                raise DamagedBlock(str(error)) from error
            previous = roots


def count_free(blocks: BlockReader, super_block: SuperBlock) -> Statfs:
    """Count the free space as of a given superblock.  Does blocking I/O, and passes on errors from `Btree`."""
    raw = super_block.raw
    meta = sum(root.total_len for root in raw.meta_alloc)
    meta += sum(head.total_nr for head in (*raw.server_meta_avail, *raw.server_meta_freed))
    data = raw.data_alloc.total_len
    inodes = raw.inode_count
    for item in Btree(blocks, Root.of(raw.logs_root)).items():
        trees = _parsed(LogTrees, item, blocks)
        meta += _lists(trees)
        data += trees.data_avail.total_len + trees.data_freed.total_len
        inodes = (inodes + trees.inode_count_delta) % 2**64
    for item in Btree(blocks, Root.of(raw.srch_root)).items(_FIRST_COMPACT, _LAST_COMPACT):
        if Key.from_sort_bytes(item.key).type in (SrchType.PENDING, SrchType.BUSY):
            meta += _lists(_parsed(SrchCompact, item, blocks))
    for item in Btree(blocks, Root.of(raw.log_merge)).items(_FIRST_MERGE, _LAST_MERGE):
        zone = item.key[0]
        if zone in _MERGES:
            meta += _lists(_parsed(_MERGES[zone], item, blocks))
    return Statfs(super_block.uuid, meta, super_block.total_meta_blocks, data, super_block.total_data_blocks, inodes)


def _lists(structure: Container[Any]) -> int:
    return int(structure.meta_avail.total_nr + structure.meta_freed.total_nr)


def _parsed(declaration: Any, item: TreeItem, blocks: BlockReader) -> Container[Any]:
    if len(item.value) != declaration.sizeof():
        raise wrong_size(blocks.device.path, item.key, item.value, declaration.sizeof())
    return declaration.parse(item.value)


@dataclass(frozen=True, slots=True)
class Statfs:
    """Total and free space of a volume, in 64 KiB blocks for metadata and 4 KiB blocks for data; `uuid` is 16 bytes."""

    uuid: bytes
    free_meta_blocks: int
    total_meta_blocks: int
    free_data_blocks: int
    total_data_blocks: int
    inode_count: int

    @property
    def free_files(self) -> int:
        """Number of further files that fit, as `df -i` shows it."""
        return free_files(self.free_meta_blocks, self.total_meta_blocks)

    def build(self) -> bytes:
        """Encode the 56-byte STATFS payload.  Counts are truncated to 64 bits, which a damaged volume may exceed."""
        fields = {name: value if name == "uuid" else value & 0xFFFFFFFFFFFFFFFF for name, value in asdict(self).items()}
        return NetStatfs.build(fields)

    @classmethod
    def parse(cls, payload: bytes) -> Statfs:
        """Decode a STATFS payload.  Raises FormatError unless it is exactly 56 bytes long."""
        if len(payload) != NetStatfs.sizeof():
            raise FormatError(f"statfs of {len(payload)} bytes, expected {NetStatfs.sizeof()}")
        raw = NetStatfs.parse(payload)
        return cls(
            bytes(raw.uuid),
            raw.free_meta_blocks,
            raw.total_meta_blocks,
            raw.free_data_blocks,
            raw.total_data_blocks,
            raw.inode_count,
        )
