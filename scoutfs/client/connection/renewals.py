"""Renewal of a node's lease (docs/internals/design.md#leases)."""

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
"""Seconds between lease renewals, and between checks of whether a node without a lease has been fenced."""

RETRY_DELAY = 0.1
"""Minimum seconds between renewal requests.  It limits the retry rate if a request fails to extend the lease."""


class NodeEnded(ScoutfsError):
    """Error for a request on a node that has permanently stopped (EIO).  The reason has already been logged."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, errno.EIO)


class Renewals:
    """Async interface to a node's lease, which renews it and lets tasks wait for it."""

    def __init__(self, lease: Lease, log: Log) -> None:
        self._lease = lease
        self._log = log
        self._changed = trio.Event()

    @property
    def is_paused(self) -> bool:
        """True if the node's lease has expired.  False before the first lease is granted."""
        return self._lease.until > -math.inf and not self._lease.is_valid()

    @property
    def is_valid(self) -> bool:
        """True if `wait_valid` would return at once."""
        return self._lease.is_valid()

    async def wait_valid(self) -> None:
        """Wait until the lease is valid, without yielding if it already is.  Raises NodeEnded."""
        while not self._lease.is_valid():
            if self._lease.ended:
                raise NodeEnded(self._lease.ended)
            await self._changed.wait()

    async def wait_expired(self) -> None:
        """Wait until the lease has expired."""
        while (left := self._lease.until - self._lease.now()) > 0:
            # Sleep in short steps, because trio's clock stops while the host is suspended and the lease's does not.
            with trio.move_on_after(min(left, INTERVAL)):
                await self._changed.wait()

    def granted(self, sent: float, seconds: float) -> None:
        """Extend the lease until `seconds` after `sent`, the time at which the renewal request was sent.

        `sent` is a reading of the lease's clock.  `lease_end` caps `seconds` and subtracts a margin for clock drift.
        """
        was_valid = self._lease.is_valid()
        self._lease.extend(lease_end(sent, seconds))
        if not was_valid:
            self._wake()

    def end(self, reason: str) -> None:
        """End the lease permanently, and wake all tasks that are waiting for it."""
        self._lease.end(reason)
        self._wake()

    async def renew(self, ask: Callable[[], Awaitable[float]]) -> None:
        """Renew the lease until cancelled.

        ask: sends a renewal request, and returns the number of seconds granted; raises ScoutfsError
        """
        while True:
            sent = self._lease.now()
            try:
                seconds = await ask()
            except ScoutfsError:
                seconds = 0.0
            self.granted(sent, seconds)
            left = self._lease.until - self._lease.now()
            delay = min(INTERVAL, left * INTERVAL / (LENGTH - INTERVAL))  # renew a short lease sooner
            await trio.sleep(max(RETRY_DELAY, delay))

    async def watch(self, check_fenced: Callable[[], Awaitable[None]]) -> None:
        """Log each expiry and renewal, and poll `check_fenced` while there is no lease.  Runs until the lease ends."""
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
        except NodeEnded:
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
