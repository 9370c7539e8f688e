"""Delivery of a directory's new mode and owner after an invalidation has overtaken their GETATTR (spec 05 §10.5).

Linux ignores such a reply.  ESTALE makes it repeat most calls, but not `fstat`.  So the request waits while a thread
of the node makes Linux ask again, until it shows the new values.
"""

import threading

import trio

from scoutfs.host.workers import Tier, offload
from scoutfs.mount.fuse.notify import Notifications, Refreshed
from scoutfs.mount.fuse.protocol import node_of
from scoutfs.mount.kernel_cache.inode_state import CachedInode

TIMEOUT = 5.0
"""Longest delay of a request, in seconds."""


class DirectoryModes:
    """Refreshes of directories in the kernel.  Each takes one thread, however many requests wait for it."""

    def __init__(self, notifications: Notifications) -> None:
        self._notifications = notifications
        self._attempts: dict[int, _Attempt] = {}
        self._own_threads: set[int] = set()

    async def deliver(self, ino: int, found: CachedInode, pid: int) -> bool:
        """Return True once the overtaken GETATTR of the thread `pid` may succeed, or False if it must fail."""
        if pid in self._own_threads:
            return True
        # Another node may keep changing them, so any values since those of the reply will do.
        recent = {found.permissions()}
        with trio.move_on_after(TIMEOUT):
            while True:
                attempt = self._attempts.get(ino) or await self._attempt(ino)
                await attempt.ended.wait()
                recent.add(found.permissions())
                if attempt.is_impossible:
                    break
                if attempt.shown in recent:
                    return True
        return False

    async def _attempt(self, ino: int) -> _Attempt:
        attempt = self._attempts[ino] = _Attempt()
        try:
            if cached := await offload(self._refresh, ino, tier=Tier.REQUEST_CALL):
                attempt.shown, _ = cached
            else:
                attempt.is_impossible = True
        finally:
            del self._attempts[ino]
            attempt.ended.set()
        return attempt

    def _refresh(self, ino: int) -> Refreshed | None:
        thread = threading.get_native_id()
        self._own_threads.add(thread)
        try:
            return self._notifications.refresh_attributes(node_of(ino))
        finally:
            self._own_threads.discard(thread)


class _Attempt:
    """One forced request, and the (mode, owner, group) that the kernel showed after it."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.shown: tuple[int, int, int] | None = None
        self.is_impossible = False
