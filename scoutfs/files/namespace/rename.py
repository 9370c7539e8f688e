# cython: annotation_typing=False, auto_pickle=False
"""Rename, within a directory and between directories (spec 06 §3.6)."""

from __future__ import annotations

from collections.abc import Generator
from enum import IntFlag
from itertools import cycle
from stat import S_IFCHR
from typing import NamedTuple

from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.errors import (
    Exists,
    IsADirectory,
    NotADirectory,
    NotFound,
    NotPermitted,
    Refused,
    TooManyLinks,
)
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.directory import find_entry
from scoutfs.files.namespace.entries import (
    add_entry,
    add_subdirectory,
    check_directory,
    check_empty,
    check_name,
    check_sticky,
    present,
    redirect_entry,
    remove_entry,
    remove_subdirectory,
    set_changed,
    set_modified,
)
from scoutfs.files.namespace.linking import drop_link
from scoutfs.files.quota import check_project
from scoutfs.files.store import RENAME_LOCK
from scoutfs.format.superblock import ROOT_INO

ANCESTOR_TRIES = 10
"""Maximum number of attempts to walk up to the root, in case ancestors are removed concurrently."""


class RenameFlag(IntFlag):
    """Flags of renameat2(2)."""

    NOREPLACE = 1
    EXCHANGE = 2
    WHITEOUT = 4


# Plain integers, because operations on an IntFlag are slow.
_NOREPLACE, _EXCHANGE, _WHITEOUT = int(RenameFlag.NOREPLACE), int(RenameFlag.EXCHANGE), int(RenameFlag.WHITEOUT)
_VALID_FLAGS = frozenset({0, _NOREPLACE, _EXCHANGE, _WHITEOUT, _NOREPLACE | _WHITEOUT})


class Names(NamedTuple):
    """Arguments of a rename: entry `old_name` of `old_dir` becomes entry `new_name` of `new_dir`."""

    old_dir: int
    old_name: bytes
    new_dir: int
    new_name: bytes


class Kinship(NamedTuple):
    """Ancestor relation between the source and destination directories of a rename.

    below_old: child of the source directory that is or contains the destination directory; None if there is none
    below_new: child of the destination directory that is or contains the source directory; None if there is none
    """

    below_old: int | None
    below_new: int | None


class KinshipNeeded(Refused):
    """Signal that a rename between directories moves or replaces a directory, and must be retried with a `Kinship`."""


class Whiteout(NamedTuple):
    """Arguments to `create` for a whiteout: the 0:0 character device that overlayfs leaves under the old name."""

    ino: int
    caller: Caller
    acl: bool = True


