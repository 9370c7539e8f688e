"""Unwritten blocks that back the holes of a file for a while.  Its contents, times and versions stay the same."""

from __future__ import annotations

from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import extent_at, set_extent
from scoutfs.files.data.extents import DataExtent
from scoutfs.files.data.writing import check_changeable
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.extent import ExtentFlag


def back_hole(batch: WriteBatch, ino: int, blocks: range) -> range:
    """Allocate one extent for the first hole among these blocks, before EOF; return its blocks, if there is one.

    Raises NoSpace, CommitNeeded, and as `check_changeable` and `WriteBatch` do.
    """
    check_changeable(inode := batch.open(ino))
    block, stop = blocks.start, min(blocks.stop, -(-inode.size // BLOCK_SIZE))
    while block < stop:
        if (found := extent_at(batch, ino, block)) is None or found.start > block:
            blkno, count = batch.allocate((stop if found is None else min(stop, found.start)) - block)
            set_extent(batch, inode, DataExtent(block, count, blkno, ExtentFlag.UNWRITTEN))
            batch.set(inode)
            return range(block, block + count)
        block = found.end
    return range(0)


def free_unwritten(batch: WriteBatch, ino: int, blocks: range) -> range:
    """Turn the first unwritten extent among these blocks into a hole; return the blocks that follow it."""
    inode = batch.open(ino)
    while blocks and (found := extent_at(batch, ino, blocks.start)) is not None and found.start < blocks.stop:
        start, stop = max(found.start, blocks.start), min(found.end, blocks.stop)
        blocks = range(stop, blocks.stop)
        if found.unwritten and not found.offline:
            set_extent(batch, inode, DataExtent(start, stop - start, 0, 0))
            batch.free(found.blkno + start - found.start, stop - start)
            batch.set(inode)
            return blocks
    return range(0)
