# cython: annotation_typing=False, auto_pickle=False
"""Link, unlink and rmdir (spec 06 §3.4)."""

from __future__ import annotations

from scoutfs.files.batch import WriteBatch
from scoutfs.files.errors import (
    IsADirectory,
    LinksExhausted,
    NotADirectory,
    NotFound,
    NotPermitted,
)
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.namespace.entries import (
    add_entry,
    check_absent,
    check_empty,
    check_sticky,
    present,
    remove_entry,
    remove_subdirectory,
    set_changed,
    set_modified,
)
from scoutfs.files.quota import charge_metadata, check_project
from scoutfs.files.quota_usage import LINK_BYTES
from scoutfs.format.dirent import LINK_MAX, DirEntry


def link(batch: WriteBatch, ino: int, dir_ino: int, name: bytes, *, revive: bool = False) -> InodeItem:
    """Add a link to an inode; return the inode.

    revive: True to allow linking an inode that has no links, such as one from `create_unlinked`

    Raises NotFound, NotPermitted for a directory, Exists, NotADirectory, NameTooLong, LinksExhausted, OtherProject,
    QuotaExceeded, NoSpace, and the errors of `WriteBatch`.
    """
    batch.will_open(ino)
    directory, inode = batch.open(dir_ino), batch.open(ino)
    check_absent(batch, directory, name)
    if inode.is_directory:
        raise NotPermitted(f"inode {ino} is a directory, which cannot have several names")
    if not inode.nlink and not revive:
        raise NotFound(f"inode {ino} was removed")
    if inode.nlink >= LINK_MAX:
        raise LinksExhausted(f"inode {ino} has {inode.nlink} names")
    check_project(batch, directory, inode)
    batch.need_space()
    if not inode.nlink:
        batch.set_orphan(ino, orphan=False)
    else:
        charge_metadata(batch, inode, LINK_BYTES)
    add_entry(batch, directory, name, inode)
    set_modified(batch, directory)
    inode.nlink += 1
    set_changed(batch, inode)
    return inode


def unlink(batch: WriteBatch, dir_ino: int, name: bytes, checked_uid: int | None = None) -> InodeItem:
    """Remove a link to a non-directory and return its inode, which becomes an orphan if that was the last link.

    checked_uid: user to check in sticky directories, None to skip the check

    Raises NotFound, NotADirectory, NameTooLong, IsADirectory, NotPermitted, also for a retained inode, and the errors
    of `WriteBatch`.
    """
    directory = batch.open(dir_ino)
    entry = present(batch, directory, name)
    inode = batch.open(entry.ino)
    check_sticky(directory, inode, checked_uid)
    if inode.is_directory:
        raise IsADirectory(f"inode {inode.ino} is a directory")
    if inode.retention:
        raise NotPermitted(f"inode {inode.ino} is retained")
    drop_link(batch, directory, entry, inode)
    set_modified(batch, directory)
    return inode


def rmdir(batch: WriteBatch, dir_ino: int, name: bytes, checked_uid: int | None = None) -> InodeItem:
    """Remove an empty directory and return its inode, now an orphan.

    Raises NotADirectory, NotEmpty, and the errors of `unlink`.
    """
    directory = batch.open(dir_ino)
    entry = present(batch, directory, name)
    inode = batch.open(entry.ino)
    check_sticky(directory, inode, checked_uid)
    if not inode.is_directory:
        raise NotADirectory(f"inode {inode.ino} is not a directory")
    check_empty(batch, inode)
    drop_link(batch, directory, entry, inode)
    set_modified(batch, directory)
    return inode


def drop_link(batch: WriteBatch, directory: InodeItem, entry: DirEntry, inode: InodeItem) -> None:
    """Remove an entry and decrement its inode's link count, which drops straight to 0 for a directory.

    The inode becomes an orphan when its last link goes.  On a corrupt volume nlink may already be 0; removing the name
    must still succeed.
    """
    remove_entry(batch, directory, entry)
    if inode.is_directory:
        remove_subdirectory(directory)
    inode.nlink = 0 if inode.is_directory else max(inode.nlink, 1) - 1
    if not inode.nlink:
        batch.set_orphan(inode.ino, orphan=True)
    else:
        charge_metadata(batch, inode, -LINK_BYTES)
    set_changed(batch, inode)
