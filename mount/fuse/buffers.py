"""Reusable buffers for the data in FUSE_READ replies."""

from __future__ import annotations

import trio

from scoutfs.host.waiting import Promptly
from scoutfs.storage.device import AlignedBuffers

LARGEST_KEPT, MOST_KEPT = 1 << 20, 16
"""Size in bytes of the largest buffers that are kept for reuse, and the number kept of each size."""

AT_ONCE = 32
"""Maximum number of reads with a buffer; further reads wait."""

ZEROS = memoryview(bytes(LARGEST_KEPT))


class ReplyBuffers:
    """Buffers for replies to the kernel, which are reused.

    The dispatcher writes a reply as soon as its handler returns, before any other task runs.  So a buffer that a
    handler hands out in its last step is free again when the next handler takes one.

    A handler holds `few` while it has a buffer.  This bounds the memory, however many requests are pending.
    """

    def __init__(self) -> None:
        self._buffers = AlignedBuffers(kept_size_max=LARGEST_KEPT, kept_per_size=MOST_KEPT)
        self._handed_out: list[memoryview] = []
        self._free = trio.Semaphore(AT_ONCE)
        self.few = Promptly(self._free)

    def are_awaited(self) -> bool:
        """Return True if handlers wait for `few`."""
        return not self._free.value and self._free.statistics().tasks_waiting > 0

    def take(self, length: int) -> memoryview:
        """Return a buffer of at least `length` bytes."""
        while self._handed_out:
            self._buffers.give(self._handed_out.pop())
        return self._buffers.take(length)

    def hand_out(self, buffer: memoryview) -> None:
        """Record that `buffer` is part of a reply.  The handler must return it without any further await."""
        self._handed_out.append(buffer)
