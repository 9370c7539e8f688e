"""Stale attributes for the root directory while it cannot be read, and the checks that keep them from granting access.

Before Linux looks up `.scoutfs`, it checks the permissions of the root directory, and `df` calls stat(2) on it.  Both
have to work without a leader, so the node then answers with the last known attributes.  But the same reply also lets
the caller through to any other name, although another node may have changed the mode in the meantime.  So after such a
reply the root is *in doubt*: the node itself checks the permissions of each request for the root, as soon as it can
read the directory (docs/guarantees.md#visibility).
"""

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
from scoutfs.mount.callers.credentials import known_caller
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.storage.device import DeviceError

FIRST_TIMEOUT = LENGTH
"""Seconds for which a request waits for the root directory.  If it takes longer than a lease, some node has failed."""
NEXT_TIMEOUT = 0.2
"""Seconds for which requests wait after one has timed out, until a read of the directory succeeds again."""
CHECKED_FOR = 10.0
"""Seconds for which the node keeps checking requests itself after it finds that the root's permissions changed.

Requests that Linux allowed under the old permissions may still arrive during that time.
"""

_CHANGE = Access.WRITE | Access.EXECUTE
_NEEDED = {
    "lookup": Access.EXECUTE,
    "readdir": Access.READ,
    "setattr": Access.WRITE,
    **dict.fromkeys(("create", "tmpfile", "mknod", "mkdir", "symlink", "link", "unlink", "rmdir", "rename"), _CHANGE),
}
"""Permissions that Linux checks before it sends each request.  OPENDIR is exempt, because `df` opens the root."""
_NEEDED_FOR_XATTRS = {"getxattr": Access.READ, "setxattr": Access.WRITE, "removexattr": Access.WRITE}
"""Permissions that Linux checks for extended attributes in the `user.` namespace."""

_Permissions = tuple[int, int, int, bytes | None]
"""Mode, owner, group and access control list."""


class RootGuard:
    """Source of the root directory's attributes, and the checks while they are in doubt.  For one event loop.

    root: the directory as it was when the volume was mounted
    read: returns the current directory; may block for as long as the cluster is not usable
    has_leader: returns False if `read` can succeed only from this node's caches
    report: receives the errors of `read`
    acl: True if access control lists are in use
    may_lead_to_mounts: returns True if there may be mounts at or below a name in the root
    take_own_change: returns the inode if this node has changed it since the last call, otherwise None
    try_read: returns what `read` would, or raises WouldBlock instead of blocking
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
        try_read: Callable[[], RootDirectory] | None = None,
    ) -> None:
        self._last_known = root
        self._read = read
        self._try_read = try_read
        self._has_leader = has_leader
        self._report = report
        self._acl = acl
        self._may_lead_to_mounts = may_lead_to_mounts
        self._take_own_change = take_own_change
        self._timeout = FIRST_TIMEOUT
        self._shown: set[_Permissions | None] = set()
        """Possibly stale permissions sent to Linux since the last read of the root.  None means unknown values."""
        self._changed_at: float | None = None
        """Time at which a read last found that Linux had been given outdated permissions."""

    def is_in_doubt(self) -> bool:
        """Return True if Linux may have granted access based on stale permissions of the root directory.

        While that is the case, Linux must not cache dentries in the root directory.
        """
        if self._changed_at is not None and trio.current_time() - self._changed_at >= CHECKED_FOR:
            self._changed_at = None
        return bool(self._shown) or self._changed_at is not None

    def inherit_doubt(self) -> None:
        """Mark the root's permissions as possibly stale after a rejoin.

        The previous node may have given Linux outdated attributes.
        """
        self._shown.add(None)

    async def for_reply(self, *, waits: bool = True) -> tuple[RootDirectory, bool]:
        """Return (root directory, is_current) for a reply to the kernel.

        If the root directory cannot be read in time, the last known snapshot is returned and is_current is False.  The
        caller must send its reply without another await.

        waits: False for a probe, which only passes through to `.scoutfs` and may be holding up a cluster lock
        """
        if self._try_read is not None:
            # Most path walks come here (kernel-caches §5), and setting a timeout takes longer than the read.
            try:
                return self._confirm(self._try_read()), True
            except trio.WouldBlock, ScoutfsError:
                pass
        timeout = self._timeout if waits and self._has_leader() else 0.0
        with trio.move_on_after(timeout) as waiting:
            try:
                return self._confirm(await self._read()), True
            except ScoutfsError as error:
                self._report("reading the root directory", error)
        if timeout and waiting.cancelled_caught:
            self._timeout = NEXT_TIMEOUT
        if (changed := self._take_own_change()) is not None:
            # Linux already has these attributes from the reply to that change.
            self._last_known = RootDirectory(changed, self._last_known.acl)
        self._shown.add(_permissions(self._last_known))
        return self._last_known, False

    def applies_to(self, request: Request) -> bool:
        """Return True if a request for the root directory, or for a name in it, must go through `run_checked`."""
        return self.is_in_doubt() and _needed(request) != 0

    async def run_checked(self, request: Request, handler: Callable[[], Any]) -> Any:
        """Run a request's handler and return its result, if the root's current permissions admit the caller.

        Raises OSError (EACCES or EINTR) if they do not, and passes on the errors of `read` and of the handler.
        """
        try:
            root = self._confirm(await self._read())
        except DamagedBlock, DamagedItem, NodeEnded:
            # The current permissions will never be known.  The handler gets the same error if it affects the request.
            pass
        except DeviceError:
            # The handler confirms such a name if it gets the same error, see `directory_names`.  EINTR would spare the
            # mounts too, but programs would repeat the call for as long as the device fails.
            if not self._may_detach_mounts(request):
                raise
        else:
            if self.is_in_doubt() and not self._admits(root, request):
                number = errno.EINTR if self._may_detach_mounts(request) else errno.EACCES
                raise OSError(number, os.strerror(number))
        result = handler()
        return await result if inspect.isawaitable(result) else result

    def _confirm(self, root: RootDirectory) -> RootDirectory:
        """Return a root directory that was just read, and note whether Linux has been given different permissions."""
        self._last_known = root
        self._take_own_change()
        self._timeout = FIRST_TIMEOUT
        if self._shown:
            if self._shown != {_permissions(root)}:
                self._changed_at = trio.current_time()
            self._shown.clear()
        return root

    def _admits(self, root: RootDirectory, request: Request) -> bool:
        caller = known_caller(request)
        needed = _needed(request)
        if overrides_permissions(caller, needed) or (request.name == "setattr" and caller.owns(root.inode.uid)):
            return True
        acl = parse_acl(root.acl, "root directory") if self._acl and root.acl is not None else None
        return may_access(root.inode, needed, caller.uid, caller.groups, acl, root=-1)

    def _may_detach_mounts(self, request: Request) -> bool:
        """Return True if a request is the lookup of a name that may have mounts below it.

        If it fails with any error but EINTR, most versions of Linux detach those mounts (kernel-caches §5).
        """
        return request.name == "lookup" and self._may_lead_to_mounts(request.arguments[1])


def _needed(request: Request) -> int:
    """Return the `Access` bits that a request requires on the root directory, or 0 if it requires none."""
    if request.name in _NEEDED_FOR_XATTRS:
        return _NEEDED_FOR_XATTRS[request.name] if request.arguments[1].startswith(b"user.") else 0
    return _NEEDED.get(request.name, 0)


def _permissions(root: RootDirectory) -> _Permissions:
    return root.inode.mode, root.inode.uid, root.inode.gid, root.acl
