"""Truncation and extension of files (spec 06 §5.5)."""

from __future__ import annotations

from scoutfs.files.attributes import written_by
from scoutfs.files.caller import Caller
from scoutfs.files.change import WriteBatch
from scoutfs.files.data.extent_changes import extent_at, remove_extents, set_extent
from scoutfs.files.data.extents import DataExtent, check_online
from scoutfs.files.data.writing import SIZE_MAX, changed_contents, check_changeable, clear_behind_end, read_block
from scoutfs.files.errors import FileTooLarge, NoSpace, Refused
from scoutfs.files.inode import BLOCK_SIZE, Inode
from scoutfs.format.inode import InodeFlag

EXTENTS_MAX = 8
"""Maximum number of extents removed in one transaction."""


def set_size(batch: WriteBatch, ino: int, size: int, caller: Caller) -> Inode:
    """Change the size of a regular file; return its inode.

    Unless the file grows, call `finish_truncate` afterwards to free blocks beyond end of file.  Setting the current
    size frees preallocated blocks.  Raises IsADirectory, WrongType, NotPermitted for a retained file, FileTooLarge,
    TruncatePending, OfflineError if there is offline data before the new end, DeviceError, and as `WriteBatch` does.
    """
    (inode,) = batch.open(ino, data=True)
    check_changeable(inode)
    if size < 0:
        raise Refused(f"inode {ino} cannot have {size} bytes")
    if size > SIZE_MAX:
        raise FileTooLarge(f"inode {ino} cannot have {size} bytes")
    if size != inode.size:
        check_online(batch, inode, batch.space.total_blocks, size)
    if size > inode.size:
        clear_behind_end(batch, inode)
    inode = _clear_tail(batch, inode, size)
    data_version = inode.data_version + (size != inode.size)
    flags = inode.flags | (InodeFlag.TRUNCATE if size <= inode.size else 0)
    inode = written_by(batch, inode, caller)._replace(size=size, flags=flags)
    return batch.set(changed_contents(batch, inode)._replace(data_version=data_version))


def finish_truncate(batch: WriteBatch, ino: int) -> bool:
    """Free some of the blocks beyond the end of a truncated file; return True if none are left.

    Run each call in its own transaction.  Raises as `WriteBatch` does.
    """
    (inode,) = batch.open(ino)
    if not inode.is_regular or not inode.flags & InodeFlag.TRUNCATE:
        return True
    inode, done = remove_extents(batch, inode, -(-inode.size // BLOCK_SIZE), EXTENTS_MAX)
    if done:
        inode = inode._replace(flags=inode.flags & ~int(InodeFlag.TRUNCATE))
    batch.set(inode)
    return done


def _clear_tail(batch: WriteBatch, inode: Inode, size: int) -> Inode:
    """Zero the rest of the last block after the new end, so that old data does not reappear when the file grows.

    The old data may have been synced, and must survive if this transaction is never committed.  Therefore the block is
    copied to a new one; it is only overwritten if no block is free.  Returns the inode.
    """
    block, kept = divmod(size, BLOCK_SIZE)
    found = extent_at(batch, inode.ino, block) if kept else None
    if found is None or found.start > block or not found.written:
        return inode
    blkno = found.blkno + block - found.start
    contents = read_block(batch, inode, found, block)
    if any(contents[kept:]):
        try:
            (copy, _) = batch.allocate(1)
        except NoSpace:
            copy = blkno
        if copy != blkno:
            inode = set_extent(batch, inode, DataExtent(block, 1, copy, 0))
            batch.free(blkno, 1)
            blkno = copy
    batch.write(blkno, bytes(contents[:kept]) + bytes(BLOCK_SIZE - kept))
    return inode
