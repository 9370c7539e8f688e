"""Extents of file data, and free extents in allocator trees (spec 01 §3.6, §3.16, §4.3)."""

from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import NamedTuple

from construct import Int8ul, Int64ul, Padding, Struct

from scoutfs.format.block import FormatError
from scoutfs.format.keys import FsType, Key, Zone

_MAX = 2**64 - 1


class ExtentFlag(IntEnum):  # IntFlag operations are eight times slower
    """Flags of a data extent."""

    OFFLINE = 1
    UNWRITTEN = 2


DataExtent = Struct("blkno" / Int64ul, "flags" / Int8ul, "pad" / Padding(7))
"""Value of a data extent item (16 bytes).  `blkno` is its first 4 KiB device block, or 0 if it has no storage."""


class Extent(NamedTuple):
    """A range of blocks.  The unit is 64 KiB on the metadata device, and 4 KiB on the data device or in a file."""

    start: int
    length: int

    @property
    def last(self) -> int:
        """Last block of the extent."""
        return self.start + self.length - 1

    def outside(self, others: Iterable[Extent]) -> Iterator[Extent]:
        """Yield the parts of the extent that lie in none of the `others`, which are sorted by their first blocks."""
        start = self.start
        for other in others:
            if other.start <= self.last and other.last >= start:
                if other.start > start:
                    yield Extent(start, other.start - start)
                start = other.last + 1
        if start <= self.last:
            yield Extent(start, self.last + 1 - start)


def extent_order(length: int) -> int:
    """Return floor(log8(length)), the size class of free extents; 0 for a length of 0."""
    return ((length | 1).bit_length() - 1) // 3


def free_extent_keys(extent: Extent) -> tuple[Key, Key]:
    """Return the keys of the two items that index a free extent: by location, and by size class.  Both have no value.

    Raises FormatError for an empty extent or one that exceeds the highest block number.
    """
    _check(extent)
    order = _MAX - extent_order(extent.length)
    by_location = Key(Zone.FREE_EXTENT_BLKNO, extent.last, 0, extent.length)
    return by_location, Key(Zone.FREE_EXTENT_ORDER, order, 0, extent.last, extent.length)


def free_extent(key: Key) -> Extent:
    """Decode a free extent from either of its keys.  Arithmetic wraps at 64 bits, as in the kernel module."""
    if key.zone == Zone.FREE_EXTENT_BLKNO:
        last, length = key.first, key.second
    else:
        last, length = key.second, key.third
    return Extent((last - length + 1) & _MAX, length)


def data_extent_key(ino: int, extent: Extent) -> Key:
    """Return the item key for a range of logical blocks in file `ino`.  Raises FormatError for an invalid extent."""
    _check(extent)
    return Key(Zone.FS, ino, FsType.DATA_EXTENT, extent.last, extent.length)


def data_extent(key: Key) -> Extent:
    """Decode the range of logical file blocks from the key of a data extent item.  Arithmetic wraps at 64 bits."""
    return Extent((key.second - key.third + 1) & _MAX, key.third)


def _check(extent: Extent) -> None:
    if extent.start < 0 or extent.length < 1 or extent.last > _MAX:
        raise FormatError(f"invalid extent of {extent.length} blocks at {extent.start}")
