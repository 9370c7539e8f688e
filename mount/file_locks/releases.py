"""Wait for the RELEASE of every file that has been closed so far (docs/design.md#file-locks).

close(2) does not wait for RELEASE, and the kernel sends it only after the replies to the file's readahead and
write-back.  So a lock may belong to a file that is closed already.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host.threads import has_ended
from scoutfs.mount.readwrite.staging_waiters import DataWaiters

FIRST_PAUSE, LONGEST_PAUSE = 0.0005, 0.05
"""Seconds between two checks of the awaited requests."""
DIRECT_TIMEOUT = 5.0
"""Seconds for which direct I/O is awaited: its caller can prolong it."""


class Releases:
    """Releases that are on their way from the kernel.

    pending: returns the requests in flight
    offline: requests that wait for offline data
    """

    def __init__(
        self, notifications: Notifications, pending: Callable[[], list[Request]], offline: DataWaiters
    ) -> None:
        self._notifications, self._pending, self._offline = notifications, pending, offline

    async def wait(self, ino: int) -> None:
        """Wait until the mount has processed each close of the file `ino` that has returned before this call."""
        await self._notifications.read_queue(ino)
        awaited, pause = set(self._transfers(ino)), FIRST_PAUSE
        deadline = trio.current_time() + DIRECT_TIMEOUT
        while any(it.pages or trio.current_time() < deadline for it in awaited.intersection(self._transfers(ino))):
            await trio.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)
        # the reply to the last transfer of a closed file puts its RELEASE into the queue
        await self._notifications.read_queue(ino)

    def _transfers(self, ino: int) -> list[Request]:
        """Return the reads and writes in flight, except those of live threads that wait for the archive."""
        threads = {waiter.locks.pid for waiter in self._offline if waiter.ino == ino}
        threads = {tid for tid in threads if not (tid and has_ended(tid))}
        return [
            it for it in self._pending() if it.ino == ino and it.name in ("read", "write") and it.pid not in threads
        ]
