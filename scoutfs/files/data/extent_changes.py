"""Changes to the extents of a file, and to the block counts of its inode (spec 06 §5.2, §5.3)."""

from __future__ import annotations

import struct
from itertools import islice

from scoutfs.files.batch import WriteBatch, item_key
from scoutfs.files.data.extents import DataExtent, first_extent, read_extents
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.quota import charge
from scoutfs.files.quota_ledger import Usage
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.keys import FsType
from scoutfs.metadata.extents import Changes, Find, MappedExtent, insertion, setting

_VALUE = struct.Struct("<QB7x")
_EXTENT, _UNWRITTEN, _OFFLINE = FsType.DATA_EXTENT, ExtentFlag.UNWRITTEN, ExtentFlag.OFFLINE


def extent_at(batch: WriteBatch, ino: int, block: int) -> DataExtent | None:
    """Return the extent that contains `block`, else the next one, or None.  Raises as reading items does."""
    return first_extent(batch, ino, batch.space.total_blocks, block)


def set_extent(batch: WriteBatch, inode: InodeItem, extent: DataExtent, *, is_free: bool = False) -> None:
    """Replace the mapping of a file's blocks by `extent`, merged with its neighbours, and update the counts.

    is_free: quotas do not count these blocks until they are written

    An extent without blocks and flags makes a hole.  Raises InvalidExtent if the blocks are not all in one extent or
    all in one hole, and as reading items does.
    """
    _apply(batch, inode, setting(_find(batch, inode.ino, extent.start), extent), is_free=is_free)


def insert_extent(batch: WriteBatch, inode: InodeItem, extent: DataExtent) -> None:
    """Add an extent in a hole.  Raises InvalidExtent if blocks are mapped there, and as `set_extent` does."""
    _apply(batch, inode, insertion(_find(batch, inode.ino, extent.start), extent))


def remove_extents(batch: WriteBatch, inode: InodeItem, first: int, limit: int) -> bool:
    """Unmap and free the blocks from `first` on, at most `limit` extents.

    Returns True if no extents are left.  Raises as reading items does.
    """
    found = list(islice(read_extents(batch, inode.ino, batch.space.total_blocks, first), limit + 1))
    for extent in found[:limit]:
        start = max(extent.start, first)
        rest = [extent.part(extent.start, start)] if start > extent.start else []
        _apply(batch, inode, Changes([extent], rest))
        if extent.blkno:
            batch.free(extent.blkno + start - extent.start, extent.end - start)
    return len(found) <= limit


def _find(batch: WriteBatch, ino: int, start: int) -> Find:
    """Return a function that finds extents from block `start` - 1 on; the extents are read once."""
    rest, seen = read_extents(batch, ino, batch.space.total_blocks, max(start - 1, 0)), list[MappedExtent]()

    def find(block: int) -> MappedExtent | None:
        for extent in seen:
            if extent.start + extent.length > block:
                return extent
        for extent in rest:
            seen.append(extent)
            if extent.start + extent.length > block:
                return extent
        return None

    return find


def _apply(batch: WriteBatch, inode: InodeItem, changes: Changes, *, is_free: bool = False) -> None:
    """Change the extent items, the block counts and the usage under quotas: all changes of extents end here."""
    allocated = 0
    online, offline = inode.online_blocks, inode.offline_blocks
    for extents, sign in ((changes.removed, -1), (changes.inserted, 1)):
        for extent in extents:
            start, length, blkno, flags = extent
            key = item_key(inode.ino, _EXTENT, start + length - 1, length)
            if sign < 0:
                batch.delete(key)
            else:
                batch.create(key, _VALUE.pack(blkno, flags))
            if blkno:
                allocated += sign * length
            if blkno and not flags & _UNWRITTEN:
                online += sign * length
            elif flags & _OFFLINE:
                offline += sign * length
    if batch.quotas.ledger.accounts:
        grown = max(0 if is_free else allocated, online - inode.online_blocks, 0)
        charge(batch, inode, Usage(bytes=grown * BLOCK_SIZE))
    # On a damaged volume the counts may be too small; stat(2) cannot report negative ones.
    inode.online_blocks, inode.offline_blocks = max(online, 0) & NUMBER_MAX, max(offline, 0) & NUMBER_MAX
