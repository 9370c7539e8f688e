"""Delivery of a directory's new mode and owner after an invalidation has overtaken their GETATTR (kernel-caches §5).

Linux ignores such a reply.  ESTALE makes it repeat most calls, but not `fstat`.  So the request waits while a thread
of the node makes Linux ask again, until it shows the new values.
"""

import trio

from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.kernel_cache.own_calls import OwnCall, OwnCalls, Purpose

TIMEOUT = 5.0
"""Longest delay of a request, in seconds."""


class DirectoryModes:
    """Refreshes of directories in the kernel.  Each takes one thread, however many requests wait for it."""

    def __init__(self, own_calls: OwnCalls) -> None:
        self._own_calls = own_calls
        self._attempts: dict[int, _Attempt] = {}

    async def deliver(self, ino: int, found: CachedInode, own: OwnCall) -> bool:
        """Return True once an overtaken GETATTR may succeed, or False if it must fail."""
        if own.purpose is Purpose.DIRECTORY_MODE:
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
            if cached := await self._own_calls.refresh_attributes(Purpose.DIRECTORY_MODE, ino):
                attempt.shown, _ = cached
            else:
                attempt.is_impossible = True
        finally:
            del self._attempts[ino]
            attempt.ended.set()
        return attempt


class _Attempt:
    """One forced request, and the (mode, owner, group) that the kernel showed after it."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.shown: tuple[int, int, int] | None = None
        self.is_impossible = False
