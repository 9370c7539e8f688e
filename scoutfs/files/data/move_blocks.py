"""Moving blocks from one file to another without copying data (spec 06 §6.1)."""

from typing import NamedTuple

from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import extent_at, insert_extent, set_extent
from scoutfs.files.data.extents import DataExtent
from scoutfs.files.data.writing import clear_past_eof, set_contents_changed
from scoutfs.files.errors import (
    BadRange,
    FileTooLarge,
    IsADirectory,
    NoAttribute,
    NotFound,
    NotPermitted,
    Refused,
    Stale,
    TruncatePending,
    WrongType,
)
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import NUMBER_MAX
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.inode import InodeFlag
from scoutfs.metadata.extents import InvalidExtent

EXTENTS_MAX = 16
"""Maximum number of extents moved in one transaction."""


class Move(NamedTuple):
    """Arguments of a move: `length` bytes from `from_offset` of one file to `to_offset` of another.

    stage: True if the blocks replace offline data of the target, as in a recall
    data_version: when staging, the data version that the target must have
    """

    from_ino: int
    from_offset: int
    length: int
    to_ino: int
    to_offset: int
    stage: bool = False
    data_version: int = 0


def move_blocks(batch: WriteBatch, move: Move) -> int:
    """Move as many blocks as fit in one transaction.  Return the number of bytes processed, `move.length` when done.

    The source file keeps its size and gets a hole.  Raises Refused for an invalid range, InvalidExtent if the target
    has blocks there, BadRange, FileTooLarge, IsADirectory, WrongType, NotPermitted for retained files, Stale, NotFound
    if the target has no offline extent to stage into, NoAttribute for offline data (ENODATA), TruncatePending, and the
    errors of `WriteBatch`.
    """
    if not move.length:
        return 0
    if max(move.from_offset, move.to_offset) + move.length - 1 > NUMBER_MAX or min(move) < 0:
        raise BadRange(f"{move.length} bytes from {move.from_offset} to {move.to_offset}")
    if move.from_ino == move.to_ino:
        raise Refused(f"inode {move.from_ino} cannot move blocks to itself")
    batch.will_open(move.to_ino)
    source = batch.open(move.from_ino)
    target = batch.open(move.to_ino)
    _check_range(source, target, move)
    if move.from_offset >= source.size:
        return move.length
    _check_files(source, target, move)
    end = move.to_offset + min(move.length, source.size - move.from_offset)
    if end > SIZE_MAX:
        raise FileTooLarge(f"inode {target.ino}: byte {end} exceeds the maximum file size")
    for inode in (source, target):
        clear_past_eof(batch, inode)
    done = _move(batch, source, target, move)
    set_contents_changed(batch, source, source.size)
    if move.stage:
        batch.set(target)
    else:
        set_contents_changed(batch, target, target.size)
    return done


def _check_range(source: InodeItem, target: InodeItem, move: Move) -> None:
    if source.retention or (target.retention and not move.stage):
        raise NotPermitted("blocks of retained files cannot be moved")
    end = move.from_offset + move.length
    if (move.from_offset | move.to_offset) % BLOCK_SIZE or (move.length % BLOCK_SIZE and end != source.size):
        raise Refused(f"{move.length} bytes from {move.from_offset} to {move.to_offset} are not whole blocks")
    if move.stage and target.data_version != move.data_version:
        raise Stale(f"inode {target.ino} has data version {target.data_version}, not {move.data_version}")


def _check_files(source: InodeItem, target: InodeItem, move: Move) -> None:
    for inode in (source, target):
        if inode.is_directory:
            raise IsADirectory(f"inode {inode.ino} is a directory")
        if not inode.is_regular:
            raise WrongType(f"inode {inode.ino} is not a regular file")
        if inode.flags & InodeFlag.TRUNCATE:
            raise TruncatePending(inode.ino)
    if source.offline_blocks or (target.offline_blocks and not move.stage):
        raise NoAttribute("offline data cannot be moved")


def _move(batch: WriteBatch, source: InodeItem, target: InodeItem, move: Move) -> int:
    """Move extents from `source` to `target`, and return the number of bytes processed."""
    first = move.from_offset // BLOCK_SIZE
    to_first = move.to_offset // BLOCK_SIZE
    end = -(-min(move.from_offset + move.length, source.size) // BLOCK_SIZE)
    block = first
    for _ in range(EXTENTS_MAX):
        found = extent_at(batch, source.ino, block)
        if found is None or found.start >= end:
            return move.length
        start = max(found.start, block)
        stop = min(found.end, end)
        at = to_first + start - first
        moved = DataExtent(at, stop - start, found.blkno + start - found.start, found.flags)
        if move.stage:
            _vacate(batch, target.ino, moved)
            set_extent(batch, target, moved)
        else:
            try:
                insert_extent(batch, target, moved)
            except InvalidExtent as error:
                text = f"inode {target.ino} has data there, and blocks can only be moved into a hole: {error}"
                raise InvalidExtent(text) from error
        set_extent(batch, source, DataExtent(start, stop - start, 0, 0))
        batch.move(moved.blkno, moved.length)
        size = (at + stop - start) * BLOCK_SIZE - max(0, stop * BLOCK_SIZE - source.size)
        target.size = max(target.size, size)
        block = stop
    done = block >= end
    return move.length if done else (block - first) * BLOCK_SIZE


def _vacate(batch: WriteBatch, ino: int, moved: DataExtent) -> None:
    """Free the target's preallocated blocks in the range that `moved` will occupy.

    Raises NotFound or Refused unless that range lies within a single offline extent.
    """
    there = extent_at(batch, ino, moved.start)
    if there is None:
        raise NotFound(f"inode {ino} has no extent at block {moved.start}")
    inside = there.start <= moved.start and moved.end <= there.end
    if not inside or not there.flags & ExtentFlag.OFFLINE:
        raise Refused(f"inode {ino}: blocks at {moved.start} are not in one offline extent")
    if there.blkno:
        batch.free(there.blkno + moved.start - there.start, moved.length)
