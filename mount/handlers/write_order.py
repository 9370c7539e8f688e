"""The order of a file's writes, for the appends among them.

Linux sends asynchronous writes, and the parts of a large one, without waiting for replies.  Those that have to wait
resume in any order.  But an append must land behind the earlier ones.

A truncate must not wait here.  Linux suspends write-back during it, a revocation may be waiting for that write-back,
and the earlier writes may be waiting for the revocation.
"""

from collections import OrderedDict

import trio


class WriteOrder:
    """The direct writes whose data is not in the file yet, and the cached appends whose second request may follow."""

    def __init__(self) -> None:
        self._queues: dict[int, OrderedDict[object, trio.Event | None]] = {}
        """Entries of each inode in the order of arrival, with an event for those that are waiting."""
        self._first_parts: dict[int, tuple[int, int, int]] = {}
        """The last three arguments of `add_first_part`, by inode."""

    def add_first_part(self, ino: int, pid: int, next_offset: int, size: int) -> None:
        """Record a cached append that completes a page.  Linux sends any rest of its call for `next_offset`."""
        self._first_parts[ino] = pid, next_offset, size

    def take_first_part(self, ino: int, pid: int = 0, offset: int = -1) -> int:
        """Forget such an append.  Return the size that it has left if a request may be its rest, and otherwise -1."""
        *expected, size = self._first_parts.pop(ino, (0, 0, -1))
        return size if expected == [pid, offset] else -1

    def add(self, ino: int, entry: object) -> None:
        """Record a write that cannot be done as it arrives."""
        self._queues.setdefault(ino, OrderedDict())[entry] = None

    def has_writes(self, ino: int) -> bool:
        """Return True if an append to a file would have to wait."""
        return ino in self._queues

    def remove(self, ino: int, entry: object) -> None:
        """Record that a write has changed the file or has failed; idempotent."""
        queue = self._queues.get(ino)
        if queue is None:
            return
        queue.pop(entry, None)
        if not queue:
            del self._queues[ino]
        elif (first := next(iter(queue.values()))) is not None:
            first.set()

    async def wait_for_earlier(self, ino: int, entry: object) -> None:
        """Wait until all entries before this one are removed.  Has no checkpoint if there is none."""
        queue = self._queues[ino]
        if next(iter(queue)) is not entry:
            is_first = trio.Event()
            queue[entry] = is_first
            await is_first.wait()
