"""Lanes for files of different sizes, so that a file waits only behind others of its own class."""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator

from scoutfs.api import Inode
from scoutfs.archive.packs import BLOCK_SIZE

LIMITS = 16 << 20, 4 << 30
"""Bytes of data above which a file goes to the first lane, and to the second."""
WAITING_MAX = 5000
"""Number of files that wait in a lane for one kind of work.  Others stay in their queue until its next pass."""

Work = Callable[[Iterable[int]], None]
"""Work on files, given by their inode numbers."""


class SizeLanes:
    """Large files that the jobs have set aside, each lane for a thread of its own."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: list[dict[Work, dict[int, None]]] = [{} for _ in LIMITS]

    def divert(self, inodes: Iterable[Inode], work: Work) -> Iterator[int]:
        """Yield the numbers of the small files, and set the others aside for `work`."""
        for inode in inodes:
            exceeded = bisect_left(LIMITS, inode.online_blocks * BLOCK_SIZE)
            if not exceeded:
                yield inode.ino
                continue
            with self._lock:
                waiting = self._waiting[exceeded - 1].setdefault(work, {})
                if len(waiting) < WAITING_MAX:
                    waiting[inode.ino] = None

    def take(self, lane: int) -> list[tuple[Work, list[int]]]:
        """Empty a lane; return each kind of work with its files, in the order in which they came."""
        with self._lock:
            taken = self._waiting[lane]
            self._waiting[lane] = {}
        return [(work, list(inos)) for work, inos in taken.items()]
