"""Item keys: order, 32-byte disk form, 27-byte sort form, text form (spec 01 §4)."""

import struct as _struct
from enum import IntEnum
from typing import Any, ClassVar, NamedTuple

from construct import Int8ul, Int64ul, Padding, Struct

from scoutfs.format.block import FormatError
from scoutfs.format.checksum import Buffer

KEY_SIZE = 32
"""Size in bytes of a key on disk and on the wire."""
SORT_SIZE = 27
"""Size in bytes of the sort form of a key."""


class Zone(IntEnum):
    """The most significant field of a key, which determines the tree and the kind of item (spec 01 §4.3)."""

    INODE_INDEX = 4
    ORPHAN = 8
    QUOTA = 10
    XATTR_TOTL = 12
    XATTR_INDX = 14
    FS = 16
    LOCK = 20
    LOG_TREES = 24
    MOUNTED_CLIENT = 28
    SRCH = 32
    FREE_EXTENT_BLKNO = 36
    FREE_EXTENT_ORDER = 40
    LOG_MERGE_STATUS = 44
    LOG_MERGE_RANGE = 48
    LOG_MERGE_REQUEST = 52
    LOG_MERGE_COMPLETE = 56
    LOG_MERGE_FREEING = 60


class InodeIndexType(IntEnum):
    """Key types in the INODE_INDEX zone."""

    META_SEQ = 4
    DATA_SEQ = 8


class FsType(IntEnum):
    """Key types in the FS zone."""

    INODE = 4
    XATTR = 8
    DIRENT = 12
    READDIR = 16
    LINK_BACKREF = 20
    SYMLINK = 24
    DATA_EXTENT = 28


class SrchType(IntEnum):
    """Key types in the SRCH zone."""

    LOG = 4
    BLOCKS = 8
    PENDING = 12
    BUSY = 16


ORPHAN_TYPE = 4
"""The only key type in the ORPHAN zone."""
QUOTA_RULE_TYPE = 4
"""The only key type in the QUOTA zone."""
RENAME_TYPE = 4
"""The only key type in the LOCK zone."""

KeyStruct = Struct(
    "first" / Int64ul,
    "second" / Int64ul,
    "third" / Int64ul,
    "fourth" / Int8ul,
    "zone" / Int8ul,
    "type" / Int8ul,
    "pad" / Padding(5),
)
"""A key as stored on disk (32 bytes).  The fields are not in sort order."""

_DISK = _struct.Struct("<QQQBBB5x")
_SORT = _struct.Struct(">BQBQQB")
_MODULUS = 1 << (8 * SORT_SIZE)
_MAXIMA = (0xFF, 2**64 - 1, 0xFF, 2**64 - 1, 2**64 - 1, 0xFF)


class _KeyFields(NamedTuple):
    """The fields of a `Key`, in sort order.  They are declared apart because a NamedTuple has no class variables."""

    zone: int = 0
    first: int = 0
    type: int = 0
    second: int = 0
    third: int = 0
    fourth: int = 0


class Key(_KeyFields):
    """An item key.  Keys compare field by field in declaration order, which is how the trees are sorted."""

    __slots__ = ()

    ZEROS: ClassVar[Key]
    """Lowest key."""
    ONES: ClassVar[Key]
    """Highest key."""

    def __str__(self) -> str:
        return f"{self.zone}.{self.first}.{self.type}.{self.second}.{self.third}.{self.fourth}"

    @classmethod
    def parse(cls, data: Buffer) -> Key:
        """Decode the 32-byte disk form, ignoring the padding.  Raises FormatError if the length is wrong."""
        if len(data) != KEY_SIZE:
            raise FormatError(f"key of {len(data)} bytes, expected {KEY_SIZE}")
        first, second, third, fourth, zone, type_ = _DISK.unpack(data)
        return cls(zone, first, type_, second, third, fourth)

    def build(self) -> bytes:
        """Encode to the 32-byte disk form with zero padding.  Raises FormatError if a field is out of range."""
        try:
            return _DISK.pack(self.first, self.second, self.third, self.fourth, self.zone, self.type)
        except _struct.error as error:
            raise FormatError(f"key {self}: field out of range") from error

    @classmethod
    def from_sort_bytes(cls, data: Buffer) -> Key:
        """Decode the 27-byte sort form.  Raises FormatError if the length is wrong."""
        if len(data) != SORT_SIZE:
            raise FormatError(f"sort form of a key of {len(data)} bytes, expected {SORT_SIZE}")
        return cls(*_SORT.unpack(data))

    @property
    def sort_bytes(self) -> bytes:
        """The key's sort form: 27 bytes that compare like the key, made of its fields in big-endian sort order."""
        try:
            return _SORT.pack(*self)
        except _struct.error as error:
            raise FormatError(f"key {self}: field out of range") from error

    def increment(self) -> Key:
        """Return the next key; `ONES` wraps to `ZEROS`."""
        number = (int.from_bytes(self.sort_bytes, "big") + 1) % _MODULUS
        return Key.from_sort_bytes(number.to_bytes(SORT_SIZE, "big"))


Key.ZEROS = Key()
Key.ONES = Key(*_MAXIMA)


def sort_form(key: Any) -> bytes:
    """Return the sort form of a parsed `KeyStruct`."""
    return Key(key.zone, key.first, key.type, key.second, key.third, key.fourth).sort_bytes
