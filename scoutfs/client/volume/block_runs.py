# cython: annotation_typing=False, auto_pickle=False
"""Map from block numbers to block contents, stored as runs of consecutive blocks."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Any

from scoutfs.files.inode import BLOCK_SIZE


class Run:
    """Consecutive blocks from `start` (inclusive) to `end` (exclusive) that all come from the same write.  Immutable.

    contents: buffer of that write, which begins with block number `first`
    """

    def __init__(self, start: int, end: int, first: int, contents: memoryview) -> None:
        self.start = start
        self.end = end
        self.first = first
        self.contents = contents

    @property
    def data(self) -> memoryview:
        """Contents of these blocks."""
        return self.contents[(self.start - self.first) * BLOCK_SIZE : (self.end - self.first) * BLOCK_SIZE]

    def part(self, start: int, end: int) -> Run:
        """Return the intersection of this run with the block range [start, end), which must overlap it."""
        if start <= self.start and self.end <= end:
            return self
        return Run(max(start, self.start), min(end, self.end), self.first, self.contents)


class BlockRuns:
    """Sorted collection of non-overlapping runs.  Not thread-safe."""

    def __init__(self) -> None:
        self.count = 0
        """Total number of blocks in all runs."""
        self.held = 0
        """Size in blocks of the buffers that the runs keep in memory.  A run of one block may hold a large buffer."""
        self._users: dict[int, int] = {}
        """Number of runs that use each buffer, by the buffer's `id`."""
        self._starts: list[int] = []
        """First block number of each run in `_runs`, for binary search."""
        self._runs: list[Run] = []

    def __iter__(self) -> Iterator[Run]:
        return iter(self._runs)

    def put(self, run: Run) -> None:
        """Insert a run, replacing any blocks that it overlaps."""
        index = len(self._runs)
        if index and self._last().end > run.start:  # most writes get the next free blocks
            self.cut(run.start, run.end)
            index = bisect_left(self._starts, run.start)
        self._starts.insert(index, run.start)
        self._runs.insert(index, run)
        self.count += run.end - run.start
        self._hold(run)

    def put_missing(self, run: Run) -> None:
        """Insert only those blocks of a run that are not in the map yet."""
        present = self.cut(run.start, run.end)
        self.put(run)
        for other in present:
            self.put(other)

    def cut(self, start: int, end: int) -> list[Run]:
        """Remove the blocks in the range [start, end), and return them."""
        index, stop = self._span(start, end)
        if index == stop:
            return []
        old = self._runs[index:stop]
        kept = []
        removed = []
        for run in old:
            if run.start < start:
                kept.append(run.part(0, start))
            if run.end > end:
                kept.append(run.part(end, run.end))
            removed.append(run.part(start, end))
        self._runs[index:stop] = kept
        self._starts[index:stop] = [run.start for run in kept]
        for run in kept:
            self._hold(run)
        for run in old:
            self._release(run)
        for run in removed:
            self.count -= run.end - run.start
        return removed

    def take(self, written: Run) -> list[Run]:
        """Remove and return those blocks of a run that still have its contents."""
        same = [run for run in self.find(written.start, written.end) if run.contents is written.contents]
        for run in same:
            self.cut(run.start, run.end)
        return same

    def find(self, start: int, end: int) -> list[Run]:
        """Return the stored blocks in the range [start, end)."""
        index, stop = self._span(start, end)
        return [run.part(start, end) for run in self._runs[index:stop]]

    def _last(self) -> Run:
        return self._runs[-1]

    def _hold(self, run: Run) -> None:
        buffer = run.contents.obj
        users = self._users.get(id(buffer), 0)
        self._users[id(buffer)] = users + 1
        if not users:
            self.held += _blocks_in(buffer)

    def _release(self, run: Run) -> None:
        buffer = run.contents.obj
        users = self._users.pop(id(buffer)) - 1
        if users:
            self._users[id(buffer)] = users
        else:
            self.held -= _blocks_in(buffer)

    def _span(self, start: int, end: int) -> tuple[int, int]:
        """Return the start and stop indexes of the runs that overlap the block range [start, end)."""
        index = bisect_right(self._starts, start)
        if index:
            run = self._runs[index - 1]
            index -= run.end > start
        return index, bisect_left(self._starts, end, index)


def _blocks_in(buffer: Any) -> int:
    """Return the size of an object that exports a buffer, in blocks, rounded up."""
    size = len(buffer) if type(buffer) is bytes else memoryview(buffer).nbytes
    return -(-size // BLOCK_SIZE)
