"""Who can get at a file's contents, by its own attributes and by the directories above it (spec 08 §6.3).  Pure."""

from __future__ import annotations

import stat
from collections.abc import Mapping
from typing import NamedTuple, Protocol

from scoutfs.archive.rows import CatalogRow, to_bytes

ACCESS_ACL = b"system.posix_acl_access"
CAPABILITIES = b"security.capability"
BARRIERS_MAX = 64
"""Maximum number of different barriers that are tracked along a path.  Users control the depth of their trees."""

_PASSAGE = stat.S_IRGRP | stat.S_IXGRP | stat.S_IROTH | stat.S_IXOTH
"""Permissions with which users other than the owner can list a directory and enter it."""


class Owned(Protocol):
    """Inode or catalog row."""

    @property
    def uid(self) -> int: ...
    @property
    def gid(self) -> int: ...
    @property
    def mode(self) -> int: ...


class InodeAccess(NamedTuple):
    """The attributes that decide who may use an inode, and with which privileges it runs."""

    uid: int
    gid: int
    mode: int
    acl: bytes = b""
    capabilities: bytes = b""

    @classmethod
    def of(cls, inode: Owned, xattrs: Mapping[bytes, bytes]) -> InodeAccess:
        """Return those of an inode."""
        acl = xattrs.get(ACCESS_ACL, b"")
        return cls(inode.uid, inode.gid, stat.S_IMODE(inode.mode), acl, xattrs.get(CAPABILITIES, b""))

    @classmethod
    def of_row(cls, row: CatalogRow) -> InodeAccess:
        """Return those of a catalog row."""
        return cls.of(row, row.attributes())


Barriers = frozenset[InodeAccess]
"""The directories on a path that keep some users out."""

ROOT_ONLY = InodeAccess(0, 0, stat.S_IRWXU)
"""Barrier that stands for a directory about which nothing is known."""


def with_directory(above: Barriers, directory: InodeAccess) -> Barriers:
    """Return the barriers of a path that continues with `directory`.  Beyond `BARRIERS_MAX`, nothing is added."""
    is_open = directory.mode & _PASSAGE == _PASSAGE and not directory.acl
    return above if is_open or len(above) >= BARRIERS_MAX else above | {directory}


def protects(now: Barriers, then: Barriers) -> bool:
    """Return True if the barriers `now` are certain to keep out everybody whom the barriers `then` kept out."""
    if len(then) >= BARRIERS_MAX:  # some may be missing
        then = frozenset([ROOT_ONLY])
    return all(any(_is_as_strict(new, old) for new in now) for old in then - now)


def for_owner_only(row: CatalogRow) -> CatalogRow:
    """Return a file's row without permissions for anybody but its owner, and without privileges."""
    xattrs = {name: value for name, value in row.xattrs.items() if to_bytes(name) not in (ACCESS_ACL, CAPABILITIES)}
    return row._replace(mode=stat.S_IFREG | row.mode & stat.S_IRWXU, xattrs=xattrs)


def _is_as_strict(new: InodeAccess, old: InodeAccess) -> bool:
    if new.uid not in (0, old.uid):
        return False
    passage = new.mode & _PASSAGE  # with an ACL, the group's bits are the mask of all its entries
    return not passage or ((new.gid, new.acl) == (old.gid, old.acl) and not passage & ~old.mode)
