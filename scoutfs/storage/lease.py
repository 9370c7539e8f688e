# cython: annotation_typing=False, auto_pickle=False
"""Lease: the time for which a mount or a server may use the devices (docs/design.md#leases)."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from functools import partial

from scoutfs.host.workers import is_cancelled

Clock = Callable[[], float]

boot_time: Clock = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
"""Clock of leases in seconds.  Unlike the monotonic clock, it goes on while the host is suspended."""

_CANCEL_INTERVAL = 0.1
"""Seconds between two checks if the task of a waiting thread is cancelled."""


class Lease:
    """Permission for I/O up to a time; there is none at first.  Thread-safe.

    now: the clock
    until: end of the permission in seconds of that clock
    ended: the reason once the lease cannot be renewed any more, otherwise empty
    on_conflict: called with the message, in the thread of the I/O, if a device reports a reservation conflict
    """

    def __init__(self, clock: Clock = boot_time) -> None:
        self.now = clock
        self.until = -math.inf
        self.ended = ""
        self.on_conflict: Callable[[str], None] = lambda text: None
        self._changed = threading.Condition()

    def is_valid(self) -> bool:
        """Return True if I/O is permitted now."""
        return self.now() < self.until

    def extend(self, until: float) -> None:
        """Permit I/O up to a time, unless the lease has ended for good."""
        with self._changed:
            if not self.ended:
                self.until = max(self.until, until)
                self._changed.notify_all()

    def end(self, reason: str) -> None:
        """End the lease for good; the first reason counts."""
        with self._changed:
            self.until, self.ended = -math.inf, self.ended or reason
            self._changed.notify_all()

    def wait(self) -> bool:
        """Block until the lease is valid; never call this in an event loop.

        Returns False if the lease has ended for good, or the task that waits for this thread is cancelled.
        """
        with self._changed:
            while not self.is_valid():
                if self.ended or is_cancelled():
                    return False
                self._changed.wait(_CANCEL_INTERVAL)
        return True
