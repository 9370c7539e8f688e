"""File data extents, and reading file data through them (spec 06 §5.1, §5.4, §5.9)."""

import os
import struct
from collections.abc import Callable, Iterator
from enum import IntFlag
from typing import NamedTuple

from scoutfs.files.errors import OfflineError
from scoutfs.files.inode import BLOCK_SIZE, AnyInode, Inode
from scoutfs.files.items import NUMBER_MAX, Items, damaged, key_fields, key_of
from scoutfs.files.long_scans import Progress, scan
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.keys import FsType, Zone
from scoutfs.metadata.extents import MappedExtent

BLOCK_MAX = (1 << 52) - 1
"""Highest block number of a file."""
SCANNED_MAX = 256
"""Maximum number of extents that one step of a long request passes."""

_VALUE = struct.Struct("<QB7x")
_FS = Zone.FS
_EXTENT = FsType.DATA_EXTENT
_OFFLINE, _UNWRITTEN = int(ExtentFlag.OFFLINE), int(ExtentFlag.UNWRITTEN)  # operators of an IntFlag are slow


class DataExtent(MappedExtent):
    """Extent of a file, in blocks of 4 KiB.

    start: first block in the file
    blkno: first block on the data device, 0 for none
    flags: bits of `ExtentFlag`
    """

    __slots__ = ()

    @property
    def offline(self) -> bool:
        """True if the data is offline, even if blocks are allocated."""
        return bool(self.flags & _OFFLINE)

    @property
    def unwritten(self) -> bool:
        """True if blocks are allocated but not written."""
        return bool(self.flags & _UNWRITTEN)

    @property
    def written(self) -> bool:
        """True if the blocks contain the file's data."""
        return self.flags == 0


_LEGAL = {(True, 0), (True, 2), (True, 3), (False, 1)}
"""Valid combinations of (extent has device blocks, extent flags)."""


class FiemapFlag(IntFlag):
    """The FS_IOC_FIEMAP extent flags that we report."""

    LAST = 0x1
    UNKNOWN = 0x2
    DELALLOC = 0x4
    UNWRITTEN = 0x800


class Mapping(NamedTuple):
    """Extent as reported by FS_IOC_FIEMAP, in bytes; `physical` is an offset on the data device."""

    logical: int
    physical: int
    length: int
    flags: int


def read_extents(
    items: Items, ino: int, total_data_blocks: int, first: int = 0, last: int = BLOCK_MAX
) -> Iterator[DataExtent]:
    """Yield a file's extents that overlap the blocks `first` to `last`, in order, without clipping or merging them.

    Blocks between extents are holes.  Adjacent extents may be contiguous.  Raises DamagedItem for an invalid extent,
    DeviceTooSmall for an extent past the end of the device as this host sees it, and errors from reading items.

    total_data_blocks: size of the data device; the volume may have grown since
    """
    end = 0
    for key, value in items.items(*_keys_from(ino, first)):
        extent = _checked(items, key, value, end, total_data_blocks)
        if extent.start > last:
            return
        end = extent.start + extent.length
        yield extent
        if end > last:
            # Do not read the next item.  It is not needed, and its block may be damaged.
            return


def first_extent(items: Items, ino: int, total_data_blocks: int, block: int) -> DataExtent | None:
    """Return the extent that contains `block`, or else the next one; None if there is neither."""
    found = items.next(*_keys_from(ino, block))
    return None if found is None else _checked(items, found[0], found[1], 0, total_data_blocks)


def decode_extent(key: bytes, value: bytes) -> DataExtent:
    """Return the extent of an item that this node has made, and that therefore needs no check."""
    _, _, _, last_block, length, _ = key_fields(key)
    return DataExtent(last_block + 1 - length, length, *_VALUE.unpack(value))


def _keys_from(ino: int, block: int) -> tuple[bytes, bytes]:
    return key_of(_FS, ino, _EXTENT, block, 0, 0), key_of(_FS, ino, _EXTENT, NUMBER_MAX, NUMBER_MAX, 255)


def _checked(items: Items, key: bytes, value: bytes, end: int, total_data_blocks: int) -> DataExtent:
    """Decode and validate an extent item.  `end` is the first block after the previous extent."""
    _, _, _, last_block, length, _ = key_fields(key)
    start = last_block + 1 - length
    if not length or start < end or last_block > BLOCK_MAX or len(value) != _VALUE.size:
        damaged(items, key, "the extent is invalid or overlaps the previous one")
    blkno, flags = _VALUE.unpack(value)
    if (blkno != 0, flags) not in _LEGAL:
        damaged(items, key, f"invalid extent with block {blkno} and flags {flags:#x}")
    if blkno + length > total_data_blocks and blkno and blkno + length > items.blocks.read_data_blocks():
        damaged(items, key, f"block {blkno + length - 1} is beyond the end of the data device")
    return tuple.__new__(DataExtent, (start, length, blkno, flags))