def rename(
    batch: WriteBatch,
    names: Names,
    flags: int = 0,
    kinship: Kinship | None = None,
    checked_uid: int | None = None,
    whiteout: Whiteout | None = None,
) -> InodeItem | None:
    """Rename a directory entry.  Return the inode that previously had the new name, or None.

    flags: `RenameFlag` bits
    kinship: result of `find_kinship`, under the rename lock, which must still be held; see `KinshipNeeded`
    checked_uid: as for `unlink`
    whiteout: required with the WHITEOUT flag, and forbidden without it

    If both names are links to the same inode, nothing changes.  Raises Refused for invalid flags, for moving a
    directory below itself and for replacing an ancestor; NotFound, NotADirectory, IsADirectory, NotEmpty, Exists,
    NameTooLong, NotPermitted, NoSpace, LinksExhausted, QuotaExceeded for the whiteout, and the errors of `WriteBatch`.
    """
    if flags not in _VALID_FLAGS or (flags & _WHITEOUT != 0) != (whiteout is not None):
        raise Refused(f"flags {flags:#x} are not valid for a rename")
    if whiteout is not None:
        batch.will_open(whiteout.ino)
    batch.will_open(names.new_dir)
    old_dir, new_dir = batch.open(names.old_dir), batch.open(names.new_dir)
    old_entry = present(batch, old_dir, names.old_name)
    check_name(names.new_name)
    check_directory(new_dir)
    new_entry = find_entry(batch, new_dir.ino, names.new_name, to_add=flags != _EXCHANGE)
    if new_entry is None and flags == _EXCHANGE:
        raise NotFound(f"there is no {names.new_name!r} in directory {new_dir.ino}")
    batch.will_open(old_entry.ino)
    target = None if new_entry is None else batch.open(new_entry.ino)
    moved = batch.open(old_entry.ino)
    check_sticky(old_dir, moved, checked_uid)
    if target is not None:
        # overlayfs replaces its whiteouts on behalf of any user, using capabilities that this user does not have.
        is_whiteout = target.mode == S_IFCHR and not target.rdev
        check_sticky(new_dir, target, None if is_whiteout else checked_uid)
        if flags & _NOREPLACE:
            raise Exists(f"directory {new_dir.ino} already contains {names.new_name!r}")
    if old_dir is not new_dir and (moved.is_directory or (target is not None and target.is_directory)):
        if kinship is None:
            raise KinshipNeeded("moving a directory requires the kinship of its old and new parents")
        batch.need(RENAME_LOCK)
        if moved.ino in kinship or (target is not None and target.ino in kinship):
            raise Refused("a directory cannot be moved below itself or replace its parent")
    if target is moved:
        return target
    if target is not None and flags != _EXCHANGE:
        _check_target(batch, moved, target)
    for inode in (moved, target):
        if inode is not None and inode.retention:
            raise NotPermitted(f"inode {inode.ino} is retained")
    check_project(batch, new_dir, moved, is_inside=old_dir is new_dir)
    if target is not None and flags == _EXCHANGE:
        check_project(batch, old_dir, target, is_inside=old_dir is new_dir)
    batch.need_space()
    if new_entry is not None and target is not None and flags == _EXCHANGE:
        redirect_entry(batch, old_dir, old_entry, target)
        redirect_entry(batch, new_dir, new_entry, moved)
        _record_move(batch, target, new_dir, old_dir)
    else:
        if new_entry is not None and target is not None:
            drop_link(batch, new_dir, new_entry, target)
        add_entry(batch, new_dir, names.new_name, moved)
        remove_entry(batch, old_dir, old_entry)
    _record_move(batch, moved, old_dir, new_dir)
    if whiteout is not None:
        create(batch, old_dir.ino, names.old_name, whiteout.ino, S_IFCHR, whiteout.caller, acl=whiteout.acl)
    if old_dir is not new_dir:
        set_modified(batch, old_dir)
    set_modified(batch, new_dir)
    return target


def find_kinship(old_dir: int, new_dir: int) -> Generator[int, int | None, Kinship]:
    """Determine whether one directory is an ancestor of the other, holding only one inode lock at a time.

    The generator yields a directory's inode number, and expects to be sent its parent, or None if it has none.  Raises
    NotFound if either directory was removed, and TooManyLinks if the parents do not lead to the root.

    The directories must differ.  Both paths are followed alternately until they meet, so the cost depends on the
    distance between the directories, not on their depth.
    """
    for _ in range(ANCESTOR_TRIES):
        heads = {new_dir: new_dir, old_dir: old_dir}
        reached_from = dict(heads)
        for start, other in cycle(((new_dir, old_dir), (old_dir, new_dir))):
            at = heads[start]
            if at == ROOT_INO:
                continue
            parent = yield at
            if parent == other:
                return Kinship(at, None) if other == old_dir else Kinship(None, at)
            if parent is None and at == start:
                raise NotFound(f"directory {start} was removed")
            if parent is None or reached_from.get(parent) == start:
                break
            if parent in reached_from:
                return Kinship(None, None)
            reached_from[parent] = start
            heads[start] = parent
    raise TooManyLinks(f"the parents of directory {start} do not lead to the root")


def _record_move(batch: WriteBatch, inode: InodeItem, source: InodeItem, destination: InodeItem) -> None:
    """Update the ctime of a renamed inode and, if it is a directory, the link counts of its old and new parents."""
    if source is not destination and inode.is_directory:
        remove_subdirectory(source)
        add_subdirectory(destination)
    set_changed(batch, inode)


def _check_target(batch: WriteBatch, moved: InodeItem, target: InodeItem) -> None:
    if moved.is_directory and not target.is_directory:
        raise NotADirectory(f"inode {target.ino} is not a directory")
    if target.is_directory and not moved.is_directory:
        raise IsADirectory(f"inode {target.ino} is a directory")
    if target.is_directory:
        check_empty(batch, target)
