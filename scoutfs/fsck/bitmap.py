"""A set of block numbers whose memory use depends on its contents, not on the size of the device.  Pure."""

import heapq
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator

from scoutfs.format.extent import Extent

_CHUNK = 4096
"""Number of blocks per bitmap chunk, and also the minimum length of a run that is stored as a range."""


class Bitmap:
    """Sparse bitmap of `size` blocks. Long runs are stored as ranges, and other blocks in fixed-size chunks of bits."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._ends: list[int] = []
        """The start and exclusive end of each long run, in ascending order. An odd bisection index is inside a run."""
        self._chunks: dict[int, int] = {}
        self._indexes: list[int] = []
        """The keys of `_chunks` in ascending order."""

    def add(self, start: int, length: int = 1) -> list[Extent]:
        """Set the bits for a range of valid block numbers. Return the runs within it that were already set."""
        end = start + length
        if length == 1:
            again = [Extent(start, 1)] if start in self else []
        else:
            again = list(self.runs(start, end))
        if length >= _CHUNK:
            # Replace the boundaries that the new run covers. Its own are needed only where no existing run continues.
            low = bisect_left(self._ends, start)
            high = bisect_right(self._ends, end)
            self._ends[low:high] = [block for block, index in ((start, low), (end, high)) if index % 2 == 0]
            return again
        while start < end:
            index, bit = divmod(start, _CHUNK)
            count = min(end - start, _CHUNK - bit)
            if index not in self._chunks:
                insort(self._indexes, index)
            self._chunks[index] = self._chunks.get(index, 0) | ((1 << count) - 1) << bit
            start += count
        return again

    def __contains__(self, block: int) -> bool:
        index, bit = divmod(block, _CHUNK)
        return bool(self._chunks.get(index, 0) >> bit & 1 or bisect_right(self._ends, block) % 2)

    def runs(self, first: int, end: int | None = None) -> Iterator[Extent]:
        """Yield the runs of set bits in the range [first, end). By default, the range extends to the last block."""
        end = self._size if end is None else end
        found = heapq.merge(self._long_runs(first, end), self._short_runs(first, end))
        return _joined((max(start, first), min(stop, end)) for start, stop in found)

    def gaps(self, first: int, end: int | None = None) -> Iterator[Extent]:
        """Yield the runs of clear bits in the range [first, end). By default, the range extends to the last block."""
        end = self._size if end is None else end
        for run in self.runs(first, end):
            if run.start > first:
                yield Extent(first, run.start - first)
            first = run.last + 1
        if first < end:
            yield Extent(first, end - first)

    def _long_runs(self, first: int, end: int) -> Iterator[tuple[int, int]]:
        ends = self._ends
        for index in range(bisect_right(ends, first) & ~1, bisect_left(ends, end), 2):
            yield ends[index], ends[index + 1]

    def _short_runs(self, first: int, end: int) -> Iterator[tuple[int, int]]:
        indexes = self._indexes
        for index in indexes[bisect_left(indexes, first // _CHUNK) : bisect_right(indexes, end // _CHUNK)]:
            block = max(first, index * _CHUNK)
            bits = self._chunks[index] >> block % _CHUNK
            while bits and block < end:
                clear = (bits & -bits).bit_length() - 1
                bits >>= clear
                count = (~bits & (bits + 1)).bit_length() - 1
                yield block + clear, block + clear + count
                bits >>= count
                block += clear + count


def _joined(runs: Iterable[tuple[int, int]]) -> Iterator[Extent]:
    """Merge sorted (start, end) ranges that overlap or touch, and yield the results. Empty ranges are skipped."""
    first = 0
    end = 0
    for start, stop in runs:
        if start >= stop:
            continue
        if start > end:
            if end:
                yield Extent(first, end - first)
            first = start
        end = max(end, stop)
    if end:
        yield Extent(first, end - first)
