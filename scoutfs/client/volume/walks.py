"""Prediction of the locks that a program needs next while it visits the entries of a directory in order.  Pure.

Each directory may have a lock of its own, and `ls -l` or `rm -r` would wait for one after the other.  A lock that is
requested in vain may disturb another node.  So a walk never gets further ahead than it has come, and a program that
visits single entries gets no lock ahead.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from scoutfs.client.volume.ino_pools import INO_MAX
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP

AHEAD_MAX = 16
"""Maximum number of locks that are requested ahead of their use, by a walk or for the attributes in a listing."""

GROUPS_MAX = 16_384
"""Maximum number of lock groups whose place in a listing is remembered."""


@dataclass(slots=True)
class _Walk:
    """The lock groups of one listing, and how far a program has come in them.

    first: index at which the program began to visit the groups in order
    waited: index of the group that it has waited for last, or -1
    asked: index after the last group that was requested
    writes: True if it has needed that group for writing
    """

    dir_ino: int
    groups: list[int] = field(default_factory=list)
    first: int = 0
    waited: int = -1
    asked: int = 0
    writes: bool = False


class Walks:
    """The recent listings of a node.

    is_readable: returns True if the node can read an inode group without waiting
    """

    def __init__(self, is_readable: Callable[[int], bool]) -> None:
        self._is_readable = is_readable
        self._latest = _Walk(0)
        self._places: OrderedDict[int, tuple[_Walk, int]] = OrderedDict()

    def listed(self, dir_ino: int, inos: Iterable[int], *, is_first: bool) -> None:
        """Record the inode numbers of consecutive entries of a directory, with 0 for `.` and `..`.

        is_first: True if the entries begin a listing
        """
        if is_first or self._latest.dir_ino != dir_ino or len(self._latest.groups) >= GROUPS_MAX:
            self._latest = _Walk(dir_ino)
        walk = self._latest
        for group in dict.fromkeys(ino // LOCK_GROUP for ino in inos if 0 < ino <= INO_MAX):
            if group not in self._places or self._places[group][0] is not walk:
                self._places[group] = walk, len(walk.groups)
                self._places.move_to_end(group)
                walk.groups.append(group)
        while len(self._places) > GROUPS_MAX:
            self._places.popitem(last=False)

    def waits_for(self, group: int, mode: LockMode) -> tuple[Sequence[int], LockMode]:
        """Record that a task has to wait for a group's lock.  Return the groups to request with it, and their mode."""
        if group not in self._places:
            return (), mode
        walk, at = self._places[group]
        is_write = mode is LockMode.WRITE
        if walk.waited <= at < walk.asked:
            walk.writes |= is_write
            return (), mode
        wrote = walk.writes
        if walk.waited < 0 or not self._continues(walk, at):
            walk.first = at
        walk.waited, walk.writes = at, is_write
        walk.asked = at + 1 + min(at - walk.first, AHEAD_MAX)
        # A program that removes entries reads each one first.  Two requests would disturb the other node twice.
        return walk.groups[at + 1 : walk.asked], LockMode.WRITE if wrote else mode

    def _continues(self, walk: _Walk, at: int) -> bool:
        """Return True if a program can have come to index `at` in order, without another wait."""
        return walk.asked <= at <= walk.asked + AHEAD_MAX and all(map(self._is_readable, walk.groups[walk.asked : at]))
