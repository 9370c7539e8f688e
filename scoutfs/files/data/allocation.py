"""Block allocation for file data, with preallocation (spec 06 §5.7)."""

from typing import NamedTuple

from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import extent_at, set_extent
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


class AllocationRequest(NamedTuple):
    """Range of file blocks for which to allocate space: `length` blocks starting at `start`."""

    start: int
    length: int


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
    wanted = request(batch, inode, block, found, options)
    eof = -(-inode.size // BLOCK_SIZE)
    if not offline and (options.contig_only or block >= eof):
        blkno, count = batch.allocate_for(inode.ino, count, wanted.start + wanted.length - block)
        set_extent(batch, inode, DataExtent(block, count, blkno, 0))
        return blkno, count
    length = wanted.length if offline else min(wanted.length, eof - wanted.start)
    blkno, got = batch.allocate(max(length, count) if wanted.start == block else length)
    start = max(wanted.start, block + 1 - got)
    count = min(count, start + got - block)
    if got > count:
        flags = ExtentFlag.UNWRITTEN | (ExtentFlag.OFFLINE if offline else 0)
        set_extent(batch, inode, DataExtent(start, got, blkno, flags), is_free=options.contig_only)
    at = blkno + block - start
    set_extent(batch, inode, DataExtent(block, count, at, 0))
    return at, count


def request(
    batch: WriteBatch, inode: InodeItem, block: int, found: DataExtent | None, options: Preallocation
) -> AllocationRequest:
    """Return the range of file blocks to allocate for a write to `block`, including any preallocation.

    Raises errors from reading items.
    """
    limit = options.blocks
    online = inode.online_blocks
    if found is not None and found.start <= block:
        return AllocationRequest(block, min(found.end - block, limit))
    room = limit if found is None else found.start - block
    if options.contig_only:
        if block > 1 and block == online:
            return AllocationRequest(block, min(block, room, limit))
        return AllocationRequest(block, 1)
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
    return AllocationRequest(start, max(1, min(count, online)))
