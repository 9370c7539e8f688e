"""Reads of metadata blocks for which the event loop waits, but only for a few milliseconds.

A request that misses a block takes 3 ms if it has to run again in a thread.  A fast device reads the block in a
tenth of that time.  The read itself is in a thread, so a device that hangs cannot stop the event loop.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from scoutfs.host.workers import start_job
from scoutfs.metadata.blocks import NotCached

READ_TIMEOUT = 0.003
"""Seconds for which the event loop waits for a block.  An operation that has waited this long reads no more."""
BACKOFF = 0.1
"""Seconds without another attempt after a timeout: on a slow device, each attempt is wasted."""


class QuickReads:
    """Reads in a thread, one at a time.

    clock: returns the monotonic time in seconds
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._waited = 0.0
        """Seconds for which the current operation has waited."""
        self._in_flight = threading.Lock()
        """Held during a read, also after the wait for it has timed out."""
        self._outcome: Any = None
        self._resume_at = float("-inf")

    def run(self, read: Callable[[], bytes], *, is_first: bool) -> bytes:
        """Return the result of `read`, or raise its error; raise NotCached if that takes too long.

        is_first: it is the first read of an operation
        """
        begun, self._waited = self._clock(), 0.0 if is_first else self._waited
        if begun < self._resume_at or self._waited >= READ_TIMEOUT or not self._in_flight.acquire(blocking=False):
            raise NotCached
        start_job(read, self._deliver)
        if not self._in_flight.acquire(timeout=READ_TIMEOUT):
            self._resume_at = self._clock() + BACKOFF
            raise NotCached
        self._in_flight.release()
        self._waited += self._clock() - begun
        return self._outcome.unwrap()

    def _deliver(self, outcome: Any) -> None:
        self._outcome = outcome
        self._in_flight.release()
