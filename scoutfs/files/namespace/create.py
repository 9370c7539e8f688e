# cython: annotation_typing=False, auto_pickle=False
"""Creation of inodes, with or without a name (spec 06 §2.3, §3.4)."""

from __future__ import annotations

import os
import stat
from stat import S_IFLNK, S_ISBLK, S_ISCHR, S_ISGID

from scoutfs.files.acl import inherit, read_acl
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.errors import NameTooLong, NotFound, Refused
from scoutfs.files.inode_item import InodeItem, new_inode_item
from scoutfs.files.items import fs_key
from scoutfs.files.namespace.entries import add_entry, add_subdirectory, check_absent, check_directory, set_modified
from scoutfs.files.quota import charge, charge_metadata, check_quota
from scoutfs.files.quota_ledger import INODE_BYTES, Attributes, Usage
from scoutfs.files.xattr.writing import add_xattr
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME, build_acl
from scoutfs.format.block import FormatError
from scoutfs.format.inode import FIRST_READDIR_POS
from scoutfs.format.keys import FsType
from scoutfs.format.parts import SYMLINK_MAX_SIZE, split_target
from scoutfs.format.quota import QuotaOp

_FORMAT = 0o170000
"""Mask for the file type bits of a mode (S_IFMT)."""
_TYPES = (stat.S_IFREG, stat.S_IFDIR, S_IFLNK, stat.S_IFIFO, stat.S_IFCHR, stat.S_IFBLK, stat.S_IFSOCK)


def create(
    batch: WriteBatch,
    dir_ino: int,
    name: bytes,
    ino: int,
    mode: int,
    caller: Caller,
    umask: int = 0,
    device: int = 0,
    acl: bool = True,
    target: bytes | None = None,
) -> InodeItem:
    """Create an inode of any type except a symbolic link, and its directory entry; return the inode.

    ino: number for the new inode, which must never have been used
    mode: file type and permissions
    device: `st_rdev` of a device node
    acl: False to ignore the default access control list of the directory

    Raises Exists, NotFound, NotADirectory, NameTooLong, QuotaExceeded, NoSpace, Refused, LinksExhausted, and the errors
    of `WriteBatch`.
    """
    if target is None and mode & _FORMAT == S_IFLNK:
        raise Refused("a symbolic link needs a target")
    batch.will_open(ino)
    directory = batch.open(dir_ino)
    check_absent(batch, directory, name)
    inode = _add_inode(batch, directory, ino, mode, caller, umask, acl)
    if device and (S_ISCHR(mode) or S_ISBLK(mode)):
        inode.rdev = os.major(device) << 20 | os.minor(device)
    if target is not None:
        inode.size = len(target) + 1
        charge_metadata(batch, inode, inode.size)
        write_target(batch, ino, target)
    add_entry(batch, directory, name, inode)
    if inode.is_directory:
        inode.nlink = 2
        add_subdirectory(directory)
    set_modified(batch, directory)
    return inode


def symlink(batch: WriteBatch, dir_ino: int, name: bytes, ino: int, target: bytes, caller: Caller) -> InodeItem:
    """Create a symbolic link and return its inode.  Raises the errors of `create`; NameTooLong covers the target."""
    if len(target) >= SYMLINK_MAX_SIZE:
        raise NameTooLong(f"a target of {len(target)} bytes is too long: the maximum is {SYMLINK_MAX_SIZE - 1}")
    if not target:
        raise NotFound("the target is empty")
    return create(batch, dir_ino, name, ino, S_IFLNK | 0o777, caller, target=target)


def create_unlinked(
    batch: WriteBatch, dir_ino: int, ino: int, mode: int, caller: Caller, umask: int = 0, acl: bool = True
) -> InodeItem:
    """Create a regular file without a name, as O_TMPFILE does; return the inode.

    The inode is an orphan until it is linked.  Arguments and errors are those of `create`.
    """
    batch.will_open(ino)
    directory = batch.open(dir_ino)
    check_directory(directory)
    inode = _add_inode(batch, directory, ino, stat.S_IFREG | stat.S_IMODE(mode), caller, umask, acl)
    inode.nlink = 0
    batch.set_orphan(ino, orphan=True)
    batch.set(directory)
    return inode


def write_target(batch: WriteBatch, ino: int, target: bytes) -> None:
    """Store the target of a symbolic link.  Raises Refused for an invalid target."""
    try:
        parts = split_target(target)
    except FormatError as error:
        raise Refused(str(error)) from error
    for number, part in enumerate(parts):
        batch.create(fs_key(ino, FsType.SYMLINK, number), part)


def _add_inode(
    batch: WriteBatch, directory: InodeItem, ino: int, mode: int, caller: Caller, umask: int, acl: bool
) -> InodeItem:
    """Add a new inode with one link, inheriting its project, set-gid group and ACLs from the directory."""
    if mode & _FORMAT not in _TYPES:
        raise Refused(f"mode {mode:#o} has no file type")
    inode = new_inode_item(ino, batch.now)
    inode.uid, inode.gid, inode.proj = caller.uid, caller.gid, directory.proj
    inode.nlink, inode.version, inode.next_readdir_pos = 1, 1, FIRST_READDIR_POS
    if directory.mode & S_ISGID:
        inode.gid = directory.gid
        if stat.S_ISDIR(mode):
            mode |= S_ISGID
        elif mode & S_ISGID and mode & stat.S_IXGRP and not caller.may_set_group_id(inode.gid):
            mode &= ~S_ISGID
    if not batch.quotas.no_rules:
        check_quota(batch, QuotaOp.INODE, Attributes(inode.proj, inode.uid, inode.gid))
        charge(batch, inode, Usage(inodes=1))
        charge_metadata(batch, inode, INODE_BYTES)
    default = read_acl(batch, directory.ino, DEFAULT_NAME) if acl and directory.next_xattr_id else None
    batch.need_space()
    if default is None:
        inode.mode = mode if mode & _FORMAT == S_IFLNK else mode & ~umask
    else:
        inherited = inherit(mode, umask, default)
        inode.mode = inherited.mode
        for name, entries in ((DEFAULT_NAME, inherited.default), (ACCESS_NAME, inherited.access)):
            if entries is not None:
                add_xattr(batch, inode, name, build_acl(entries))
    batch.add_inode(inode)
    return inode
