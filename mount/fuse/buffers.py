"""Reusable buffers for the data in FUSE_READ replies."""

import trio

from scoutfs.host.memory import scaled
from scoutfs.host.waiting import Promptly
from scoutfs.storage.device import AlignedBuffers

LARGEST_KEPT = 1 << 20
"""Size in bytes of the largest buffer that is kept for reuse."""
MOST_KEPT = scaled(16)
"""Maximum number of buffers of each size that are kept for reuse."""

AT_ONCE = scaled(32)
"""Maximum number of reads that hold a buffer at the same time.  Additional reads wait."""

ZEROS = memoryview(bytes(LARGEST_KEPT))


class ReplyBuffers:
    """A pool of buffers for replies to the kernel.

    The dispatcher writes a reply as soon as its handler returns, before any other task runs.  A buffer that a handler
    returns is therefore free again by the time the next handler needs one.

    A handler holds the semaphore `few` while it has a buffer, which bounds memory use however many reads are pending.
    """

    def __init__(self) -> None:
        self._buffers = AlignedBuffers(kept_size_max=LARGEST_KEPT, kept_per_size=MOST_KEPT)
        self._handed_out: list[memoryview] = []
        self._free = trio.Semaphore(AT_ONCE)
        self.few = Promptly(self._free)

    def has_buffer_waiters(self) -> bool:
        """Return True if any handler is waiting for a buffer."""
        return not self._free.value and self._free.statistics().tasks_waiting > 0

    def take(self, length: int) -> memoryview:
        """Return a buffer of at least `length` bytes."""
        while self._handed_out:
            self._buffers.give(self._handed_out.pop())
        return self._buffers.take(length)

    def hand_out(self, buffer: memoryview) -> None:
        """Record that `buffer` is part of a reply.  The handler must return it without any further await."""
        self._handed_out.append(buffer)
