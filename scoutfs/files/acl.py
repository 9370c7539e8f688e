"""POSIX access control lists: permission checks, inheritance, changes (spec 06 §4.7)."""

import stat
from collections.abc import Container, Sequence
from enum import IntFlag
from functools import lru_cache
from typing import NamedTuple

from scoutfs.files import versions
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.errors import DamagedItem, Exists, NoAttribute, NotPermitted, Refused, Unsupported
from scoutfs.files.inode import AnyInode
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import Items
from scoutfs.files.namespace.entries import set_changed
from scoutfs.files.xattr.reading import find_xattr, locate_xattr
from scoutfs.files.xattr.writing import add_xattr, delete_xattr, remove_xattr, replace_xattr, set_xattr
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME, NO_ID, AclEntry, AclTag, build_acl, parse_acl
from scoutfs.format.block import BlockError


class Access(IntFlag):
    """Permissions to check, with the same values as the rwx bits of a mode."""

    EXECUTE = 1
    WRITE = 2
    READ = 4


def may_access(
    inode: AnyInode, want: int, uid: int, groups: Container[int], acl: Sequence[AclEntry] | None = None, root: int = 0
) -> bool:
    """Return True if a user has all permissions in `want`.

    The user `root` may read and write every file, and execute directories and files with any execute bit.

    groups: the user's groups, including the effective group
    acl: the inode's ACL, or None if it has none
    """
    if uid == root:
        return not want & Access.EXECUTE or inode.is_directory or bool(stat.S_IMODE(inode.mode) & 0o111)
    if acl is None:
        return want & ~_mode_permissions(inode, uid, groups) == 0
    return _acl_allows(acl, inode, want, uid, groups)


def permits(items: Items, inode: InodeItem, want: int, caller: Caller, uses_acl: bool = True) -> bool:
    """Return True if the inode's mode, its ACL or a capability grants `want`.  Raises the errors of `read_acl`."""
    if overrides_permissions(caller, want):
        return True
    acl = read_acl(items, inode.ino, ACCESS_NAME) if uses_acl and inode.next_xattr_id else None
    return may_access(inode, want, caller.uid, caller.groups, acl, root=-1)


def overrides_permissions(caller: Caller, want: int) -> bool:
    """Return True if a capability of the caller grants `want`, regardless of mode and ACL."""
    sufficient = Capability.DAC_OVERRIDE | (0 if want & Access.WRITE else Capability.DAC_READ_SEARCH)
    return bool(caller.capabilities & sufficient)


def _mode_permissions(inode: AnyInode, uid: int, groups: Container[int]) -> int:
    if uid == inode.uid:
        return inode.mode >> 6 & 7
    return (inode.mode >> 3 if inode.gid in groups else inode.mode) & 7


def _acl_allows(acl: Sequence[AclEntry], inode: AnyInode, want: int, uid: int, groups: Container[int]) -> bool:
    """Return True if the ACL grants `want`.

    The first matching class (owner, named user, group, other) decides.  If several group entries match, a single one
    must grant all of `want`.
    """
    mask = next((entry.perm for entry in acl if entry.tag == AclTag.MASK), 7)
    for entry in acl:
        if entry.tag == AclTag.USER_OBJ and uid == inode.uid:
            return want & ~entry.perm == 0
        if entry.tag == AclTag.USER and uid == entry.id:
            return want & ~(entry.perm & mask) == 0
    matching = [
        entry.perm & mask
        for entry in acl
        if (entry.tag == AclTag.GROUP_OBJ and inode.gid in groups) or (entry.tag == AclTag.GROUP and entry.id in groups)
    ]
    if matching:
        return any(want & ~perm == 0 for perm in matching)
    return any(want & ~entry.perm == 0 for entry in acl if entry.tag == AclTag.OTHER)


BASE_ENTRIES = 3
"""Number of entries in a minimal ACL, which is equivalent to a plain mode."""

Acl = tuple[AclEntry, ...]


class Inherited(NamedTuple):
    """Mode and ACLs of a new inode.  An ACL is None if it does not need to be stored."""

    mode: int
    access: Acl | None
    default: Acl | None


def inherit(mode: int, umask: int, parent_default: Acl | None) -> Inherited:
    """Return the mode and ACLs for an inode created with `mode`, given the default ACL of its parent directory.

    If there is a default ACL, `umask` is ignored.  Symbolic links are affected by neither.
    """
    if stat.S_ISLNK(mode):
        return Inherited(mode, None, None)
    if parent_default is None:
        return Inherited(mode & ~umask, None, None)
    bits = permissions(parent_default) & mode
    access = with_permissions(parent_default, bits)
    default = parent_default if stat.S_ISDIR(mode) else None
    return Inherited(mode & ~0o777 | bits, access if len(access) > BASE_ENTRIES else None, default)


def permissions(acl: Sequence[AclEntry]) -> int:
    """Return the permission bits of the mode that corresponds to an ACL."""
    perms = {entry.tag: entry.perm for entry in acl}
    group = perms.get(AclTag.MASK, perms[AclTag.GROUP_OBJ])
    return perms[AclTag.USER_OBJ] << 6 | group << 3 | perms[AclTag.OTHER]


