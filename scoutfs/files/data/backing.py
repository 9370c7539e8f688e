"""Unwritten blocks that back the holes of a file for a while.  Its contents, times and versions stay the same."""

from __future__ import annotations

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
    """Allocate one extent for the first hole among these blocks, before EOF; return its blocks, if there is one.

    Raises NoSpace, QuotaExceeded, CommitNeeded, and as `check_changeable` and `WriteBatch` do.
    """
    check_changeable(inode := batch.open(ino))
    block, stop = blocks.start, min(blocks.stop, -(-inode.size // BLOCK_SIZE))
    while block < stop:
        if (found := extent_at(batch, ino, block)) is None or found.start > block:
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
    """Return the parts of unwritten extents in these ranges of blocks, at most `FREED_MAX` and in that order."""
    parts = (
        found.part(max(found.start, blocks.start), min(found.end, blocks.stop))
        for blocks in ranges
        for found in read_extents(items, ino, total_blocks, blocks.start, blocks.stop - 1)
        if found.unwritten and not found.offline
    )
    return list(islice(parts, FREED_MAX))


def free_unwritten(batch: WriteBatch, ino: int, ranges: Sequence[range]) -> int:
    """Turn the `unwritten_parts` into holes; return their number.  After `FREED_MAX` there may be more."""
    inode, count = batch.open(ino), 0
    for blocks in ranges:  # one by one, since they may overlap
        for part in unwritten_parts(batch, ino, batch.space.total_blocks, [blocks])[: FREED_MAX - count]:
            set_extent(batch, inode, DataExtent(part.start, part.length, 0, 0))
            batch.free(part.blkno, part.length)
            count += 1
    if count:
        batch.set(inode)
    return count
