# cython: annotation_typing=False, auto_pickle=False
"""Changes to the mode, owner and times of inodes (spec 06 §2.6)."""

from __future__ import annotations

import stat
from typing import NamedTuple

from scoutfs.files import versions
from scoutfs.files.acl import change_mode
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.errors import NotPermitted, Unsupported
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import Items
from scoutfs.files.namespace.entries import set_changed
from scoutfs.files.quota import transfer
from scoutfs.files.quota_ledger import Attributes
from scoutfs.files.xattr.reading import locate_xattr
from scoutfs.files.xattr.writing import CAPABILITIES, remove_file_capabilities


class NewAttributes(NamedTuple):
    """New values for `set_attributes`; None keeps the old value.  Times are in nanoseconds; ctime always changes.

    is_touch: the caller has asked for the current time as both times, which needs only the permission to write
    """

    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    atime: int | None = None
    mtime: int | None = None
    is_touch: bool = False


NO_ATTRIBUTES = NewAttributes()
_SPECIAL_BITS = stat.S_ISUID | stat.S_ISGID | stat.S_ISVTX


def set_attributes(
    batch: WriteBatch, ino: int, new: NewAttributes, caller: Caller, checked_uid: int | None = None
) -> InodeItem:
    """Change mode, owner, group and times; return the inode.

    Unless a mode is given too, changing the owner or group of a non-directory clears S_ISUID and S_ISGID.  So does
    chown(2) with both IDs set to -1.  Permission to change the times must already have been checked.

    checked_uid: user whose permissions were checked before the cluster lock was granted.  The inode must still belong
        to this user, who must be in its new group.  Quotas treat the user as unprivileged.

    Raises NotPermitted (also for a retained inode), Unsupported for the mode of a symbolic link, QuotaExceeded if an
    unprivileged caller's chgrp would exceed the new group's quota, and the errors of `WriteBatch`.
    """
    inode = batch.open(ino)
    _check_owner(inode, new, caller)
    mode = new.mode
    changes_owner = new.uid is not None or new.gid is not None or new == NO_ATTRIBUTES
    if mode is None and changes_owner and not inode.is_directory:
        mode = without_privileges(inode, caller)
    if checked_uid is not None:
        # Any user may call chown(2) without an owner and a group, if that changes nothing.
        if checked_uid != inode.uid and (new != NO_ATTRIBUTES or mode not in (None, inode.mode)):
            raise NotPermitted(f"inode {ino} belongs to user {inode.uid}")
        if new.gid not in (None, inode.gid) and new.gid not in caller.groups:
            raise NotPermitted(f"user {checked_uid} is not in group {new.gid}")
    if inode.retention:
        raise NotPermitted(f"inode {ino} is retained")
    gid = inode.gid if new.gid is None else new.gid
    if mode is not None and (new.mode is not None or mode != inode.mode):
        if inode.is_symlink:
            raise Unsupported(f"inode {ino} is a symbolic link: its mode cannot change")
        if mode & stat.S_ISGID and not caller.may_set_group_id(gid):
            mode &= ~stat.S_ISGID
        change_mode(batch, inode, mode)
    uid = inode.uid if new.uid is None else new.uid
    if (uid, gid) != (inode.uid, inode.gid):
        is_checked = checked_uid is not None or Capability.CHOWN not in caller.capabilities
        transfer(batch, inode, Attributes(inode.proj, uid, gid), is_checked=is_checked)
        inode.uid, inode.gid = uid, gid
    if new.atime is not None:
        inode.atime = new.atime
    if new.mtime is not None:
        inode.mtime = new.mtime
    set_changed(batch, inode)
    return inode


def set_attributes_and_compare(
    batch: WriteBatch, ino: int, new: NewAttributes, caller: Caller, checked_uid: int | None = None
) -> tuple[InodeItem, bool]:
    """Run `set_attributes`.  Also return True if the owner, the group, a set-id bit or the sticky bit has changed."""
    inode = batch.open(ino)
    before = inode.uid, inode.gid, inode.mode & _SPECIAL_BITS
    inode = set_attributes(batch, ino, new, caller, checked_uid)
    return inode, before != (inode.uid, inode.gid, inode.mode & _SPECIAL_BITS)


def without_privileges(inode: InodeItem, caller: Caller) -> int:
    """Return the mode of an inode without S_ISUID and S_ISGID.

    S_ISGID is kept if the file is not group-executable and the caller is allowed to set that bit.
    """
    mode = inode.mode & ~stat.S_ISUID
    if mode & stat.S_ISGID and (mode & stat.S_IXGRP or not caller.may_set_group_id(inode.gid)):
        mode &= ~stat.S_ISGID
    return mode


def has_privileges(items: Items, ino: int, fmt_vers: int) -> bool:
    """Return True for a regular file with set-id bits or capabilities.  Raises errors from reading items."""
    inode = read_inode_item(items, ino, fmt_vers)
    if inode is None or not inode.is_regular:
        return False
    has_capabilities = inode.next_xattr_id != 0 and locate_xattr(items, ino, CAPABILITIES) is not None
    return has_capabilities or inode.mode & (stat.S_ISUID | stat.S_ISGID) != 0


def written_by(batch: WriteBatch, inode: InodeItem, caller: Caller) -> None:
    """Strip a file's privileges for a write: its capabilities, and its set-id bits unless the caller has CAP_FSETID."""
    if inode.next_xattr_id:
        remove_file_capabilities(batch, inode)
    clear_set_id_bits(inode, caller)


def clear_set_id_bits(inode: InodeItem, caller: Caller) -> None:
    """Clear the set-id bits of a file that is being modified, unless the caller has CAP_FSETID."""
    if inode.mode & (stat.S_ISUID | stat.S_ISGID) and Capability.FSETID not in caller.capabilities:
        versions.set_mode(inode, without_privileges(inode, caller))


def prepare_write(batch: WriteBatch, ino: int, caller: Caller) -> InodeItem:
    """Strip the set-id bits and capabilities of a file that is about to be written, and return its inode.

    Raises NotPermitted for a retained inode, and the errors of `WriteBatch`.
    """
    inode = batch.open(ino)
    if inode.retention:
        raise NotPermitted(f"inode {ino} is retained")
    written_by(batch, inode, caller)
    set_changed(batch, inode)
    return inode


def _check_owner(inode: InodeItem, new: NewAttributes, caller: Caller) -> None:
    if new.mode is not None and not caller.owns(inode.uid):
        raise NotPermitted(f"inode {inode.ino} belongs to user {inode.uid}")
    if (new.uid is None and new.gid is None) or Capability.CHOWN in caller.capabilities:
        return
    owner = caller.uid == inode.uid
    if new.uid is not None and not (owner and new.uid == inode.uid):
        raise NotPermitted(f"user {caller.uid} may not change the owner of inode {inode.ino}")
    if new.gid is not None and not (owner and (new.gid in caller.groups or new.gid == inode.gid)):
        raise NotPermitted(f"user {caller.uid} may not change the group of inode {inode.ino} to {new.gid}")
