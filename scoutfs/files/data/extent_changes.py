# cython: annotation_typing=False, auto_pickle=False
"""Changes to the extents of a file, and to the block counts of its inode (spec 06 §5.2, §5.3)."""

from __future__ import annotations

import struct
from functools import partial
from itertools import islice

from scoutfs.files.batch import WriteBatch, item_key
from scoutfs.files.data.extents import DataExtent, first_extent, read_extents
from scoutfs.files.data.unwritten import set_unwritten_blocks
from scoutfs.files.inode import BLOCK_SIZE, unwritten_blocks
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.quota import charge
from scoutfs.files.quota_ledger import Usage
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.keys import FsType
from scoutfs.metadata.extents import Changes, Find, MappedExtent, insertion, setting

_VALUE = struct.Struct("<QB7x")
_EXTENT = FsType.DATA_EXTENT
_UNWRITTEN = int(ExtentFlag.UNWRITTEN)
_OFFLINE = int(ExtentFlag.OFFLINE)


def extent_at(batch: WriteBatch, ino: int, block: int) -> DataExtent | None:
    """Return the extent that contains `block`, or else the next extent, or None if there is neither.

    Raises errors from reading items.
    """
    return first_extent(batch, ino, batch.space.total_blocks, block)


def set_extent(batch: WriteBatch, inode: InodeItem, extent: DataExtent, *, is_free: bool = False) -> None:
    """Map a range of a file to `extent`, merge it with its neighbours, and update the inode's block counts.

    is_free: do not charge these blocks to quotas until they are written

    An extent with neither device blocks nor flags creates a hole.  Raises InvalidExtent unless the range lies within a
    single extent or a single hole, and errors from reading items.
    """
    _apply(batch, inode, setting(_find(batch, inode.ino), extent), is_free)


def fill_hole(batch: WriteBatch, inode: InodeItem, extent: DataExtent, following: DataExtent | None) -> None:
    """Do the same as `set_extent` for a range in a hole, given the result of `extent_at` for its first block."""
    _apply(batch, inode, setting(partial(_find_near, batch, inode.ino, extent.start, following), extent), False)


def insert_extent(batch: WriteBatch, inode: InodeItem, extent: DataExtent) -> None:
    """Insert an extent into a hole.

    Raises InvalidExtent if the range is already mapped, and the errors of `set_extent`.
    """
    _apply(batch, inode, insertion(_find(batch, inode.ino), extent), False)


def remove_extents(batch: WriteBatch, inode: InodeItem, first: int, limit: int) -> bool:
    """Unmap and free up to `limit` extents, starting at file block `first`.

    Returns True if no extents are left.  Raises errors from reading items.
    """
    found = list(islice(read_extents(batch, inode.ino, batch.space.total_blocks, first), limit + 1))
    for extent in found[:limit]:
        start = max(extent.start, first)
        rest = [extent.part(extent.start, start)] if start > extent.start else []
        _apply(batch, inode, Changes([extent], rest), False)
        if extent.blkno:
            batch.free(extent.blkno + start - extent.start, extent.end - start)
    return len(found) <= limit


def _find(batch: WriteBatch, ino: int) -> Find:
    """Return a lookup function for a file's extents.  It keeps its last answer, which often fits the next block too."""
    asked = -1
    found: DataExtent | None = None

    def find(block: int) -> MappedExtent | None:
        nonlocal asked, found
        if not 0 <= asked <= block or (found is not None and found.end <= block):
            asked = block
            found = extent_at(batch, ino, block)
        return found

    return find


def _find_near(batch: WriteBatch, ino: int, hole: int, following: DataExtent | None, block: int) -> DataExtent | None:
    if hole <= block and (following is None or block <= following.start):
        return following
    return extent_at(batch, ino, block)


def _apply(batch: WriteBatch, inode: InodeItem, changes: Changes, is_free: bool) -> None:
    """Update the extent items, the inode's block counts and quota usage.  Every extent change goes through here."""
    allocated = 0
    unwritten = 0
    online = inode.online_blocks
    offline = inode.offline_blocks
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
            else:
                unwritten += sign * length
    if batch.quotas.ledger.accounts:
        grown = max(0 if is_free else allocated, online - inode.online_blocks, 0)
        charge(batch, inode, Usage(bytes=grown * BLOCK_SIZE))
    # On a corrupt volume the counts may have been too small.  Clamp them, since stat(2) cannot report negative values.
    inode.online_blocks = max(online, 0) & NUMBER_MAX
    inode.offline_blocks = max(offline, 0) & NUMBER_MAX
    if unwritten:
        set_unwritten_blocks(inode, unwritten_blocks(inode) + unwritten)