def scan_extents[Total](
    items: Items,
    ino: int,
    total_data_blocks: int,
    progress: Progress,
    add: Callable[[Total, DataExtent], Total],
    total: Total,
    last: int = BLOCK_MAX,
) -> Total:
    """Add a file's extents up to block `last` to a total.  Raises ScanPaused and the errors of `read_extents`."""

    def read(first: DataExtent | None) -> Iterator[DataExtent]:
        return read_extents(items, ino, total_data_blocks, 0 if first is None else first.start, last)

    return scan(progress, "extents", read, SCANNED_MAX, add, total)


def check_online(
    items: Items, inode: AnyInode, total_data_blocks: int, progress: Progress, end: int | None = None
) -> None:
    """Raise OfflineError if a file has offline data before byte `end`, which defaults to EOF.

    This can miss data that is released between two steps, so an operation must use `need_online`.  Also raises the
    errors of `scan_extents`.
    """

    def check(_: None, extent: DataExtent) -> None:
        if extent.offline:
            raise OfflineError(inode.ino, extent.start * BLOCK_SIZE, extent.length * BLOCK_SIZE)

    end = inode.size if end is None else end
    if inode.offline_blocks and end > 0:
        scan_extents(items, inode.ino, total_data_blocks, progress, check, None, (end - 1) // BLOCK_SIZE)


def find_data(items: Items, inode: AnyInode, total_data_blocks: int, offset: int) -> int | None:
    """Return the next offset with data, like SEEK_DATA, or None if there is none.  Offline extents count as data."""
    found = _seek(items, inode, total_data_blocks, offset, os.SEEK_DATA)
    return found if found < inode.size else None


def find_hole(items: Items, inode: AnyInode, total_data_blocks: int, offset: int) -> int:
    """Return the next offset in a hole, like SEEK_HOLE.  `offset` must be before EOF.

    There is always a hole at EOF.  Raises the errors of `read_extents`.
    """
    return _seek(items, inode, total_data_blocks, offset, os.SEEK_HOLE)


def seek_step(items: Items, inode: AnyInode, total_data_blocks: int, offset: int, whence: int) -> tuple[int, bool]:
    """Search up to `SCANNED_MAX` extents for data (SEEK_DATA) or a hole (SEEK_HOLE).

    Returns (offset, True) with the result or EOF, or (offset, False) with the place at which to continue.
    """
    for count, extent in enumerate(read_extents(items, inode.ino, total_data_blocks, offset // BLOCK_SIZE), 1):
        start = max(offset, extent.start * BLOCK_SIZE)
        has_data = extent.offline or not extent.unwritten
        if whence == os.SEEK_DATA and has_data:
            return min(start, inode.size), True
        if whence == os.SEEK_HOLE and (start > offset or not has_data):
            break
        offset = extent.end * BLOCK_SIZE
        if offset >= inode.size:
            break
        if count == SCANNED_MAX:
            return offset, False
    return inode.size if whence == os.SEEK_DATA else min(offset, inode.size), True


def _seek(items: Items, inode: AnyInode, total_data_blocks: int, offset: int, whence: int) -> int:
    is_done = offset >= inode.size
    while not is_done:
        offset, is_done = seek_step(items, inode, total_data_blocks, offset, whence)
    return min(offset, inode.size)


def data_segments(items: Items, inode: Inode, total_data_blocks: int) -> Iterator[tuple[int, int]]:
    """Yield (offset, length) in bytes of the data segments of a file.  Raises the errors of `read_extents`."""
    end = 0
    while (start := find_data(items, inode, total_data_blocks, end)) is not None:
        end = find_hole(items, inode, total_data_blocks, start)
        yield start, end - start


def fiemap(items: Items, ino: int, total_data_blocks: int, first: int = 0) -> Iterator[Mapping]:
    """Yield the extents of a file as FS_IOC_FIEMAP reports them, starting at block `first`.

    Includes extents past EOF.  Raises the errors of `read_extents`.
    """
    pending: Mapping | None = None
    for extent in read_extents(items, ino, total_data_blocks, first):
        if pending:
            yield pending
        flags = FiemapFlag(0)
        if extent.offline:
            flags = FiemapFlag.DELALLOC | FiemapFlag.UNKNOWN
        elif extent.unwritten:
            flags = FiemapFlag.UNWRITTEN
        logical = extent.start * BLOCK_SIZE
        physical = 0 if extent.offline else extent.blkno * BLOCK_SIZE
        length = extent.length * BLOCK_SIZE
        pending = Mapping(logical, physical, length, int(flags))
    if pending:
        yield pending._replace(flags=pending.flags | FiemapFlag.LAST)
