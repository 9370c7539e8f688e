"""Extents of file data, and free extents in allocator trees (spec 01 §3.6, §3.16, §4.3)."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from construct import Int8ul, Int64ul, Padding, Struct

from scoutfs.format.block import FormatError
from scoutfs.format.keys import FsType, Key, Zone

_MAX = 2**64 - 1


class ExtentFlag(IntEnum):  # IntFlag operations are eight times slower
    """`flags` of a data extent."""

    OFFLINE = 1
    UNWRITTEN = 2


DataExtent = Struct("blkno" / Int64ul, "flags" / Int8ul, "pad" / Padding(7))
"""16 bytes: first 4 KiB block on the data device, 0 for an extent without blocks."""


class Extent(NamedTuple):
    """Range of blocks: 64 KiB blocks of the metadata device, or 4 KiB blocks of the data device or of a file."""

    start: int
    length: int

    @property
    def last(self) -> int:
        """Last block of the extent."""
        return self.start + self.length - 1


def extent_order(length: int) -> int:
    """Return floor(log8(length)), the size class of free extents; 0 for a length of 0."""
    return ((length | 1).bit_length() - 1) // 3


def free_extent_keys(extent: Extent) -> tuple[Key, Key]:
    """Return the keys of the two items of a free extent, by location and by size class; their values are empty.

    Raises FormatError for an empty extent or one that exceeds the highest block number.
    """
    _check(extent)
    order = _MAX - extent_order(extent.length)
    by_location = Key(Zone.FREE_EXTENT_BLKNO, extent.last, 0, extent.length)
    return by_location, Key(Zone.FREE_EXTENT_ORDER, order, 0, extent.last, extent.length)


def free_extent(key: Key) -> Extent:
    """Return the extent for the key of a free extent item; numbers wrap at 64 bits as in the original."""
    last, length = (key.first, key.second) if key.zone == Zone.FREE_EXTENT_BLKNO else (key.second, key.third)
    return Extent((last - length + 1) & _MAX, length)


def data_extent_key(ino: int, extent: Extent) -> Key:
    """Return the key of an extent of a file, in blocks of the file.  Raises FormatError for an invalid extent."""
    _check(extent)
    return Key(Zone.FS, ino, FsType.DATA_EXTENT, extent.last, extent.length)


def data_extent(key: Key) -> Extent:
    """Return the range of file blocks for the key of a data extent item; numbers wrap at 64 bits."""
    return Extent((key.second - key.third + 1) & _MAX, key.third)


def _check(extent: Extent) -> None:
    if extent.start < 0 or extent.length < 1 or extent.last > _MAX:
        raise FormatError(f"invalid extent of {extent.length} blocks at {extent.start}")
