# cython: annotation_typing=False, auto_pickle=False
"""Adding and removing directory entries, each of which is stored as three items (spec 06 §3.1, §3.4)."""

from __future__ import annotations

import stat

from scoutfs.files.batch import WriteBatch, item_key
from scoutfs.files.errors import (
    Exists,
    LinksExhausted,
    NameTooLong,
    NoSpace,
    NotADirectory,
    NotEmpty,
    NotFound,
    NotPermitted,
    Refused,
)
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import fs_key, fs_range
from scoutfs.files.namespace.directory import find_entry
from scoutfs.format.dirent import LAST_POS, NAME_MAX, DirEntry, build_entry, is_possible_name, type_of_mode
from scoutfs.format.hashes import dirent_name_hash
from scoutfs.format.keys import FsType

_DIRENT, _READDIR, _BACKREF = FsType.DIRENT, FsType.READDIR, FsType.LINK_BACKREF
_NLINK_MAX = 2**32 - 1


def check_name(name: bytes) -> None:
    """Raise NameTooLong, NotFound or Refused for an invalid name."""
    if len(name) > NAME_MAX:
        raise NameTooLong(f"a name of {len(name)} bytes is too long: the maximum is {NAME_MAX}")
    if not name:
        raise NotFound("the name is empty")
    if not is_possible_name(name):
        raise Refused(f"{name!r} is not a valid file name")


def check_directory(directory: InodeItem) -> None:
    """Raise NotADirectory if the inode is not a directory, or NotFound if it was removed."""
    if not directory.is_directory:
        raise NotADirectory(f"inode {directory.ino} is not a directory")
    if not directory.nlink:
        raise NotFound(f"directory {directory.ino} was removed")


def check_empty(batch: WriteBatch, directory: InodeItem) -> None:
    """Raise NotEmpty if the directory has entries.

    This looks at the items rather than the size (spec 06 §3.4).  On a corrupt volume the size may be 0 even though
    entries exist, and they would be lost.
    """
    if batch.next(fs_key(directory.ino, FsType.DIRENT), fs_range(directory.ino, FsType.READDIR)[1]) is not None:
        raise NotEmpty(f"directory {directory.ino} has entries")


def check_absent(batch: WriteBatch, directory: InodeItem, name: bytes) -> None:
    """Raise Exists if the directory has an entry `name`, and the errors of `check_name` and `check_directory`."""
    check_name(name)
    check_directory(directory)
    if find_entry(batch, directory.ino, name, to_add=True) is not None:
        raise Exists(f"directory {directory.ino} already contains {name!r}")


def present(batch: WriteBatch, directory: InodeItem, name: bytes) -> DirEntry:
    """Return the entry `name`.  Raises NotFound, and the errors of `check_name` and `check_directory`."""
    check_name(name)
    check_directory(directory)
    entry = find_entry(batch, directory.ino, name)
    if entry is None:
        raise NotFound(f"there is no {name!r} in directory {directory.ino}")
    return entry


def check_sticky(directory: InodeItem, inode: InodeItem, checked_uid: int | None) -> None:
    """Raise NotPermitted if a sticky directory forbids a user to remove the name of an inode.

    checked_uid: user to check, None to skip the check
    """
    if checked_uid is not None and directory.mode & stat.S_ISVTX and checked_uid not in (inode.uid, directory.uid):
        raise NotPermitted(f"inode {inode.ino} in sticky directory {directory.ino} belongs to user {inode.uid}")


def add_entry(batch: WriteBatch, directory: InodeItem, name: bytes, inode: InodeItem) -> None:
    """Add an entry for an inode at the next position of a directory.

    The caller has checked that the name is valid and free.  Raises NoSpace if no position is left.
    """
    pos, hash = directory.next_readdir_pos, dirent_name_hash(name)
    if pos > LAST_POS:
        raise NoSpace(f"directory {directory.ino} has no position left for an entry")
    value = build_entry(inode.ino, hash, pos, type_of_mode(inode.mode), name)
    for key in _keys(directory.ino, inode.ino, hash, pos):
        batch.create(key, value)
    directory.next_readdir_pos = pos + 1
    directory.size += len(name)


def remove_entry(batch: WriteBatch, directory: InodeItem, entry: DirEntry) -> None:
    """Remove an entry from a directory.

    The directory's size is clamped at zero in case it was corrupt, because stat(2) cannot report a negative size.
    """
    for key in _keys(directory.ino, entry.ino, entry.hash, entry.pos):
        batch.delete(key)
    length = len(entry.name)
    directory.size -= min(length, directory.size)


def redirect_entry(batch: WriteBatch, directory: InodeItem, entry: DirEntry, inode: InodeItem) -> None:
    """Point an entry at another inode.  The entry keeps its position, so a listing in progress returns it only once."""
    for key in _keys(directory.ino, entry.ino, entry.hash, entry.pos):
        batch.delete(key)
    value = build_entry(inode.ino, entry.hash, entry.pos, type_of_mode(inode.mode), entry.name)
    for key in _keys(directory.ino, inode.ino, entry.hash, entry.pos):
        batch.create(key, value)


def add_subdirectory(directory: InodeItem) -> None:
    """Increment a directory's link count for a new subdirectory.  Raises LinksExhausted."""
    if directory.nlink == _NLINK_MAX:
        raise LinksExhausted(f"directory {directory.ino} has {directory.nlink} links")
    directory.nlink += 1


def remove_subdirectory(directory: InodeItem) -> None:
    """Decrement a directory's link count, but not below 2: a count of 0 would mark it as removed."""
    directory.nlink = max(directory.nlink, 3) - 1


def set_changed(batch: WriteBatch, inode: InodeItem) -> None:
    """Update an inode's ctime and version, and mark it dirty."""
    inode.changed(batch.now)
    batch.set(inode)


def set_modified(batch: WriteBatch, directory: InodeItem) -> None:
    """Update a directory's mtime, ctime and version after its entries changed, and mark it dirty."""
    directory.modified(batch.now)
    batch.set(directory)


def _keys(dir_ino: int, ino: int, hash: int, pos: int) -> tuple[bytes, bytes, bytes]:
    by_name, by_position = item_key(dir_ino, _DIRENT, hash, pos), item_key(dir_ino, _READDIR, pos, 0)
    return by_name, by_position, item_key(ino, _BACKREF, dir_ino, pos)
