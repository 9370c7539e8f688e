"""Index of one file's locks by byte range, in which a search does not pass the locks on other bytes.  Pure.

It is an interval tree with fixed centers.  A lock's level is the logarithm of the smallest aligned block of bytes that
contains it.  So all locks of one level and block contain the middle of that block, and one of their ends decides
whether they reach a given byte.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter

from scoutfs.format.file_locks import EXCLUSIVE, Lock, Owner

_Edges = list[tuple[int, Owner]]
"""Sorted first or last bytes of locks, with their owners."""


class Intervals:
    """Byte ranges of the locks on one file."""

    def __init__(self, locks: Iterable[Lock]) -> None:
        self._edges: dict[tuple[bool, int, int], tuple[_Edges, _Edges]] = {}
        """First and last bytes by (is_flock, mode, level)."""
        self.replace((), locks)

    def replace(self, removed: Iterable[Lock], added: Iterable[Lock]) -> None:
        """Remove some locks, and add others."""
        for lock in removed:
            starts, ends = self._edges_like(lock)
            del starts[bisect_left(starts, (lock.start, lock.owner))]
            del ends[bisect_left(ends, (lock.end, lock.owner))]
        for lock in added:
            starts, ends = self._edges_like(lock)
            insort(starts, (lock.start, lock.owner))
            insort(ends, (lock.end, lock.owner))

    def rivals(self, lock: Lock) -> Iterator[Owner]:
        """Yield, once each, the owners whose locks of the same kind overlap `lock`, unless both are shared."""
        seen = set()
        for (is_flock, mode, level), (starts, ends) in self._edges.items():
            if is_flock == lock.owner.is_flock and EXCLUSIVE in (mode, lock.mode):
                for owner in _overlapping(lock, 1 << level, starts, ends):
                    if owner not in seen:
                        seen.add(owner)
                        yield owner

    def _edges_like(self, lock: Lock) -> tuple[_Edges, _Edges]:
        level = (lock.start ^ lock.end).bit_length()
        return self._edges.setdefault((lock.owner.is_flock, lock.mode, level), ([], []))


def _overlapping(lock: Lock, block_size: int, starts: _Edges, ends: _Edges) -> Iterator[Owner]:
    """Yield the owners of the locks of one level that overlap `lock`, possibly more than once."""
    block = lock.start - lock.start % block_size
    if lock.start >= block + block_size // 2:
        block += block_size
        yield from _between(ends, lock.start, block)
    yield from _between(starts, block, lock.end + 1)


def _between(edges: _Edges, first: int, stop: int) -> Iterator[Owner]:
    found = map(edges.__getitem__, range(bisect_left(edges, (first,)), bisect_left(edges, (stop,))))
    return (owner for owner, _ in groupby(found, itemgetter(1)))  # one owner can have thousands in a row
