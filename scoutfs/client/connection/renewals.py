"""Renewal of the lease of a mount (docs/design.md#leases)."""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Awaitable, Callable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH, lease_end
from scoutfs.log import Log
from scoutfs.storage.lease import Lease

INTERVAL = 1.0
"""Seconds between two renewals, and between two checks for the fencing of a mount without a lease."""

RETRY_DELAY = 0.1
"""Seconds after a request that has brought no time."""


class MountEnded(ScoutfsError):
    """Failure of a request because the mount has ended for good (EIO); the reason is logged already."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, errno.EIO)


class Renewals:
    """Lease of a mount as the tasks of its event loop see it."""

    def __init__(self, lease: Lease, log: Log) -> None:
        self._lease, self._log = lease, log
        self._changed = trio.Event()

    @property
    def is_paused(self) -> bool:
        """True if the mount has had a lease, and it has run out."""
        return self._lease.until > -math.inf and not self._lease.is_valid()

    async def wait_valid(self) -> None:
        """Wait until the lease is valid; no checkpoint if it is.  Raises MountEnded."""
        while not self._lease.is_valid():
            if self._lease.ended:
                raise MountEnded(self._lease.ended)
            await self._changed.wait()

    async def wait_expired(self) -> None:
        """Wait until the lease is not valid."""
        while (left := self._lease.until - self._lease.now()) > 0:
            # the timer stands still while the host is suspended
            with trio.move_on_after(min(left, INTERVAL)):
                await self._changed.wait()

    def granted(self, sent: float, seconds: float) -> None:
        """Extend the lease by the response to a request; `sent` is a time of the lease's clock before the request."""
        was_valid = self._lease.is_valid()
        self._lease.extend(lease_end(sent, seconds))
        if not was_valid:
            self._wake()

    def end(self, reason: str) -> None:
        """End the lease for good."""
        self._lease.end(reason)
        self._wake()

    async def renew(self, ask: Callable[[], Awaitable[float]]) -> None:
        """Renew the lease until cancelled.

        ask: sends a request to the server, and returns the seconds that it grants; raises ScoutfsError
        """
        while True:
            sent = self._lease.now()
            try:
                seconds = await ask()
            except ScoutfsError:
                seconds = 0.0
            self.granted(sent, seconds)
            left = self._lease.until - self._lease.now()
            await trio.sleep(max(RETRY_DELAY, min(INTERVAL, left * INTERVAL / (LENGTH - INTERVAL))))

    async def watch(self, check_fenced: Callable[[], Awaitable[None]]) -> None:
        """Log each pause, and call `check_fenced` again and again during it; until cancelled or the lease has ended."""
        try:
            await self._check_until_valid(check_fenced)
            while True:
                await self.wait_expired()
                if self._lease.ended:
                    return
                since = self._lease.until
                self._log(logging.INFO, "the lease has expired: requests block until a server renews it")
                await self._check_until_valid(check_fenced)
                self._log(logging.INFO, f"the lease was renewed after a pause of {self._lease.now() - since:.1f} s")
        except MountEnded:
            return

    async def _check_until_valid(self, check_fenced: Callable[[], Awaitable[None]]) -> None:
        while True:
            with trio.move_on_after(INTERVAL):
                await self.wait_valid()
                return
            await check_fenced()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
