"""Waiting for the RELEASE requests of files that have already been closed (docs/internals/design.md#file-locks).

close(2) does not wait for RELEASE, and the kernel sends it only after the file's readahead and write-back have been
answered.  So a lock that appears to be held may belong to a file that is already closed.
"""

from collections.abc import Callable

import trio

from scoutfs.mount.callers.threads import has_ended
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.staging_waiters import DataWaiters

FIRST_PAUSE, LONGEST_PAUSE = 0.0005, 0.05
"""First and longest pause, in seconds, between two checks for reads and writes in flight."""
DIRECT_TIMEOUT = 5.0
"""Longest wait for direct I/O, in seconds.  Without a limit, the program doing the I/O could prolong the wait."""


class Releases:
    """Barrier for the RELEASE requests that the kernel has yet to deliver.

    pending: returns the requests in flight
    offline: the requests that are waiting for offline data
    """

    def __init__(
        self, notifications: Notifications, pending: Callable[[], list[Request]], offline: DataWaiters
    ) -> None:
        self._notifications = notifications
        self._pending = pending
        self._offline = offline

    async def wait(self, ino: int) -> None:
        """Wait until the node has processed every close(2) of the file `ino` that returned before this call."""
        await self._notifications.read_queue(ino)
        awaited = set(self._transfers(ino))
        pause = FIRST_PAUSE
        deadline = trio.current_time() + DIRECT_TIMEOUT
        while True:
            unfinished = awaited.intersection(self._transfers(ino))
            if not any(request.pages or trio.current_time() < deadline for request in unfinished):
                break
            await trio.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)
        # The reply to the last read or write of a closed file is what queues its RELEASE.
        await self._notifications.read_queue(ino)

    def _transfers(self, ino: int) -> list[Request]:
        """Return a file's reads and writes in flight, except those of live threads that wait for offline data."""
        threads = {waiter.locks.pid for waiter in self._offline if waiter.ino == ino}
        threads = {tid for tid in threads if not (tid and has_ended(tid))}
        return [
            request
            for request in self._pending()
            if request.ino == ino and request.name in ("read", "write") and request.pid not in threads
        ]
