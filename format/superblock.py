"""Super block, one on each device (spec 01 §3.3)."""

from __future__ import annotations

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
from scoutfs.format.quorum import QuorumConfig, QuorumConfigStruct, config_from_struct

FORMAT_VERSION_MIN = 1
FORMAT_VERSION_MAX = 2
EXCLUDES_MODULE = 1 << 63
"""Extension: bit of `fmt_vers` on the metadata device.  The kernel module refuses it as an unknown format version."""

ROOT_INO = 1
GENERATION_TAG_BITS = 20
_NUMBER_BITS = 24
_NUMBERS = 1 << _NUMBER_BITS


@dataclass(frozen=True)
class Generation:
    """Point in the history of a volume, by which its two devices recognise each other (spec 07 §2.1).

    The number tells which device is earlier.  Random tags tell apart copies that have counted equally far.
    """

    id: int

    def __str__(self) -> str:
        return f"{self.number} (tag {self.tag:05x})"

    @property
    def number(self) -> int:
        """Count of the steps, which wraps around."""
        return self.id % _NUMBERS

    @property
    def tag(self) -> int:
        """Tag of the process that made the last step."""
        return self.id >> 64 - GENERATION_TAG_BITS

    def next(self, tag: int) -> Generation:
        """Return the generation after a step by the process with `tag`."""
        return Generation((tag << GENERATION_TAG_BITS | self.tag) << _NUMBER_BITS | (self.number + 1) % _NUMBERS)

    def follows(self, other: Generation) -> bool:
        """Return True if one step leads from `other` to this generation."""
        return self == other.next(self.tag)

    def lead(self, other: Generation) -> int:
        """Return by how many steps the number is ahead of that of `other`; negative if it is behind."""
        return (self.number - other.number + _NUMBERS // 2) % _NUMBERS - _NUMBERS // 2


class SuperFlag(IntFlag):
    """`flags` of a super block."""

    IS_META_BDEV = 1
    RESERVATIONS = 1 << 63
    """Extension: all mounts that write are fenced by persistent reservations.  The metadata device decides."""
    KERNEL_HOSTS = 1 << 62
    """Extension: hosts with the kernel module belong to the volume.  The metadata device decides."""


EXTENSION_FLAGS = int(SuperFlag.RESERVATIONS | SuperFlag.KERNEL_HOSTS)


VolumeOptions = FixedStruct(
    "set_bits" / Int64ul,
    "data_alloc_zone_blocks" / Int64ul,
    "future_expansion" / Array(63, Int64ul),
)
"""520 bytes: bit n of `set_bits` is set if option n is set; the options follow as 64-bit numbers."""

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
"""First 1488 bytes of the super block; the rest of the 4096 bytes is zero."""


@dataclass(frozen=True, slots=True)
class SuperBlock:
    """Verified super block: the parsed structure in `raw`, and typed properties for frequently used fields."""

    raw: Container[Any]

    @property
    def fsid(self) -> int:
        """Random 64-bit ID in every block header of the volume."""
        return int(self.raw.hdr.fsid)

    @property
    def uuid(self) -> bytes:
        """UUID, 16 bytes in printed order."""
        return bytes(self.raw.uuid)

    @property
    def generation(self) -> Generation:
        """Field `id`."""
        return Generation(self.raw.id)

    @property
    def fmt_vers(self) -> int:
        """Format version, 1 or 2."""
        return int(self.raw.fmt_vers) & ~EXCLUDES_MODULE

    @property
    def excludes_module(self) -> bool:
        """True if the kernel module cannot mount the volume, because the administrator has said so (spec 07 §9.3)."""
        return bool(self.raw.fmt_vers & EXCLUDES_MODULE)

    @property
    def is_meta(self) -> bool:
        """True on the metadata device."""
        return bool(self.raw.flags & SuperFlag.IS_META_BDEV)

    @property
    def uses_reservations(self) -> bool:
        """True if every mount that writes must register its rid on the devices (spec 07 §2.1)."""
        return bool(self.raw.flags & SuperFlag.RESERVATIONS)

    @property
    def has_kernel_hosts(self) -> bool:
        """True if the next leader may be a mount of the kernel module, even if none is mounted (spec 07 §9)."""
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
        """Quorum configuration."""
        return config_from_struct(self.raw.qconf)

    @classmethod
    def parse(cls, data: Buffer, what: str = "superblock") -> SuperBlock:
        """Decode 4096 bytes.  Raises BlockError.

        Checks length, crc, magic, blkno and format version.  The caller checks the totals against the device sizes, and
        the flag against the role of the device (spec 01 §9).
        """
        verify_block(what, data, SMALL_BLOCK_SIZE, Magic.SUPER, blkno=SUPER_BLKNO)
        parsed = cls(SuperBlockStruct.parse(bytes(data)))
        if not FORMAT_VERSION_MIN <= parsed.fmt_vers <= FORMAT_VERSION_MAX:
            raise BlockError(what, "fmt_vers", parsed.fmt_vers)
        return parsed

    def build(self) -> bytes:
        """Encode the block to 4096 bytes with a valid checksum.  Raises FormatError for a field out of range."""
        return seal(build(SuperBlockStruct, self.raw, "superblock"), SMALL_BLOCK_SIZE)
