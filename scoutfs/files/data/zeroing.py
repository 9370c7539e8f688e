"""Hole punching and range zeroing (spec 06 §5.9).

Data that may have been synced is not overwritten, so a crash before the commit leaves the old contents.
"""

from itertools import islice

from scoutfs.files.attributes import written_by
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.data.extent_changes import extent_at, set_extent
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.data.truncate import EXTENTS_MAX, clear_in_block
from scoutfs.files.data.writing import check_changeable, need_online, set_contents_changed
from scoutfs.files.errors import FileTooLarge, Refused
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.extent import ExtentFlag


def zero(
    batch: WriteBatch,
    ino: int,
    offset: int,
    length: int,
    caller: Caller,
    *,
    keep_blocks: bool = False,
    has_begun: bool = False,
) -> int:
    """Zero a byte range of a file, and free the whole blocks within it.  The file size does not change.

    keep_blocks: mark those blocks unwritten instead of freeing them
    has_begun: this call continues an earlier one.  Data is already gone, so it must not fail for lack of space.

    Updates versions, times, set-id bits and capabilities like a write.  Processes as much as fits in one transaction.
    Returns the offset at which to continue, or `offset` + `length` when done.

    Raises Refused and the errors of `write`, including OfflineError, since offline data could not be staged under the
    new data version.  Quotas are not checked.  NoSpace is raised only if metadata is low and extents may be split.
    """
    inode = batch.open(ino)
    end = offset + length
    check_changeable(inode)
    if offset < 0 or length <= 0:
        raise Refused(f"{length} bytes at {offset}")
    if end > SIZE_MAX:
        raise FileTooLarge(f"inode {ino}: byte {end} exceeds the maximum file size")
    need_online(batch, inode)
    # The last block is already zero past EOF, so a range that reaches EOF can cover that whole block.
    stop = max(end, inode.size + -inode.size % BLOCK_SIZE) if end >= inode.size else end
    if not has_begun and (keep_blocks or _may_split_extents(batch, ino, offset, stop)):
        batch.need_space()
    written_by(batch, inode, caller)
    at = offset
    if at % BLOCK_SIZE:
        at = min(stop, at - at % BLOCK_SIZE + BLOCK_SIZE)
        clear_in_block(batch, inode, offset, at, caller)
    if stop - at >= BLOCK_SIZE:
        at = _zero_blocks(batch, inode, at // BLOCK_SIZE, stop // BLOCK_SIZE, keep_blocks) * BLOCK_SIZE
    if 0 < stop - at < BLOCK_SIZE:
        clear_in_block(batch, inode, at, stop, caller)
        at = stop
    set_contents_changed(batch, inode, inode.size)
    return min(at, end)


def _may_split_extents(batch: WriteBatch, ino: int, start: int, end: int) -> bool:
    """Return True if zeroing the bytes from `start` to `end` may split an extent.

    This is the case if the range covers only part of a written block, or lies strictly inside one extent.
    """
    for edge in (start, end):
        block, inside = divmod(edge, BLOCK_SIZE)
        found = extent_at(batch, ino, block) if inside else None
        if found is not None and found.start <= block and found.written:
            return True
    first = -(-start // BLOCK_SIZE)
    stop = end // BLOCK_SIZE
    found = extent_at(batch, ino, first) if first < stop else None
    return found is not None and found.start < first and stop < found.end


def _zero_blocks(batch: WriteBatch, inode: InodeItem, first: int, end: int, keep_blocks: bool) -> int:
    """Zero the blocks in [first, end), up to `EXTENTS_MAX` extents.  Return the block at which to continue."""
    found = list(islice(read_extents(batch, inode.ino, batch.space.total_blocks, first, end - 1), EXTENTS_MAX + 1))
    for extent in found[:EXTENTS_MAX]:
        start, length, blkno, _ = extent.part(max(extent.start, first), min(extent.end, end))
        if keep_blocks and blkno:
            set_extent(batch, inode, DataExtent(start, length, blkno, ExtentFlag.UNWRITTEN))
            if extent.written:
                batch.move(blkno, length)  # protects the old data from overwrites until the commit
        else:
            set_extent(batch, inode, DataExtent(start, length, 0, 0))
            if blkno:
                batch.free(blkno, length)
    return found[-1].start if len(found) > EXTENTS_MAX else end
