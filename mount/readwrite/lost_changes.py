"""Changes that fences have discarded, and the callers that have been told (docs/design.md#lost-changes).  Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from scoutfs.files.namespace.links import Link

VOLUME = 0
"""Stand-in for an inode number in a sync of the whole volume."""

HEIRS_MAX = 10_000
"""Number of renamed files whose earlier names are remembered; a program may create a lost name again and again."""


@dataclass(slots=True)
class _Loss:
    """Loss of changes of one inode, or of any.

    threads: the threads that existed at the fence
    told: the callers that have got the error; a negative PID stands for all later threads and descendants of a process
    """

    threads: frozenset[int]
    told: set[int] = field(default_factory=set)


class LostChanges:
    """Losses by inode number, and the names that were lost with them.

    Linux reports a failed write-back once to every descriptor that was open.  That would miss programs that open a file
    only to sync it, so threads take the place of descriptors here.  Each thread that existed at the fence is told once.
    A later one, such as sync(1) in a script, asks on behalf of its process or its nearest ancestor that existed then.
    """

    def __init__(self) -> None:
        self._threads = frozenset[int]()
        self._losses: dict[int, _Loss] = {}
        self._names: dict[bytes, dict[int, set[int]]] = {}
        """By name and directory, the inodes that were given this name in a lost change."""
        self._inherited: dict[int, set[int]] = {}
        """For inodes that may no longer have a lost name, the inodes that had it before; the oldest first."""

    def fenced(self, threads: Iterable[int]) -> None:
        """Record a fence, and the threads whose changes it may have discarded."""
        self._threads = frozenset(threads)

    def add(self, ino: int) -> None:
        """Record that the last fence has discarded changes of an inode, or with `VOLUME` those of no inode."""
        for key in (ino, VOLUME):
            self._losses[key] = _Loss(self._threads)

    def add_name(self, link: Link) -> None:
        """Record that the last fence has discarded a new directory entry."""
        self.add(link.ino)
        self._names.setdefault(link.name, {}).setdefault(link.dir_ino, set()).add(link.ino)

    @property
    def has_names(self) -> bool:
        """True if any directory entry was lost."""
        return bool(self._names)

    def named(self, name: bytes) -> dict[int, set[int]]:
        """Return the inodes that have lost a name, by its directory."""
        return self._names.get(name, {})

    def inherit(self, ino: int, predecessors: set[int]) -> None:
        """Record that an inode stands for lost ones, whatever its name is from now on."""
        if predecessors:
            self._inherited[ino] = predecessors
            if len(self._inherited) > HEIRS_MAX:
                del self._inherited[next(iter(self._inherited))]

    def inherited_by(self, ino: int) -> set[int]:
        """Return what `inherit` has recorded for an inode."""
        return self._inherited.get(ino, set())

    def __contains__(self, ino: int) -> bool:
        return ino in self._losses

    def tell(self, inos: Iterable[int], callers: list[int], *, is_heard: bool = True) -> bool:
        """Return True if a sync has to fail, because its caller has not been told of a loss of one of these inodes.

        callers: the calling thread, its process, and then the ancestors of that
        is_heard: False for a call that cannot return an error, after which the caller counts as still not told
        """
        thread, *processes = callers
        must_fail = False
        for loss in filter(None, map(self._losses.get, inos)):
            if thread in loss.threads:
                caller = thread
            else:
                # callers whose ancestors cannot be seen count as one
                caller = -next((pid for pid in processes if pid in loss.threads), 0)
            must_fail |= caller not in loss.told
            if is_heard:
                loss.told.add(caller)
        return must_fail