def with_permissions(acl: Sequence[AclEntry], mode: int) -> Acl:
    """Return the ACL updated to match the permission bits of `mode`, as chmod(2) does."""
    group = AclTag.MASK if any(entry.tag == AclTag.MASK for entry in acl) else AclTag.GROUP_OBJ
    shifts = {AclTag.USER_OBJ: 6, group: 3, AclTag.OTHER: 0}
    return tuple(entry._replace(perm=mode >> shifts[entry.tag] & 7) if entry.tag in shifts else entry for entry in acl)


ACL_NAMES = (ACCESS_NAME, DEFAULT_NAME)

_EMPTY_SIZE = 4
"""Size in bytes of an ACL without entries, which consists of just the version field."""


def set_attribute(
    batch: WriteBatch,
    ino: int,
    name: bytes,
    value: bytes,
    caller: Caller,
    *,
    create: bool = False,
    replace: bool = False,
) -> None:
    """Set any extended attribute, including access control lists.  Raises the errors of `set_xattr` and `set_acl`."""
    if name not in ACL_NAMES:
        set_xattr(batch, ino, name, value, caller, create=create, replace=replace)
        return
    if create or replace:
        batch.open(ino)
        found = find_xattr(batch, ino, name)
        if found is None and replace:
            raise NoAttribute(f"inode {ino} has no attribute {name!r}")
        if found is not None and create:
            raise Exists(f"inode {ino} has the attribute {name!r}")
    set_acl(batch, ino, name, value, caller)


def remove_attribute(batch: WriteBatch, ino: int, name: bytes, caller: Caller) -> None:
    """Remove any extended attribute.  Removing a missing ACL succeeds.  Raises the errors of `remove_xattr`."""
    if name in ACL_NAMES:
        set_acl(batch, ino, name, None, caller)
    else:
        remove_xattr(batch, ino, name, caller)


def set_acl(batch: WriteBatch, ino: int, name: bytes, value: bytes | None, caller: Caller) -> None:
    """Set an inode's access or default ACL from an xattr value, or remove the ACL if `value` is None.

    Setting the access ACL also sets the mode; a minimal ACL is not stored.  Raises Unsupported for a symbolic link,
    NotPermitted, Refused for an invalid ACL, QuotaExceeded, NoSpace, and the errors of `WriteBatch`.
    """
    inode = batch.open(ino)
    if inode.is_symlink:
        raise Unsupported(f"inode {ino} is a symbolic link: it has no access control lists")
    if not caller.owns(inode.uid):
        raise NotPermitted(f"inode {ino} belongs to user {inode.uid}")
    acl = None if value is None or len(value) == _EMPTY_SIZE else _parsed(value)
    if name == DEFAULT_NAME and not inode.is_directory:
        if acl is None:
            return
        raise Refused(f"inode {ino} is not a directory: it has no default access control list")
    batch.need_space()
    if name == ACCESS_NAME and acl is not None:
        mode = inode.mode & ~0o777 | permissions(acl)
        if mode & stat.S_ISGID and not caller.may_set_group_id(inode.gid):
            mode &= ~stat.S_ISGID
        versions.set_mode(inode, mode)
        acl = acl if len(acl) > BASE_ENTRIES else None
    if acl is not None or inode.next_xattr_id:
        _store(batch, inode, name, acl)
    set_changed(batch, inode)


def change_mode(batch: WriteBatch, inode: InodeItem, mode: int) -> None:
    """Set an inode's permission bits, and update its access ACL to match.  Raises the errors of `WriteBatch`."""
    acl = read_acl(batch, inode.ino, ACCESS_NAME) if inode.next_xattr_id else None
    if acl is not None:
        _store(batch, inode, ACCESS_NAME, with_permissions(acl, mode))
    versions.set_mode(inode, stat.S_IFMT(inode.mode) | stat.S_IMODE(mode))


def read_acl(items: Items, ino: int, name: bytes) -> Acl | None:
    """Return an inode's ACL `name`, or None if it has none.  Raises DamagedItem, and errors from reading items."""
    value = find_xattr(items, ino, name)
    try:
        return None if value is None else parse_acl(value, f"inode {ino}")
    except BlockError as error:
        raise DamagedItem(f"{items.blocks.device.path}: {error}") from error


@lru_cache(maxsize=8)  # `cp -a` sets one of a few ACLs on every file
def _parsed(value: bytes) -> Acl:
    try:
        acl = parse_acl(value, "attribute")
    except BlockError as error:
        raise Refused(str(error)) from error
    named = (AclTag.USER, AclTag.GROUP)
    return tuple(entry if entry.tag in named else entry._replace(id=NO_ID) for entry in acl)


def _store(batch: WriteBatch, inode: InodeItem, name: bytes, acl: Acl | None) -> None:
    found = locate_xattr(batch, inode.ino, name)
    if acl is None:
        if found is not None:
            delete_xattr(batch, inode, name, found)
    elif found is None:
        add_xattr(batch, inode, name, build_acl(acl))
    else:
        replace_xattr(batch, inode, name, build_acl(acl), found)
