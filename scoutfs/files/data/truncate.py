"""Truncation and extension of files (spec 06 §5.5)."""

from __future__ import annotations

from scoutfs.files.attributes import take_set_ids, written_by
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.data.extent_changes import extent_at, remove_extents, set_extent
from scoutfs.files.data.extents import DataExtent, check_online
from scoutfs.files.data.writing import (
    check_changeable,
    check_overwrite,
    clear_past_eof,
    read_block,
    set_contents_changed,
)
from scoutfs.files.errors import FileTooLarge, NoSpace, Refused
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.inode import InodeFlag

EXTENTS_MAX = 8
"""Maximum number of extents removed in one transaction."""


def set_size(batch: WriteBatch, ino: int, size: int, caller: Caller) -> InodeItem:
    """Change the size of a regular file; return its inode.

    Unless the file grows, call `finish_truncate` afterwards to free blocks beyond end of file.  Setting the current
    size frees preallocated blocks.  Raises IsADirectory, WrongType, NotPermitted for a retained file, FileTooLarge,
    TruncatePending, OfflineError if there is offline data before the new end, DeviceError, and as `WriteBatch` does.
    """
    inode = batch.open(ino)
    check_changeable(inode)
    if size < 0:
        raise Refused(f"inode {ino} cannot have {size} bytes")
    if size > SIZE_MAX:
        raise FileTooLarge(f"inode {ino} cannot have {size} bytes")
    if size != inode.size:
        check_online(batch, inode, batch.space.total_blocks, size)
    if size > inode.size:
        clear_past_eof(batch, inode)
    if size == inode.size:
        # An overlay does this to a copy that has its capabilities.  For truncate(2), Linux removes them itself.
        take_set_ids(inode, caller)
    else:
        written_by(batch, inode, caller)
    if size < inode.size:
        # old data must not reappear when the file grows
        clear_in_block(batch, inode, size, size + -size % BLOCK_SIZE, caller)
    if size <= inode.size:
        inode.flags |= InodeFlag.TRUNCATE
    data_version, is_same = inode.data_version, size == inode.size
    set_contents_changed(batch, inode, size)
    if is_same:
        inode.data_version = data_version
    return inode


def finish_truncate(batch: WriteBatch, ino: int) -> bool:
    """Free some of the blocks beyond the end of a truncated file; return True if none are left.

    Run each call in its own transaction.  Raises as `WriteBatch` does.
    """
    inode = batch.open(ino)
    if not inode.is_regular or not inode.flags & InodeFlag.TRUNCATE:
        return True
    done = remove_extents(batch, inode, -(-inode.size // BLOCK_SIZE), EXTENTS_MAX)
    if done:
        inode.flags &= ~int(InodeFlag.TRUNCATE)
    batch.set(inode)
    return done


def clear_in_block(batch: WriteBatch, inode: InodeItem, start: int, end: int, caller: Caller) -> None:
    """Zero the bytes from `start` to `end`, which are in one block, if that block has data.

    The old data may have been synced, and must survive if this transaction is never committed.  Therefore the block is
    copied to a new one, even if the bytes are zeros, which an append would overwrite.  It stays only if no block is
    free.  Call this after `written_by`.  Raises as `check_overwrite` and reading items do, and DeviceError.
    """
    block, first = divmod(start, BLOCK_SIZE)
    found = extent_at(batch, inode.ino, block) if start < end else None
    if found is None or found.start > block or not found.written:
        return
    blkno, cleared = found.blkno + block - found.start, slice(first, first + end - start)
    contents = read_block(batch, inode, found, block)
    if not batch.space.is_new(blkno, 1):
        try:
            (copy, _) = batch.allocate(1)
        except NoSpace:
            check_overwrite(batch, inode, caller, blkno, 1)
        else:
            set_extent(batch, inode, DataExtent(block, 1, copy, 0))
            batch.free(blkno, 1)
            blkno = copy
    contents[cleared] = bytes(end - start)
    batch.write(blkno, bytes(contents))
