"""Health of an open device: system calls that do not return, and flushes that have failed."""

from __future__ import annotations

import mmap
import time


class Health:
    """State of the I/O on one open device.  Thread-safe.

    pending: monotonic start of each system call and asynchronous transfer in progress, by thread or transfer
    """

    def __init__(self) -> None:
        self.pending: dict[int, float] = {}
        # shared with a forked child: the server flushes for its mount
        self._failures = memoryview(mmap.mmap(-1, 8)).cast("Q")

    @property
    def blocked_for(self) -> float:
        """Seconds since the start of the oldest system call that has not returned, 0 without one."""
        starts = self.pending.copy().values()
        return time.monotonic() - min(starts) if starts else 0.0

    @property
    def failed_flushes(self) -> int:
        """Number that grows when a flush fails: writes of all threads may be lost, but only one gets the error."""
        return self._failures[0]

    def flush_failed(self) -> None:
        """Note a failed flush or durable write."""
        self._failures[0] += 1
