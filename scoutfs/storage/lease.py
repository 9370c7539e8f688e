# cython: annotation_typing=False, auto_pickle=False
"""Leases, which limit the time for which a node or a server may use the devices (docs/internals/design.md#leases)."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from functools import partial

from scoutfs.host.workers import is_cancelled

Clock = Callable[[], float]

boot_time: Clock = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
"""The clock for leases, in seconds.  Unlike the monotonic clock, it keeps running while the host is suspended."""

_CANCEL_INTERVAL = 0.1
"""Interval in seconds at which a waiting thread checks whether its task has been cancelled."""


class Lease:
    """Permission to do I/O until a deadline.  A new lease is invalid until it is extended.  Thread-safe.

    now: function that reads the clock
    until: the deadline, in seconds on that clock
    ended: the reason if the lease has been terminated and can no longer be extended, otherwise empty
    on_conflict: called with a message when a device reports a reservation conflict; runs in the thread doing the I/O
    """

    def __init__(self, clock: Clock = boot_time, on_conflict: Callable[[str], None] = lambda text: None) -> None:
        self.now = clock
        self.until = -math.inf
        self.ended = ""
        self.on_conflict = on_conflict
        self._changed = threading.Condition()

    def is_valid(self) -> bool:
        """Return True if I/O is permitted now."""
        return self.now() < self.until

    def extend(self, until: float) -> None:
        """Extend the lease to the deadline `until`.  Never shortens it, and does nothing after `end`."""
        with self._changed:
            if not self.ended:
                self.until = max(self.until, until)
                self._changed.notify_all()

    def end(self, reason: str) -> None:
        """Terminate the lease permanently.  If this is called more than once, the first reason is kept."""
        with self._changed:
            self.until, self.ended = -math.inf, self.ended or reason
            self._changed.notify_all()

    def wait(self) -> bool:
        """Block until the lease is valid; never call this in an event loop.

        Returns False if the lease is terminated, or if the task that is waiting for this thread is cancelled.
        """
        with self._changed:
            while not self.is_valid():
                if self.ended or is_cancelled():
                    return False
                self._changed.wait(_CANCEL_INTERVAL)
        return True
