"""Metadata block reads that the event loop waits for synchronously, but only for a few milliseconds.

Rerunning a request in a thread after a cache miss takes 3 ms, whereas a fast device reads the block in a tenth of that
time.  The read itself still runs in a thread, so a hung device cannot stall the event loop.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from scoutfs.host.workers import start_job
from scoutfs.metadata.blocks import NotCached

READ_TIMEOUT = 0.003
"""Seconds that the event loop waits for a block.

Once an operation has waited this long in total, it starts no further quick reads.
"""
BACKOFF = 0.1
"""Seconds for which quick reads are disabled after a timeout, because on a slow device every attempt is wasted."""


class QuickReads:
    """Helper that runs one read at a time in a thread, and waits for the result with a short timeout.

    clock: returns the monotonic time in seconds
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._waited = 0.0
        """Seconds for which the current operation has waited."""
        self._in_flight = threading.Lock()
        """Lock that is held while a read is in flight, even after the wait for it has timed out."""
        self._outcome: Any = None
        self._resume_at = float("-inf")
        """Time at which the backoff after a timeout ends."""

    def run(self, read: Callable[[], bytes], *, is_first: bool) -> bytes:
        """Call `read` in a thread and return its result or raise its error.  Raises NotCached if it takes too long.

        is_first: True for the first read of an operation
        """
        begun = self._clock()
        if is_first:
            self._waited = 0.0
        if begun < self._resume_at or self._waited >= READ_TIMEOUT:
            raise NotCached
        if not self._in_flight.acquire(blocking=False):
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
