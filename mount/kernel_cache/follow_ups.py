"""Deferred notifications: repeats of notifications that may have come too early, and invalidation of old listings.

FUSE does not acknowledge replies.  A notification that overtakes a reply has no effect on what that reply puts into the
cache, so it has to be sent again (kernel-caches §5).
"""

from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

import trio

from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.listings import ReaddirCache

FOLLOW_UPS = (0.005, 0.05, 0.5, 5.0)
"""Delays, in seconds, after which a notification that may have overtaken a reply is repeated."""
NAMES_TIMEOUT = 1.0
"""Seconds to wait for the expiry of dentries, which blocks while a request holds the inode lock of their directory."""


class _Repeated(NamedTuple):
    """Dentries, inodes and listings whose notifications are to be repeated, and the time of the last repeat."""

    names: Sequence[tuple[int, bytes]]
    inos: Sequence[int]
    listings: Sequence[int]
    last_at: float


class FollowUps:
    """Queue of deferred notifications.  Use it from a single event loop.

    listings: record of the kernel's cached listings; the queue also invalidates those that are old or useless
    inodes: numbers of the inodes that replies have named, and that the kernel has not forgotten
    """

    def __init__(self, notifications: BlockingNotifications, listings: ReaddirCache, inodes: Container[int]) -> None:
        self._inodes = inodes
        self._notifications = notifications
        self._listings = listings
        self._due: list[tuple[float, _Repeated]] = []
        self._woken = trio.Event()

    def repeat(
        self, *, names: Sequence[tuple[int, bytes]] = (), inos: Sequence[int] = (), listings: Sequence[int] = ()
    ) -> None:
        """Schedule repeated invalidations of these dentries, attributes and listings, one per delay in `FOLLOW_UPS`."""
        now = trio.current_time()
        repeated = _Repeated(names, inos, listings, now + FOLLOW_UPS[-1])
        self._due += [(now + delay, repeated) for delay in FOLLOW_UPS]
        self._woken.set()

    def wake(self) -> None:
        """Wake `run`, because a listing has become useless or the earliest deadline has changed."""
        self._woken.set()

    async def run(self) -> None:
        """Send each notification when it is due, until cancelled."""
        while True:
            deadline = min([self._listings.deadline, *(time for time, _ in self._due)])
            with trio.move_on_at(deadline):
                await self._woken.wait()
                self._woken = trio.Event()
            now = trio.current_time()
            if useless := self._listings.take_useless(now):
                await self.drop_listings(ino for ino, _ in useless)
                self._listings.forgotten(useless)
            for time, repeated in [entry for entry in self._due if entry[0] <= now]:
                self._due.remove((time, repeated))
                await self._send(repeated, is_last=time >= repeated.last_at)

    async def _send(self, repeated: _Repeated, *, is_last: bool) -> None:
        if repeated.names:
            with trio.move_on_after(NAMES_TIMEOUT):
                await self._notifications.expire_dentries(repeated.names)
        missed = [ino for ino in repeated.inos if not self._notifications.invalidate_attributes(ino)]
        if is_last and (unprocessed := [ino for ino in missed if ino in self._inodes]):
            again_at = trio.current_time() + FOLLOW_UPS[-1]
            self._due.append((again_at, _Repeated((), unprocessed, (), again_at)))
        if repeated.listings:
            await self.drop_listings(repeated.listings)

    async def drop_listings(self, dir_inos: Iterable[int]) -> None:
        """Invalidate the kernel's listings of these directories, waiting only briefly for any that is blocked.

        A reader whose buffer faults keeps a page of the listing locked for the duration of the fault.  It is safe to
        stop waiting: no other reader can get past that page, and the invalidation is first in line for it.
        """
        inos = list(dir_inos)
        if not inos or await self._notifications.invalidate_listings(inos, NAMES_TIMEOUT):
            return
        # One listing is blocked and holds up the rest of the batch, so retry them separately.
        async with trio.open_nursery() as nursery:
            for ino in inos:
                nursery.start_soon(self._notifications.invalidate_listings, [ino], NAMES_TIMEOUT)
