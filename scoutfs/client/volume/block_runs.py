# cython: annotation_typing=False, auto_pickle=False
"""Map from block numbers to block contents, stored as runs of consecutive blocks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from scoutfs.files.inode import BLOCK_SIZE


class Run:
    """Consecutive blocks from `start` (inclusive) to `end` (exclusive) that all come from the same write.  Immutable.

    contents: buffer of that write, which begins with block number `first`
    buffer, buffer_blocks: the object that `contents` keeps in memory, and its size
    """

    def __init__(self, start: int, end: int, first: int, contents: memoryview) -> None:
        self.start = start
        self.end = end
        self.first = first
        self.contents = contents
        self.buffer = contents.obj
        self.buffer_blocks = _blocks_in(self.buffer)

    @property
    def data(self) -> memoryview:
        """Contents of these blocks."""
        if self.end - self.start == self.buffer_blocks:
            return self.contents
        return self.contents[(self.start - self.first) * BLOCK_SIZE : (self.end - self.first) * BLOCK_SIZE]

    def part(self, start: int, end: int) -> Run:
        """Return the intersection of this run with the block range [start, end), which must overlap it."""
        if start <= self.start and self.end <= end:
            return self
        return Run(max(start, self.start), min(end, self.end), self.first, self.contents)


Extents = list[list[Run]]
"""Blocks of one transfer: a list of extents, each made up of adjacent runs."""


class BlockRuns:
    """Sorted collection of non-overlapping runs.  Not thread-safe."""

    def __init__(self) -> None:
        self.count = 0
        """Total number of blocks in all runs."""
        self.held = 0
        """Size in blocks of the buffers that the runs keep in memory.  A run of one block may hold a large buffer."""
        self._users: dict[int, int] = {}
        """Number of runs that use each buffer of more than one block, by the buffer's `id`."""
        self._runs: list[Run] = []

    def __iter__(self) -> Iterator[Run]:
        return iter(self._runs)

    def put(self, run: Run) -> None:
        """Insert a run, replacing any blocks that it overlaps."""
        index = len(self._runs)
        if index and self._last().end > run.start:  # most writes get the next free blocks
            index, stop = self._span(run.start, run.end)
            if index < stop:
                self.cut(run.start, run.end)
                index, stop = self._span(run.start, run.end)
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
        for run in kept:
            self._hold(run)
        for run in old:
            self._release(run)
        for run in removed:
            self.count -= run.end - run.start
        return removed

    def take(self, written: Extents) -> list[Run]:
        """Remove and return those blocks of a transfer that still have its contents."""
        same = []
        for runs in written:
            for old in runs:
                for run in self.find(old.start, old.end):
                    if run.contents is old.contents:
                        self.cut(run.start, run.end)
                        same.append(run)
        return same

    def find(self, start: int, end: int) -> list[Run]:
        """Return the stored blocks in the range [start, end)."""
        index, stop = self._span(start, end)
        return [run.part(start, end) for run in self._runs[index:stop]]

    def _last(self) -> Run:
        return self._runs[-1]

    def _hold(self, run: Run) -> None:
        users = 0
        if run.buffer_blocks > 1:
            users = self._users.get(id(run.buffer), 0)
            self._users[id(run.buffer)] = users + 1
        if not users:
            self.held += run.buffer_blocks

    def _release(self, run: Run) -> None:
        users = self._users.pop(id(run.buffer)) - 1 if run.buffer_blocks > 1 else 0
        if users:
            self._users[id(run.buffer)] = users
        else:
            self.held -= run.buffer_blocks

    def _span(self, start: int, end: int) -> tuple[int, int]:
        """Return the start and stop indexes of the runs that overlap the block range [start, end)."""
        # Not `bisect`, which would compare Python integers on the path of every direct request.
        index, stop = 0, len(self._runs)
        while index < stop:
            middle = (index + stop) // 2
            run = self._runs[middle]
            if run.end <= start:
                index = middle + 1
            else:
                stop = middle
        while stop < len(self._runs):
            run = self._runs[stop]
            if run.start >= end:
                break
            stop += 1
        return index, stop


def in_transfers(runs: Iterable[Run], blocks_max: int, extents_max: int) -> list[Extents]:
    """Group sorted runs into transfers with limited numbers of blocks and of extents."""
    transfers: list[Extents] = []
    extents: Extents = []
    room = 0
    end = -1
    for run in runs:
        start = run.start
        while start < run.end:
            if not room or (len(extents) == extents_max and start != end):
                extents = []
                transfers.append(extents)
                room = blocks_max
            if not extents or start != end:
                extents.append([])
            end = min(run.end, start + room)
            extents[-1].append(run.part(start, end))
            room -= end - start
            start = end
    return transfers


def parts_of(extents: Extents) -> list[tuple[int, list[memoryview]]]:
    """Return the device offset in bytes, and the buffers, of each extent."""
    return [(runs[0].start * BLOCK_SIZE, [run.data for run in runs]) for runs in extents]


def _blocks_in(buffer: Any) -> int:
    """Return the size of an object that exports a buffer, in blocks, rounded up."""
    size = len(buffer) if type(buffer) is bytes else memoryview(buffer).nbytes
    return -(-size // BLOCK_SIZE)
