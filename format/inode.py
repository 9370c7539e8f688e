"""Inodes (spec 01 §3.12)."""

from collections.abc import Mapping
from enum import IntEnum
from typing import Any

from construct import Int32ul, Int64ul, Struct

from scoutfs.format.block import build
from scoutfs.format.timespec import Timespec

FIRST_READDIR_POS = 2
"""Initial value of `next_readdir_pos` in a new inode."""


class InodeFlag(IntEnum):  # IntFlag operations are eight times slower
    """Flags of an inode.  RETENTION requires format version 2."""

    TRUNCATE = 1
    RETENTION = 2
    OPEN_VERSION = 1 << 30  # spec 07 §2.7


def known_flags(fmt_vers: int) -> int:
    """Return the flags that a regular file may have on a volume with this format version."""
    return InodeFlag.TRUNCATE | InodeFlag.OPEN_VERSION | (InodeFlag.RETENTION if fmt_vers >= 2 else 0)


InodeV1 = Struct(
    "size" / Int64ul,
    "meta_seq" / Int64ul,
    "data_seq" / Int64ul,
    "data_version" / Int64ul,
    "online_blocks" / Int64ul,
    "offline_blocks" / Int64ul,
    "next_readdir_pos" / Int64ul,
    "next_xattr_id" / Int64ul,
    "version" / Int64ul,
    "nlink" / Int32ul,
    "uid" / Int32ul,
    "gid" / Int32ul,
    "mode" / Int32ul,
    "rdev" / Int32ul,
    "flags" / Int32ul,
    "atime" / Timespec,
    "ctime" / Timespec,
    "mtime" / Timespec,
    "crtime" / Timespec,
)
"""An inode in format version 1 (160 bytes).  `rdev` is major << 20 | minor."""

Inode = Struct(*InodeV1.subcons, "proj" / Int64ul)
"""An inode in format version 2 (168 bytes), which adds the project ID."""


def build_inode(fields: Mapping[str, Any], fmt_vers: int) -> bytes:
    """Encode an inode for the given format version.  Raises FormatError if a field is out of range."""
    return build(Inode if fmt_vers >= 2 else InodeV1, fields, "inode")


def inode_size(fmt_vers: int) -> int:
    """Return the size in bytes of new inodes on a volume of this format version."""
    return int((Inode if fmt_vers >= 2 else InodeV1).sizeof())
