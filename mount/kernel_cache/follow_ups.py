"""Notifications that are sent later: repeats of those that may have come too early, and the end of old listings.

FUSE does not acknowledge replies, and a notification has no effect on something that the kernel has yet to take from a
reply (spec 05 §10.5).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import trio

from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.listings import ReaddirCache

FOLLOW_UPS = (0.005, 0.05, 0.5, 5.0)
"""Delays in seconds after which a notification is repeated that the kernel may have received before the reply."""
NAMES_TIMEOUT = 1.0
"""Timeout in seconds for expiring dentries: that blocks on requests that hold the inode lock of a directory."""


class _Repeated(NamedTuple):
    """Dentries, inodes and listings whose notification is repeated."""

    names: Sequence[tuple[int, bytes]]
    inos: Sequence[int]
    listings: Sequence[int]


class FollowUps:
    """Queue of deferred notifications.  To be used in one event loop.

    listings: the kernel's listings; those that are old or useless are dropped
    """

    def __init__(self, notifications: BlockingNotifications, listings: ReaddirCache) -> None:
        self._notifications, self._listings = notifications, listings
        self._due: list[tuple[float, _Repeated]] = []
        self._woken = trio.Event()

    def repeat(
        self, *, names: Sequence[tuple[int, bytes]] = (), inos: Sequence[int] = (), listings: Sequence[int] = ()
    ) -> None:
        """Expire dentries, and invalidate attributes and listings, after each of the `FOLLOW_UPS`."""
        now, repeated = trio.current_time(), _Repeated(names, inos, listings)
        self._due += [(now + delay, repeated) for delay in FOLLOW_UPS]
        self._woken.set()

    def wake(self) -> None:
        """Record that a listing has become useless, or has an earlier deadline than all others."""
        self._woken.set()

    async def run(self) -> None:
        """Send the notifications until cancelled."""
        while True:
            with trio.move_on_at(min([self._listings.deadline, *(time for time, _ in self._due)])):
                await self._woken.wait()
                self._woken = trio.Event()
            now = trio.current_time()
            if useless := self._listings.take_useless(now):
                await self.drop_listings(ino for ino, _ in useless)
                self._listings.forgotten(useless)
            for due in [one for one in self._due if one[0] <= now]:
                self._due.remove(due)
                await self._send(due[1])

    async def _send(self, repeated: _Repeated) -> None:
        if repeated.names:
            with trio.move_on_after(NAMES_TIMEOUT):
                await self._notifications.expire_dentries(repeated.names)
        for ino in repeated.inos:
            self._notifications.invalidate_attributes(ino)
        if repeated.listings:
            await self.drop_listings(repeated.listings)

    async def drop_listings(self, dir_inos: Iterable[int]) -> None:
        """Invalidate listings.  A reader keeps a page of one locked for as long as its own buffer is not mapped.

        Nobody else gets past that page, and the invalidation is first in line for it.  So it is not awaited for long.
        """
        inos = list(dir_inos)
        if not inos or await self._notifications.invalidate_listings(inos, NAMES_TIMEOUT):
            return
        # one listing is blocked, and the rest of the batch with it
        async with trio.open_nursery() as nursery:
            for ino in inos:
                nursery.start_soon(self._notifications.invalidate_listings, [ino], NAMES_TIMEOUT)
