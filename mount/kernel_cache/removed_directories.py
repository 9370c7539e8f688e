"""Dentries of directories that another node has removed or replaced (kernel-caches §5).

Linux answers getcwd(2) from the dentry for as long as that exists, even if another directory has taken its name.  So
the node that removes a directory sends a notice, and the others drop the dentry.  That waits for the inode lock of the
parent, which a removal on that node may hold.  So the notice follows the reply, and no two nodes wait for each other.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.notices import Notice, NoticeKind
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.follow_ups import NAMES_TIMEOUT
from scoutfs.mount.kernel_cache.notifier import Notifier


class RemovedDirectories:
    """Sender and receiver of REMOVED notices.  Use it from a single event loop.

    name_of: returns the parent and the name under which the kernel knows a directory
    defer: runs a function in a background task
    """

    def __init__(
        self,
        notifications: BlockingNotifications,
        notifier: Notifier,
        name_of: Callable[[int], tuple[int, bytes] | None],
        defer: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        self._notifications = notifications
        self._notifier = notifier
        self._name_of = name_of
        self._defer = defer
        self._unreported = deque[int]()

    def report_soon(self, ino: int) -> None:
        """Tell the other nodes in the background that this node has removed a directory."""
        self._unreported.append(ino)
        if len(self._unreported) == 1:
            self._defer(self._report)

    async def received(self, ino: int) -> None:
        """Drop the dentry of a directory that another node has removed.  If that blocks, it continues in its thread."""
        if (name := self._name_of(ino)) is not None:
            with trio.move_on_after(NAMES_TIMEOUT):
                await self._notifications.drop_dentry(*name)

    async def _report(self) -> None:
        while self._unreported:
            with suppress(ScoutfsError):  # the node has left the cluster
                await self._notifier.tell(Notice(NoticeKind.REMOVED, self._unreported[0]))
            self._unreported.popleft()
