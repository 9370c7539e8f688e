"""Limits for requests of processes without CAP_SYS_ADMIN, for each user and for all users together.

A limit for each connection is not enough: a process can open many of them.  A limit for each user is not enough either:
with the subordinate uids of a container, a user can connect as thousands of users.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Self

import trio

CONNECTIONS_MAX = 200
"""Maximum number of connections of all users."""
USER_REQUESTS_MAX = 16
"""Maximum number of requests of a user that are processed at the same time; later ones wait in their sockets."""
REQUESTS_MAX = 64
"""The same for all users."""
CALLS_MAX = 256
"""The same for the calls of ioctl(2) of all users; each may block a worker, and have 1 MiB of data."""
USER_PAYLOADS_MAX = 8
"""Maximum number of large messages of a user in memory, each up to 1 MiB; later ones wait in their sockets."""
PAYLOADS_MAX = 32
"""The same for all users."""


class Permits:
    """Semaphores that a task acquires together; without any, `acquire` never blocks."""

    def __init__(self, *semaphores: trio.Semaphore) -> None:
        self._semaphores = semaphores

    async def acquire(self) -> None:
        """Block until all semaphores are acquired."""
        acquired: list[trio.Semaphore] = []
        try:
            for semaphore in self._semaphores:
                await semaphore.acquire()
                acquired.append(semaphore)
        except trio.Cancelled:
            for semaphore in acquired:
                semaphore.release()
            raise

    def release(self) -> None:
        """Release what one `acquire` has acquired."""
        for semaphore in self._semaphores:
            semaphore.release()


class Share:
    """Permits of one user.

    requests: for processing a request
    payloads: for receiving and processing a large message
    """

    def __init__(self, requests: Permits, payloads: Permits) -> None:
        self.requests, self.payloads = requests, payloads


UNLIMITED = Share(Permits(), Permits())
"""Share of administrators."""


class Slot:
    """Connection of a user; `with` frees it at its end.  `close` ends the connection."""

    def __init__(self, limits: UserLimits, uid: int, close: Callable[[], None]) -> None:
        self.uid, self.close = uid, close
        self.share = limits.share(uid)
        self._limits = limits

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._limits.leave(self)


class UserLimits:
    """Connections of all users, and the share of each user that has any."""

    def __init__(self) -> None:
        self.connections: dict[Slot, None] = {}
        self._requests, self._payloads = trio.Semaphore(REQUESTS_MAX), trio.Semaphore(PAYLOADS_MAX)
        self._shares: dict[int, Share] = {}

    def enter(self, uid: int, close: Callable[[], None]) -> Slot | None:
        """Admit a connection of `uid`; returns None if there are too many.

        A user with more connections than the new one's user loses the oldest, so that no user can lock out others.
        """
        if len(self.connections) >= CONNECTIONS_MAX:
            counts = Counter(slot.uid for slot in self.connections)
            most = max(counts.values())
            if most <= counts[uid]:
                return None
            oldest = next(slot for slot in self.connections if counts[slot.uid] == most)
            del self.connections[oldest]
            oldest.close()
        slot = Slot(self, uid, close)
        self.connections[slot] = None
        return slot

    def leave(self, slot: Slot) -> None:
        """Remove a connection that has ended."""
        self.connections.pop(slot, None)
        if not any(other.uid == slot.uid for other in self.connections):
            self._shares.pop(slot.uid, None)

    def share(self, uid: int) -> Share:
        """Return the share of a user."""
        if uid not in self._shares:
            self._shares[uid] = Share(
                Permits(trio.Semaphore(USER_REQUESTS_MAX), self._requests),
                Permits(trio.Semaphore(USER_PAYLOADS_MAX), self._payloads),
            )
        return self._shares[uid]
