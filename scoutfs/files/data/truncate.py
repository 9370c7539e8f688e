"""Truncation and extension of files (spec 06 §5.5)."""

from scoutfs.files.attributes import clear_set_id_bits, written_by
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.data.extent_changes import extent_at, remove_extents, set_extent
from scoutfs.files.data.extents import DataExtent
from scoutfs.files.data.writing import (
    check_changeable,
    check_overwrite,
    clear_past_eof,
    need_online,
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

    Unless the file grows, call `finish_truncate` afterwards to free blocks past EOF.  Setting the current
    size frees preallocated blocks.  Raises IsADirectory, WrongType, NotPermitted for a retained file, FileTooLarge,
    TruncatePending, OfflineError if there is offline data before the new end, DeviceError, and the errors of
    `WriteBatch`.
    """
    inode = batch.open(ino)
    check_changeable(inode)
    if size < 0:
        raise Refused(f"inode {ino} cannot have {size} bytes")
    if size > SIZE_MAX:
        raise FileTooLarge(f"inode {ino} cannot have {size} bytes")
    if size != inode.size:
        need_online(batch, inode, size)
    if size > inode.size:
        clear_past_eof(batch, inode)
    if size == inode.size:
        # overlayfs does this during copy-up, and the copy must keep its capabilities.  For truncate(2), Linux removes
        # them itself.
        clear_set_id_bits(inode, caller)
    else:
        written_by(batch, inode, caller)
    if size < inode.size:
        # Zero the tail of the last block, so that old data does not reappear when the file grows.
        clear_in_block(batch, inode, size, size + -size % BLOCK_SIZE, caller)
    if size <= inode.size:
        inode.flags |= InodeFlag.TRUNCATE
    data_version = inode.data_version
    is_same = size == inode.size
    set_contents_changed(batch, inode, size)
    if is_same:
        inode.data_version = data_version
    return inode


def touch_if_sized(batch: WriteBatch, ino: int, size: int, caller: Caller) -> InodeItem:
    """If a file has this size, change its mode and times as `set_size` would, but free no blocks; return its inode."""
    inode = batch.open(ino)
    if inode.size == size and not inode.retention:
        clear_set_id_bits(inode, caller)
        inode.modified(batch.now)
        batch.set(inode)
    return inode


def finish_truncate(batch: WriteBatch, ino: int) -> bool:
    """Free some of the blocks past EOF of a truncated file.  Return True if none are left.

    Run each call in its own transaction.  Raises the errors of `WriteBatch`.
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
    """Zero the bytes from `start` to `end`, which must lie in one block.  Do nothing if that block has no data.

    The old data may have been synced, so it must survive if this transaction never commits.  The block is therefore
    copied on write, even if the bytes are already zero, because a later append would overwrite them.  It is modified in
    place only if it was allocated after the last sync, or no block is free.

    Call this after `written_by`.  Raises DeviceError, the errors of `check_overwrite`, and errors from reading items.
    """
    block, first = divmod(start, BLOCK_SIZE)
    found = extent_at(batch, inode.ino, block) if start < end else None
    if found is None or found.start > block or not found.written:
        return
    blkno = found.blkno + block - found.start
    cleared = slice(first, first + end - start)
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
