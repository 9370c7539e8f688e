"""Attributes of the root directory while they cannot be read, and the checks that keep them from admitting anybody.

Before Linux looks up `.scoutfs`, it checks the permissions of the root directory, and `df` calls stat(2) on it.  Both
have to work without a leader, so the node then answers with the last known attributes.  But the same reply lets the
caller through to any other name, although another node may have changed the mode since.  So after such a reply the root
is *in doubt*: the node checks the permissions of each request for it again, as soon as it can read the directory
(docs/guarantees.md#visibility).
"""

from __future__ import annotations

import errno
import inspect
import os
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH
from scoutfs.files.acl import Access, may_access, overrides_permissions
from scoutfs.files.errors import DamagedItem
from scoutfs.files.inode import AnyInode
from scoutfs.format.acl import parse_acl
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.host.credentials import known_caller

FIRST_TIMEOUT = LENGTH
"""Seconds for which a request waits for the root directory.  If it takes longer than a lease, some node has failed."""
NEXT_TIMEOUT = 0.2
"""Seconds for which further requests wait, until one of them has read the directory."""
CHECKED_FOR = 10.0
"""Seconds for which the doubt remains if the permissions have changed: admitted callers may still be on their way."""

_CHANGE = Access.WRITE | Access.EXECUTE
_NEEDED = {
    "lookup": Access.EXECUTE,
    "readdir": Access.READ,
    "setattr": Access.WRITE,
    **dict.fromkeys(("create", "tmpfile", "mknod", "mkdir", "symlink", "link", "unlink", "rmdir", "rename"), _CHANGE),
}
"""Permissions that Linux has checked before it sends a request.  `df` opens the root, so OPENDIR is free."""
_NEEDED_FOR_XATTRS = {"getxattr": Access.READ, "setxattr": Access.WRITE, "removexattr": Access.WRITE}
"""The same for extended attributes of users."""

_Permissions = tuple[int, int, int, bytes | None]
"""Mode, owner, group and access control list."""


class RootGuard:
    """Source of the root directory's attributes, and the checks while they are in doubt.  For one event loop.

    root: the directory when the volume was mounted
    read: returns the present directory; may block for as long as the cluster is not usable
    has_leader: returns False if `read` can succeed only from this node's caches
    report: receives the errors of `read`
    acl: True if access control lists are in use
    may_lead_to_mounts: returns True if there may be mounts at or below a name in the root
    take_own_change: returns the inode if this node has changed it since the last call, otherwise None
    """

    def __init__(
        self,
        root: RootDirectory,
        read: Callable[[], Awaitable[RootDirectory]],
        has_leader: Callable[[], bool],
        report: Report,
        *,
        acl: bool,
        may_lead_to_mounts: Callable[[bytes], bool] = lambda name: True,
        take_own_change: Callable[[], AnyInode | None] = lambda: None,
    ) -> None:
        self._last_known, self._read, self._has_leader, self._report = root, read, has_leader, report
        self._acl, self._may_lead_to_mounts, self._take_own_change = acl, may_lead_to_mounts, take_own_change
        self._timeout = FIRST_TIMEOUT
        self._shown: set[_Permissions | None] = set()
        """Permissions that Linux has been given since the last read; None stands for unknown ones."""
        self._changed_at: float | None = None
        """Time of the last read that has found other permissions than were shown."""

    def is_in_doubt(self) -> bool:
        """Return True if Linux may have admitted a caller wrongly.  It must cache no dentry in the root then."""
        if self._changed_at is not None and trio.current_time() - self._changed_at >= CHECKED_FOR:
            self._changed_at = None
        return bool(self._shown) or self._changed_at is not None

    def inherit_doubt(self) -> None:
        """Record that an earlier life of the node has shown attributes."""
        self._shown.add(None)

    async def for_reply(self, *, waits: bool = True) -> tuple[RootDirectory, bool]:
        """Return the directory and True, or the last known one and False.  Await nothing before the reply.

        waits: False if the caller only passes through to `.scoutfs`, and a lock may be waiting for it
        """
        timeout = self._timeout if waits and self._has_leader() else 0.0
        with trio.move_on_after(timeout) as waiting:
            try:
                return await self._confirmed(), True
            except ScoutfsError as error:
                self._report("reading the root directory", error)
        if timeout and waiting.cancelled_caught:
            self._timeout = NEXT_TIMEOUT
        if (changed := self._take_own_change()) is not None:
            # Linux has had it from the reply to the change
            self._last_known = RootDirectory(changed, self._last_known.acl)
        self._shown.add(_permissions(self._last_known))
        return self._last_known, False

    def applies_to(self, request: Request) -> bool:
        """Return True if a request for the root directory, or for a name in it, has to pass `run_checked`."""
        return self.is_in_doubt() and _needed(request) != 0

    async def run_checked(self, request: Request, handler: Callable[[], Any]) -> Any:
        """Return the result of a request's handler, if the present permissions of the root directory admit the caller.

        Raises OSError (EACCES or EINTR), and as `read` and the handler do.
        """
        try:
            root = await self._confirmed()
        except (DamagedBlock, DamagedItem, NodeEnded):
            pass  # no later permissions will come; the handler meets the same error if it concerns the request
        else:
            if self.is_in_doubt() and not self._admits(root, request):
                raise self._refusal(request)
        result = handler()
        return await result if inspect.isawaitable(result) else result

    async def _confirmed(self) -> RootDirectory:
        """Return the present directory, and compare it with what Linux has been shown."""
        root = self._last_known = await self._read()
        self._take_own_change()
        self._timeout = FIRST_TIMEOUT
        if self._shown:
            if self._shown != {_permissions(root)}:
                self._changed_at = trio.current_time()
            self._shown.clear()
        return root

    def _admits(self, root: RootDirectory, request: Request) -> bool:
        caller, needed = known_caller(request), _needed(request)
        if overrides_permissions(caller, needed) or (request.name == "setattr" and caller.owns(root.inode.uid)):
            return True
        acl = parse_acl(root.acl, "root directory") if self._acl and root.acl is not None else None
        return may_access(root.inode, needed, caller.uid, caller.groups, acl, root=-1)

    def _refusal(self, request: Request) -> OSError:
        # After EACCES, most versions of Linux would detach the mounts below the name (spec 05 §10.5).
        spares_mounts = request.name == "lookup" and self._may_lead_to_mounts(request.arguments[1])
        number = errno.EINTR if spares_mounts else errno.EACCES
        return OSError(number, os.strerror(number))


def _needed(request: Request) -> int:
    """Return the `Access` bits that a request needs for the root directory, 0 if there are none."""
    if request.name in _NEEDED_FOR_XATTRS:
        return _NEEDED_FOR_XATTRS[request.name] if request.arguments[1].startswith(b"user.") else 0
    return _NEEDED.get(request.name, 0)


def _permissions(root: RootDirectory) -> _Permissions:
    return root.inode.mode, root.inode.uid, root.inode.gid, root.acl
