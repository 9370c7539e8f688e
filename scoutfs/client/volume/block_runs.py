"""Map from block numbers to block contents, stored as runs of consecutive blocks."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Any, NamedTuple

from scoutfs.files.inode import BLOCK_SIZE


class Contents(NamedTuple):
    """Buffer of a single write: whole blocks, starting at block number `first`."""

    first: int
    data: memoryview


class Run(NamedTuple):
    """Consecutive blocks from `start` (inclusive) to `end` (exclusive) that all come from the same write."""

    start: int
    end: int
    contents: Contents

    @property
    def data(self) -> memoryview:
        """Contents of these blocks."""
        first, data = self.contents
        return data[(self.start - first) * BLOCK_SIZE : (self.end - first) * BLOCK_SIZE]

    def part(self, start: int, end: int) -> Run:
        """Return the intersection of this run with the block range [start, end), which must overlap it."""
        if start <= self.start and self.end <= end:
            return self
        return Run(max(start, self.start), min(end, self.end), self.contents)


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
        kept = [old[0].part(0, start)] if old[0].start < start else []
        if old[-1].end > end:
            kept.append(old[-1].part(end, old[-1].end))
        self._runs[index:stop] = kept
        self._starts[index:stop] = [run.start for run in kept]
        for run in kept:
            self._hold(run)
        for run in old:
            self._release(run)
        removed = [run.part(start, end) for run in old]
        self.count -= sum(run.end - run.start for run in removed)
        return removed

    def find(self, start: int, end: int) -> list[Run]:
        """Return the stored blocks in the range [start, end)."""
        index, stop = self._span(start, end)
        return [run.part(start, end) for run in self._runs[index:stop]]

    def _hold(self, run: Run) -> None:
        buffer = run.contents.data.obj
        users = self._users.get(id(buffer), 0)
        self._users[id(buffer)] = users + 1
        if not users:
            self.held += _blocks_in(buffer)

    def _release(self, run: Run) -> None:
        buffer = run.contents.data.obj
        users = self._users.pop(id(buffer)) - 1
        if users:
            self._users[id(buffer)] = users
        else:
            self.held -= _blocks_in(buffer)

    def _span(self, start: int, end: int) -> tuple[int, int]:
        """Return the start and stop indexes of the runs that overlap the block range [start, end)."""
        index = bisect_right(self._starts, start)
        if index and self._runs[index - 1].end > start:
            index -= 1
        return index, bisect_left(self._starts, end, index)


def _blocks_in(buffer: Any) -> int:
    """Return the size of an object that exports a buffer, in blocks, rounded up."""
    return -(-memoryview(buffer).nbytes // BLOCK_SIZE)
