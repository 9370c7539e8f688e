"""Deletion of orphaned inodes, in transactions of bounded size (spec 06 §2.5)."""

from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import remove_extents
from scoutfs.files.data.truncate import EXTENTS_MAX
from scoutfs.files.errors import NotFound
from scoutfs.files.items import fs_key, fs_range
from scoutfs.files.store import ORPHAN_LOCK
from scoutfs.files.xattr.writing import delete_parts
from scoutfs.format.keys import FsType

PARTS_MAX = 16
"""Maximum number of attribute parts deleted in one transaction."""


def delete_some(batch: WriteBatch, ino: int) -> bool:
    """Delete the next portion of an orphan's items, and the inode itself last.  Return True when nothing is left.

    The caller must have checked that no node has the inode open.  Run each call in its own transaction; the deletion
    can be resumed after a crash.  An inode that does not exist or is still linked is left alone.  So is an inode that
    has a name although its nlink is 0.  Such an inode is corrupt, and deleting it would destroy data.

    Raises the errors of `WriteBatch`.
    """
    try:
        inode = batch.open(ino)
    except NotFound:
        return True
    # This range covers the inode's own directory entries and the back references to its names.
    named = fs_key(ino, FsType.DIRENT), fs_range(ino, FsType.LINK_BACKREF)[1]
    if inode.nlink or batch.next(*named) is not None:
        return True
    batch.need(ORPHAN_LOCK)
    # The inode is about to be deleted, so there is no need to write its new block counts.
    if inode.is_regular and not remove_extents(batch, inode, 0, EXTENTS_MAX):
        return False
    if inode.next_xattr_id and not delete_parts(batch, ino, PARTS_MAX):
        return False
    if inode.is_symlink:
        for key, _ in batch.items(*fs_range(ino, FsType.SYMLINK)):
            batch.delete(key)
    batch.set_orphan(ino, orphan=False)
    batch.delete_inode(inode)
    return True
