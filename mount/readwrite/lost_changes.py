"""Changes that fences have discarded, and the syncs that have to report them (docs/design.md#rejoining).  Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable


class LostChanges:
    """Losses by inode number; None stands for the whole volume.

    Linux reports a failed write-back to every descriptor that was open, and to a new one if nobody has been told.  The
    kernel does not name the descriptors of directories, so threads take their place here: each that existed at the
    fence, and as one those that its process has started since.
    """

    def __init__(self) -> None:
        self._threads = frozenset[int]()
        self._losses: dict[int | None, tuple[frozenset[int], set[int]]] = {}
        """The threads that existed at the fence, and those that have been told; a negative PID for later threads."""

    def fenced(self, threads: Iterable[int]) -> None:
        """Record a fence, and the threads whose changes it may have discarded."""
        self._threads = frozenset(threads)

    def add(self, ino: int) -> None:
        """Record that the last fence has discarded changes of an inode."""
        for key in (ino, None):
            self._losses[key] = self._threads, set()

    def tell(self, ino: int | None, tid: int, process_of: Callable[[int], int]) -> bool:
        """Return True if this sync of the thread `tid` has to fail."""
        if (loss := self._losses.get(ino)) is None:
            return False
        threads, told = loss
        caller = tid if tid in threads else -process_of(tid)
        if told and (caller in told or abs(caller) not in threads):
            return False
        told.add(caller)
        return True
