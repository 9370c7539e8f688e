"""Record of the changes that fences discarded, and of the callers notified.  Pure.

See docs/internals/design.md#lost-changes.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from scoutfs.files.namespace.links import Link

VOLUME = 0
"""Pseudo inode number that stands for the whole volume."""

HEIRS_MAX = 10_000
"""Maximum number of renamed files whose inherited losses are kept.  A program may recreate a lost name many times."""


@dataclass(slots=True)
class _Loss:
    """Loss of changes to one inode, or to the volume as a whole.

    threads: threads that existed at the time of the fence
    told: callers that have received the error.  A negated PID stands for all threads and descendants that the process
        started after the fence.
    """

    threads: frozenset[int]
    told: set[int] = field(default_factory=set)


class LostChanges:
    """Record of losses by inode number, and of the directory entries that were lost with them.

    Linux reports a failed write-back once to every descriptor that was open at the time.  That would miss programs that
    open a file only to sync it, so this class tracks threads instead.  Each thread that existed at the fence gets the
    error once.  A newer thread, such as sync(1) in a script, acts on behalf of its process or of its nearest ancestor
    that existed at the fence.  Threads outside the node's PID namespace all have the ID 0, so they always get it.
    """

    def __init__(self) -> None:
        self._threads = frozenset[int]()
        self._losses: dict[int, _Loss] = {}
        self._names: dict[bytes, dict[int, set[int]]] = {}
        """{name: {directory: inodes}} for the directory entries whose creation was lost."""
        self._inherited: dict[int, set[int]] = {}
        """Lost inodes that each renamed or linked file has replaced, by the file's inode number, oldest first."""

    def fenced(self, threads: Iterable[int]) -> None:
        """Record a fence, and the threads whose changes it may have discarded."""
        self._threads = frozenset(threads)

    def add(self, ino: int) -> None:
        """Record that the last fence discarded changes to an inode.  Pass `VOLUME` for changes to no specific inode."""
        for key in (ino, VOLUME):
            self._losses[key] = _Loss(self._threads)

    def add_name(self, link: Link) -> None:
        """Record that the last fence discarded a newly created directory entry."""
        self.add(link.ino)
        self._names.setdefault(link.name, {}).setdefault(link.dir_ino, set()).add(link.ino)

    @property
    def has_names(self) -> bool:
        """True if any directory entry was lost."""
        return bool(self._names)

    def named(self, name: bytes) -> dict[int, set[int]]:
        """Return {directory: inodes} for the lost directory entries with this name."""
        return self._names.get(name, {})

    def inherit(self, ino: int, predecessors: set[int]) -> None:
        """Record that the file `ino` has replaced the lost inodes `predecessors`, even if it is renamed later."""
        if predecessors:
            self._inherited[ino] = predecessors
            if len(self._inherited) > HEIRS_MAX:
                del self._inherited[next(iter(self._inherited))]

    def inherited_by(self, ino: int) -> set[int]:
        """Return the lost inodes that a file has replaced, as recorded by `inherit`."""
        return self._inherited.get(ino, set())

    def __contains__(self, ino: int) -> bool:
        return ino in self._losses

    def tell(self, inos: Iterable[int], callers: list[int], *, is_heard: bool = True) -> bool:
        """Return True if a sync must fail because one of these inodes has a loss not yet reported to the caller.

        callers: IDs of the calling thread, its process, and that process's ancestors, in this order
        is_heard: True to mark the loss as reported; False for a call that cannot return an error
        """
        thread, *processes = callers
        must_fail = False
        for loss in filter(None, map(self._losses.get, inos)):
            if thread in loss.threads:
                caller = thread
            else:
                # All callers without a visible ancestor share the ID 0.
                caller = -next((pid for pid in processes if pid in loss.threads), 0)
            must_fail |= not thread or caller not in loss.told
            if is_heard and thread:
                loss.told.add(caller)
        return must_fail
