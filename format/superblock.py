"""The superblock, of which each device has one (spec 01 §3.3)."""

from dataclasses import dataclass
from enum import IntFlag
from typing import Any

from construct import Array, Bytes, Container, Int64ul

from scoutfs.format.alloc import AllocListHead, AllocRoot
from scoutfs.format.block import (
    SMALL_BLOCK_SIZE,
    SUPER_BLKNO,
    BlockError,
    BlockHeader,
    Magic,
    build,
    seal,
    verify_block,
)
from scoutfs.format.btree import BtreeRoot
from scoutfs.format.checksum import Buffer
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.generation import Generation
from scoutfs.format.quorum import QuorumConfig, QuorumConfigStruct, config_from_struct

VolumeOptions = FixedStruct(
    "set_bits" / Int64ul,
    "data_alloc_zone_blocks" / Int64ul,
    "future_expansion" / Array(63, Int64ul),
)
"""Volume options (520 bytes).  Each is a 64-bit number; bit n of `set_bits` shows whether option n is set."""

SuperBlockStruct = FixedStruct(
    "hdr" / BlockHeader,
    "id" / Int64ul,
    "fmt_vers" / Int64ul,
    "flags" / Int64ul,
    "uuid" / Bytes(16),
    "seq" / Int64ul,
    "next_ino" / Int64ul,
    "inode_count" / Int64ul,
    "total_meta_blocks" / Int64ul,
    "total_data_blocks" / Int64ul,
    "qconf" / QuorumConfigStruct,
    "meta_alloc" / Array(2, AllocRoot),
    "data_alloc" / AllocRoot,
    "server_meta_avail" / Array(2, AllocListHead),
    "server_meta_freed" / Array(2, AllocListHead),
    "fs_root" / BtreeRoot,
    "logs_root" / BtreeRoot,
    "log_merge" / BtreeRoot,
    "mounted_clients" / BtreeRoot,
    "srch_root" / BtreeRoot,
    "volopt" / VolumeOptions,
)
"""First 1488 bytes of the superblock; the rest of the 4096 bytes is zero."""

FORMAT_VERSION_MIN = 1
FORMAT_VERSION_MAX = 2
EXCLUDES_MODULE = 1 << 63
"""Extension bit in the metadata device's `fmt_vers`.  The kernel module sees an unknown version, and will not mount."""
INTENT_LOG = 1 << 62
"""Extension bit in the metadata device's `fmt_vers`: nodes write intent logs.  Older software refuses the volume."""
HAS_KEY = 1 << 61
"""Extension bit in the metadata device's `fmt_vers`: every node needs a key.  Older software refuses the volume."""
VERSION_BITS = EXCLUDES_MODULE | INTENT_LOG | HAS_KEY
"""The bits of `fmt_vers` that are not part of the format version."""

ROOT_INO = 1


class SuperFlag(IntFlag):
    """Flags of a superblock."""

    IS_META_BDEV = 1
    RESERVATIONS = 1 << 63
    """Extension flag: nodes are fenced with persistent reservations.  Read from the metadata device."""
    KERNEL_HOSTS = 1 << 62
    """Extension flag: some hosts use this volume with the kernel module.  Read from the metadata device."""


EXTENSION_FLAGS = int(SuperFlag.RESERVATIONS | SuperFlag.KERNEL_HOSTS)


@dataclass(frozen=True, slots=True)
class SuperBlock:
    """Verified superblock: the parsed structure in `raw`, and typed properties for frequently used fields."""

    raw: Container[Any]

    @property
    def fsid(self) -> int:
        """The volume's random 64-bit ID, which appears in every block header."""
        return int(self.raw.hdr.fsid)

    @property
    def uuid(self) -> bytes:
        """The volume's UUID, as 16 bytes in the order in which they are printed."""
        return bytes(self.raw.uuid)

    @property
    def generation(self) -> Generation:
        """The generation of this device, which is stored in the `id` field."""
        return Generation(self.raw.id)

    @property
    def fmt_vers(self) -> int:
        """Format version, 1 or 2."""
        return int(self.raw.fmt_vers) & ~VERSION_BITS

    @property
    def excludes_module(self) -> bool:
        """True if the administrator has barred the kernel module from mounting the volume (spec 07 §9.3)."""
        return bool(self.raw.fmt_vers & EXCLUDES_MODULE)

    @property
    def has_intent_log(self) -> bool:
        """True if a node's synced changes may be only in its intent log (spec 07 §13)."""
        return bool(self.raw.fmt_vers & INTENT_LOG)

    @property
    def has_key(self) -> bool:
        """True if a node without a key file must use the key on the metadata device (spec 07 §7.7)."""
        return bool(self.raw.fmt_vers & HAS_KEY)

    def admits_module(self, *, is_single_device: bool = False) -> bool:
        """Return True if the kernel module can take part in the volume as it is (spec 07 §7.8)."""
        has_ipv6 = any(":" in slot.address for slot in self.quorum_config.slots.values())
        is_unfit = self.raw.fmt_vers & VERSION_BITS or self.uses_reservations or has_ipv6 or is_single_device
        return self.has_kernel_hosts or not is_unfit

    @property
    def may_have_records(self) -> bool:
        """True if an intent log may hold changes, because the volume has the option and a node is recorded."""
        return self.has_intent_log and bool(self.raw.mounted_clients.ref.blkno)

    @property
    def is_meta(self) -> bool:
        """True if this is the superblock of the metadata device."""
        return bool(self.raw.flags & SuperFlag.IS_META_BDEV)

    @property
    def uses_reservations(self) -> bool:
        """True if every node must register its rid as a reservation key on the devices (spec 07 §2.1)."""
        return bool(self.raw.flags & SuperFlag.RESERVATIONS)

    @property
    def has_kernel_hosts(self) -> bool:
        """True if the kernel module could become the next leader, even if no such node is mounted now (spec 07 §9)."""
        return bool(self.raw.flags & SuperFlag.KERNEL_HOSTS)

    @property
    def total_meta_blocks(self) -> int:
        """Size of the metadata device in 64 KiB blocks."""
        return int(self.raw.total_meta_blocks)

    @property
    def total_data_blocks(self) -> int:
        """Size of the data device in 4 KiB blocks."""
        return int(self.raw.total_data_blocks)

    @property
    def quorum_config(self) -> QuorumConfig:
        """The quorum slots and the version of their configuration."""
        return config_from_struct(self.raw.qconf)

    @classmethod
    def parse(cls, data: Buffer, what: str = "superblock") -> SuperBlock:
        """Decode and verify a 4096-byte superblock.  Raises BlockError.

        Checks length, crc, magic, blkno and format version.  The caller checks the totals against the device sizes, and
        the flag against the role of the device (spec 01 §9).
        """
        verify_block(what, data, SMALL_BLOCK_SIZE, Magic.SUPER, blkno=SUPER_BLKNO)
        parsed = cls(SuperBlockStruct.parse(bytes(data)))
        if not FORMAT_VERSION_MIN <= parsed.fmt_vers <= FORMAT_VERSION_MAX:
            raise BlockError(what, "fmt_vers", parsed.fmt_vers)
        return parsed

    def build(self) -> bytes:
        """Encode the block as 4096 bytes with a valid checksum.  Raises FormatError if a field is out of range."""
        return seal(build(SuperBlockStruct, self.raw, "superblock"), SMALL_BLOCK_SIZE)
