"""Changes to the extents of a file, and to the block counts of its inode (spec 06 §5.2, §5.3)."""

from __future__ import annotations

import struct
from itertools import islice

from scoutfs.files.change import WriteBatch
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.inode import Inode
from scoutfs.files.items import key_of
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.keys import FsType, Zone
from scoutfs.metadata.extents import Changes, Find, MappedExtent, insertion, setting

_VALUE = struct.Struct("<QB7x")


def extent_at(batch: WriteBatch, ino: int, block: int) -> DataExtent | None:
    """Return the extent that contains `block`, else the next one, or None.  Raises as reading items does."""
    return next(read_extents(batch, ino, batch.space.total_blocks, block), None)


def set_extent(batch: WriteBatch, inode: Inode, extent: DataExtent) -> Inode:
    """Replace the mapping of a file's blocks by `extent`, merged with its neighbours; return the inode with new counts.

    An extent without blocks and flags makes a hole.  Raises InvalidExtent if the blocks are not all in one extent or
    all in one hole, and as reading items does.
    """
    return _apply(batch, inode, setting(_find(batch, inode.ino, extent.start), MappedExtent(*extent)))


def insert_extent(batch: WriteBatch, inode: Inode, extent: DataExtent) -> Inode:
    """Add an extent in a hole.  Raises InvalidExtent if blocks are mapped there, and as `set_extent` does."""
    return _apply(batch, inode, insertion(_find(batch, inode.ino, extent.start), MappedExtent(*extent)))


def remove_extents(batch: WriteBatch, inode: Inode, first: int, limit: int) -> tuple[Inode, bool]:
    """Unmap and free the blocks from `first` on, at most `limit` extents.

    Returns the inode, and True if no extents are left.  Raises as reading items does.
    """
    found = list(islice(read_extents(batch, inode.ino, batch.space.total_blocks, first), limit + 1))
    for extent in found[:limit]:
        start = max(extent.start, first)
        rest = [extent._replace(length=start - extent.start)] if start > extent.start else []
        inode = _apply(batch, inode, Changes([MappedExtent(*extent)], [MappedExtent(*part) for part in rest]))
        if extent.blkno:
            batch.free(extent.blkno + start - extent.start, extent.end - start)
    return inode, len(found) <= limit


def _find(batch: WriteBatch, ino: int, start: int) -> Find:
    """Return a function that finds extents from block `start` - 1 on; the extents are read once."""
    rest, seen = read_extents(batch, ino, batch.space.total_blocks, max(start - 1, 0)), list[MappedExtent]()

    def find(block: int) -> MappedExtent | None:
        for extent in seen:
            if extent.start + extent.length > block:
                return extent
        for found in rest:
            extent = MappedExtent(*found)
            seen.append(extent)
            if extent.start + extent.length > block:
                return extent
        return None

    return find


def _apply(batch: WriteBatch, inode: Inode, changes: Changes) -> Inode:
    online, offline = inode.online_blocks, inode.offline_blocks
    for extents, sign in ((changes.removed, -1), (changes.inserted, 1)):
        for extent in extents:
            start, length, blkno, flags = extent
            key = key_of(Zone.FS, inode.ino, FsType.DATA_EXTENT, start + length - 1, length, 0)
            if sign < 0:
                batch.delete(key)
            else:
                batch.create(key, _VALUE.pack(blkno, flags))
            if blkno and not flags & ExtentFlag.UNWRITTEN:
                online += sign * length
            elif flags & ExtentFlag.OFFLINE:
                offline += sign * length
    # On a damaged volume the counts may be too small; stat(2) cannot report negative ones.
    return inode._replace(online_blocks=max(online, 0), offline_blocks=max(offline, 0))
