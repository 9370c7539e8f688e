# cython: annotation_typing=False, auto_pickle=False
"""Block allocation for file data, with preallocation (spec 06 §5.7)."""

from __future__ import annotations

from typing import NamedTuple

from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import extent_at, fill_hole, set_extent
from scoutfs.files.data.extents import DataExtent
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.extent import ExtentFlag


class Preallocation(NamedTuple):
    """Mount options for preallocation.

    blocks: maximum number of blocks to preallocate
    contig_only: True to preallocate only for files that are written sequentially from their start
    """

    blocks: int = 2048
    contig_only: bool = True


DEFAULT_PREALLOCATION = Preallocation()


def allocate(
    batch: WriteBatch, inode: InodeItem, block: int, count: int, found: DataExtent | None, options: Preallocation
) -> tuple[int, int]:
    """Allocate space for up to `count` file blocks starting at `block`.

    Room for a file to grow is only set aside in the allocator.  Extra blocks become unwritten extents only where they
    replace offline data, or fill a region before EOF.

    found: extent at or after `block`, from `extent_at`
    count: number of blocks to be written; they must all lie in the extent or hole at `block`

    Returns (first device block, number of blocks that can be written there).  Raises NoSpace, CommitNeeded, and errors
    from reading items.
    """
    offline = found is not None and found.start <= block
    first, wanted = request(batch, inode, block, found, options)
    eof = (inode.size + BLOCK_SIZE - 1) // BLOCK_SIZE
    if not offline and (options.contig_only or block >= eof):
        blkno, count = batch.allocate_for(inode.ino, count, first + wanted - block)
        fill_hole(batch, inode, DataExtent(block, count, blkno, 0), found)
        return blkno, count
    length = wanted if offline else min(wanted, eof - first)
    blkno, got = batch.allocate(max(length, count) if first == block else length)
    start = max(first, block + 1 - got)
    count = min(count, start + got - block)
    if got > count:
        flags = ExtentFlag.UNWRITTEN | (ExtentFlag.OFFLINE if offline else 0)
        set_extent(batch, inode, DataExtent(start, got, blkno, flags), is_free=options.contig_only)
    at = blkno + block - start
    set_extent(batch, inode, DataExtent(block, count, at, 0))
    return at, count


def request(
    batch: WriteBatch, inode: InodeItem, block: int, found: DataExtent | None, options: Preallocation
) -> tuple[int, int]:
    """Return the start and length of the file blocks to allocate for a write to `block`, including any preallocation.

    Raises errors from reading items.
    """
    limit = options.blocks
    online = inode.online_blocks
    if found is not None and found.start <= block:
        return block, min(found.end - block, limit)
    room = limit if found is None else found.start - block
    if options.contig_only:
        if block > 1 and block == online:
            return block, min(block, room, limit)
        return block, 1
    start = block - block % limit
    count = limit
    first = extent_at(batch, inode.ino, start)
    if first is not None and first.start < block:
        # Part of the aligned region is already mapped before `block`, so preallocate only after it.
        start = block
        count -= block % limit
        first = found
    if first is not None and start < first.start < start + count:
        count = first.start - start
    return start, max(1, min(count, online))
