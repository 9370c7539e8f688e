"""Access to a file's contents, as its own attributes and the directories above it allow (spec 08 §6.3).  Pure."""

import stat
from collections.abc import Mapping
from functools import lru_cache, reduce
from operator import and_, or_
from typing import NamedTuple, Protocol

from scoutfs.api import AclTag, BlockError, parse_acl
from scoutfs.archive.catalog.rows import CatalogRow, to_bytes

ACCESS_ACL = b"system.posix_acl_access"
CAPABILITIES = b"security.capability"
BARRIERS_MAX = 64
"""Maximum number of different barriers that are tracked along a path.  Users control the depth of their trees."""

_PASSAGE = stat.S_IROTH | stat.S_IXOTH
"""Permissions with which a user can list a directory and enter it."""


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
    is_open = _admits_no_more(InodeAccess(0, directory.gid, 0o777), directory, _PASSAGE)
    return above if is_open or len(above) >= BARRIERS_MAX else above | {directory}


def protects(now: Barriers, then: Barriers) -> bool:
    """Return True if the barriers `now` are certain to keep out everybody whom the barriers `then` kept out."""
    if len(then) >= BARRIERS_MAX:  # some may be missing
        then = frozenset([ROOT_ONLY])
    return all(any(_admits_no_more(new, old, _PASSAGE) for new in now) for old in then - now)


def is_as_strict(new: CatalogRow, old: CatalogRow) -> bool:
    """Return True if a file's row `new` grants no permission and no privilege that `old` does not."""
    now, then = InodeAccess.of_row(new), InodeAccess.of_row(old)
    set_id = now.mode & (stat.S_ISUID | stat.S_ISGID)
    if set_id and (set_id & ~then.mode or (now.uid, now.gid) != (then.uid, then.gid)):
        return False
    return now == then or (now.capabilities in (b"", then.capabilities) and _admits_no_more(now, then, 7))


def for_owner_only(row: CatalogRow) -> CatalogRow:
    """Return a file's row without permissions for anybody but its owner, and without privileges."""
    xattrs = {name: value for name, value in row.xattrs.items() if to_bytes(name) not in (ACCESS_ACL, CAPABILITIES)}
    return row._replace(mode=stat.S_IFREG | row.mode & stat.S_IRWXU, xattrs=xattrs)


@lru_cache(maxsize=256)
def _admits_no_more(new: InodeAccess, old: InodeAccess, permissions: int) -> bool:
    """Return True if `new` gives nobody any of `permissions` (rwx bits) that `old` denies, whatever their groups."""
    if new.uid not in (0, old.uid):
        return False
    try:
        users, groups, other = _grants(new)
        old_users, old_groups, old_other = _grants(old)
    except BlockError:
        return False
    # A user without an entry may be in any of the groups, or in none.
    most = reduce(or_, groups.values(), other)
    least = reduce(and_, old_groups.values(), old_other)
    pairs = [(other, old_other)]
    pairs += [(groups.get(gid, other), old_groups.get(gid, least)) for gid in {*groups, *old_groups}]
    pairs += [(users.get(uid, most), old_users.get(uid, least)) for uid in {*users, *old_users} - {0, old.uid}]
    return not any(now & ~then & permissions for now, then in pairs)


def _grants(inode: InodeAccess) -> tuple[dict[int, int], dict[int, int], int]:
    """Return the effective permissions of named users, of groups and of others.  Raises BlockError for a bad ACL."""
    mask = inode.mode >> 3 & 7
    users: dict[int, int] = {}
    groups: dict[int, int] = {}
    # Linux ignores an ACL whose mask is empty.
    for tag, permissions, id in parse_acl(inode.acl, "catalog") if inode.acl and mask else ():
        if tag == AclTag.USER:
            users.setdefault(id, permissions & mask)
        elif tag in (AclTag.GROUP, AclTag.GROUP_OBJ):
            gid = id if tag == AclTag.GROUP else inode.gid
            groups[gid] = groups.get(gid, 0) | permissions & mask
    return users, groups or {inode.gid: mask}, inode.mode & 7
