# cython: annotation_typing=False, auto_pickle=False
"""Directory entries (spec 01 §3.13).  Each is stored in three identical items: by name hash, position and inode."""

from __future__ import annotations

import stat
import struct as _struct
from enum import IntEnum
from typing import NamedTuple

from construct import Int8ul, Int64ul, Padding, Struct

from scoutfs.format.block import BlockError, FormatError
from scoutfs.format.checksum import Buffer

NAME_MAX = 255
FIRST_POS = 2
"""The lowest position of a stored entry.  Positions 0 and 1 belong to `.` and `..`, which are not stored."""
LAST_POS = 2**64 - 2
LINK_MAX = 2147483647


class DirentType(IntEnum):
    """The file type in a directory entry.  The values differ from those of readdir(3)."""

    FIFO = 0
    CHR = 1
    DIR = 2
    BLK = 3
    REG = 4
    LNK = 5
    SOCK = 6
    WHT = 7


_TYPE_OF_FORMAT = {
    stat.S_IFIFO: DirentType.FIFO,
    stat.S_IFCHR: DirentType.CHR,
    stat.S_IFDIR: DirentType.DIR,
    stat.S_IFBLK: DirentType.BLK,
    stat.S_IFREG: DirentType.REG,
    stat.S_IFLNK: DirentType.LNK,
    stat.S_IFSOCK: DirentType.SOCK,
}

Dirent = Struct("ino" / Int64ul, "hash" / Int64ul, "pos" / Int64ul, "type" / Int8ul, "pad" / Padding(7))
"""Header of a directory entry (32 bytes).  The name takes up the rest of the item's value."""

_SLASH = ord("/")
_HEADER = _struct.Struct("<QQQB7x")
_INO_TYPE = _struct.Struct("<Q16xB")
HEADER_SIZE = _HEADER.size
"""Size of the header in bytes."""


class DirEntry(NamedTuple):
    """A decoded directory entry.  `type` is the stored number, which is not necessarily a valid `DirentType`."""

    ino: int
    hash: int
    pos: int
    type: int
    name: bytes

    @classmethod
    def parse(cls, value: Buffer, what: str) -> DirEntry:
        """Decode a directory entry from an item value.  Raises BlockError unless the name is 1 to 255 bytes long."""
        name = bytes(value[HEADER_SIZE:])
        if not 1 <= len(name) <= NAME_MAX:
            raise BlockError(what, "name length", len(name))
        return tuple.__new__(cls, (*_HEADER.unpack_from(value), name))

    def build(self) -> bytes:
        """Encode the entry.  Raises FormatError for an invalid name length or a field out of range."""
        return build_entry(self.ino, self.hash, self.pos, self.type, self.name)


def build_entry(ino: int, hash: int, pos: int, type: int, name: bytes) -> bytes:
    """Encode an entry from its fields, as `DirEntry.build` does."""
    if not 1 <= len(name) <= NAME_MAX:
        raise FormatError(f"name of {len(name)} bytes, 1 to {NAME_MAX} are allowed")
    try:
        return _HEADER.pack(ino, hash, pos, type) + name
    except _struct.error as error:
        raise FormatError(f"entry {name!r}: {error}") from error


def type_of_mode(mode: int) -> DirentType:
    """Return the directory entry type for an inode's mode.  Raises FormatError for an unknown file type."""
    try:
        return _TYPE_OF_FORMAT[stat.S_IFMT(mode)]
    except KeyError:
        raise FormatError(f"mode {mode:#o} has no file type") from None


def is_possible_name(name: bytes) -> bool:
    """Return True if `name` is a legal file name.  A corrupt or malicious volume may contain illegal ones."""
    return _SLASH not in name and 0 not in name and name not in (b".", b"..")


def entry_header(value: Buffer) -> tuple[int, int]:
    """Return the inode number and type from an encoded entry, which must have at least `HEADER_SIZE` bytes."""
    ino, type = _INO_TYPE.unpack_from(value)
    return ino, type
