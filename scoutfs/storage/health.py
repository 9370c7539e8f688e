"""Health of an open device: hung and failed system calls."""

import mmap
import time


class Health:
    """State of the I/O on one open device.  Thread-safe.

    pending: monotonic start time of each system call or asynchronous transfer in flight, by thread or transfer ID
    errors: number of failed system calls in this process
    """

    def __init__(self) -> None:
        self.pending: dict[int, float] = {}
        self.errors = 0
        # The counter is in shared memory because the server, a forked child, flushes on behalf of its node.
        self._failures = memoryview(mmap.mmap(-1, 8)).cast("Q")

    @property
    def blocked_for(self) -> float:
        """Age in seconds of the oldest I/O still in flight, or 0 if there is none."""
        starts = self.pending.copy().values()
        return time.monotonic() - min(starts) if starts else 0.0

    @property
    def failed_flushes(self) -> int:
        """Count of failed flushes.  A failure may lose the writes of any thread, but only one thread sees the error."""
        return self._failures[0]

    def flush_failed(self) -> None:
        """Record that a flush or a durable write has failed."""
        self._failures[0] += 1

    def share_failed_flushes(self, other: Health) -> None:
        """Use the count of `other`, which belongs to another open file of the same device."""
        self._failures = other._failures
