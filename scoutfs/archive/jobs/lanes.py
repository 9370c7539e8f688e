"""Separate queues (lanes) for large files, so that small files never wait for a long transfer."""

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator

from scoutfs.api import Inode
from scoutfs.archive.targets.packs import BLOCK_SIZE

LIMITS = 16 << 20, 4 << 30
"""Sizes in bytes above which a file goes to the first lane and to the second lane."""
WAITING_MAX = 5000
"""Maximum number of files per lane and kind of work.  Further files stay in their work queue until the next pass."""

Work = Callable[[Iterable[int]], None]
"""Function that processes files, given their inode numbers."""


class SizeLanes:
    """Queues of large files that the background jobs have set aside.  Each lane is drained by its own thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: list[dict[Work, dict[int, None]]] = [{} for _ in LIMITS]

    def divert(self, inodes: Iterable[Inode], work: Work) -> Iterator[int]:
        """Yield the inode numbers of the small files, and queue the large ones for `work` in their lanes."""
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
        """Empty a lane, and return (work, inode numbers in arrival order) for each kind of work."""
        with self._lock:
            taken = self._waiting[lane]
            self._waiting[lane] = {}
        return [(work, list(inos)) for work, inos in taken.items()]
