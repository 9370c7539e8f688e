"""Byte ranges written by direct I/O whose cached pages are stale until they are invalidated.

If a program stores to such a page through a mapping, the kernel writes back the whole page, stale bytes included.
"""

import threading
from collections.abc import Iterable

Ranges = list[tuple[int, int]]
"""Byte ranges as (start, end) pairs."""


class StaleRanges:
    """Byte ranges in which a file is newer than the kernel's cached pages, by inode and writer.

    A *writer* is any object that identifies one request.  Operations call these methods as part of their atomic change.
    Some operations run in worker threads while the event loop invalidates pages, hence the mutex.
    """

    def __init__(self) -> None:
        self._newer: dict[int, dict[object, Ranges]] = {}
        self._mutex = threading.Lock()

    def written(self, ino: int, writer: object, start: int, end: int) -> None:
        """Record that `writer` has written a byte range directly, bypassing the page cache."""
        with self._mutex:
            self._newer.setdefault(ino, {}).setdefault(writer, []).append((start, end))

    def in_pages(self, ino: int, start: int, end: int) -> None:
        """Record that the cached pages of a byte range are current again, after a READ or a cached WRITE."""
        with self._mutex:
            for ranges in self._newer.get(ino, {}).values():
                ranges[:] = _without(ranges, start, end)

    def dropped(self, ino: int, writer: object) -> None:
        """Forget the ranges of `writer`, because their pages have been invalidated or because it wrote nothing."""
        with self._mutex:
            writers = self._newer.get(ino, {})
            writers.pop(writer, None)
            if not writers:
                self._newer.pop(ino, None)

    def of(self, ino: int, writer: object) -> Ranges:
        """Return the ranges that `writer` has written and whose cached pages may still be stale."""
        with self._mutex:
            return list(self._newer.get(ino, {}).get(writer, ()))

    def stored(self, ino: int, start: int, end: int) -> Ranges:
        """Return the parts of a dirty range that may be written back, namely those that no direct write has changed."""
        ranges = [(start, end)]
        with self._mutex:
            for newer in self._newer.get(ino, {}).values():
                for one in newer:
                    ranges = _without(ranges, *one)
        return ranges


def _without(ranges: Iterable[tuple[int, int]], start: int, end: int) -> Ranges:
    """Return `ranges` with the bytes from `start` to `end` removed, sorted."""
    left = ((at, min(stop, start)) for at, stop in ranges)
    right = ((max(at, end), stop) for at, stop in ranges)
    return sorted((at, stop) for at, stop in (*left, *right) if at < stop)
