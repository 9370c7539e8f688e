"""Temporary allocation of unwritten blocks for a file's holes.

The file's contents, times and versions do not change.
"""

from collections.abc import Sequence
from itertools import islice

from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import extent_at, set_extent
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.data.writing import check_changeable
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.items import Items
from scoutfs.files.quota import check_allocation
from scoutfs.format.extent import ExtentFlag
from scoutfs.metadata.extents import MappedExtent

FREED_MAX = 32
"""Maximum number of extents that one operation frees."""


def back_hole(batch: WriteBatch, ino: int, blocks: range) -> range:
    """Allocate one unwritten extent in the first hole that lies within `blocks` and before EOF.

    Returns the range of file blocks that was allocated, which is empty if there is no such hole.

    Raises NoSpace, QuotaExceeded, CommitNeeded, and the errors of `check_changeable` and `WriteBatch`.
    """
    inode = batch.open(ino)
    check_changeable(inode)
    block = blocks.start
    stop = min(blocks.stop, -(-inode.size // BLOCK_SIZE))
    while block < stop:
        found = extent_at(batch, ino, block)
        if found is None or found.start > block:
            end = stop if found is None else min(stop, found.start)
            check_allocation(batch, inode, block * BLOCK_SIZE, end * BLOCK_SIZE)
            batch.need_space()
            blkno, count = batch.allocate(end - block)
            set_extent(batch, inode, DataExtent(block, count, blkno, ExtentFlag.UNWRITTEN))
            batch.set(inode)
            return range(block, block + count)
        block = found.end
    return range(0)


def unwritten_parts(items: Items, ino: int, total_blocks: int, ranges: Sequence[range]) -> list[MappedExtent]:
    """Return up to `FREED_MAX` unwritten extents, clipped to the given block ranges and in the order of the ranges."""
    parts = (
        found.part(max(found.start, blocks.start), min(found.end, blocks.stop))
        for blocks in ranges
        for found in read_extents(items, ino, total_blocks, blocks.start, blocks.stop - 1)
        if found.unwritten
    )
    return list(islice(parts, FREED_MAX))


def free_unwritten(batch: WriteBatch, ino: int, ranges: Sequence[range]) -> int:
    """Turn the unwritten extents in `ranges` into holes or plain offline extents; return how many were freed.

    If the result is `FREED_MAX`, more extents may remain.
    """
    inode = batch.open(ino)
    count = 0
    for blocks in ranges:  # one by one, since they may overlap
        for part in unwritten_parts(batch, ino, batch.space.total_blocks, [blocks])[: FREED_MAX - count]:
            set_extent(batch, inode, DataExtent(part.start, part.length, 0, part.flags & ExtentFlag.OFFLINE))
            batch.free(part.blkno, part.length)
            count += 1
    if count:
        batch.set(inode)
    return count
