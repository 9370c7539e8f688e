# cython: annotation_typing=False, auto_pickle=False
"""Reads whose times are not stored yet, and the rules for storing them (docs/internals/design.md#access-times).  Pure.

The time of a read is in nanoseconds since 1970, like those of an inode.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from operator import attrgetter

from scoutfs.files.inode_item import InodeItem
from scoutfs.host.memory import scaled
from scoutfs.locks.ranges import LOCK_GROUP

HOUR = 3600 * 10**9
"""Age of an atime from which it is updated along with another one in its lock group."""
DAY = 24 * HOUR
"""Age of an atime from which a read makes it due."""
READS_MAX = scaled(40_000)
"""Maximum number of pending reads.  Further ones are ignored."""

_NOT_SET_BY_UTIMES = attrgetter("mode", "uid", "gid", "nlink", "size", "data_version")


def is_newer(time: int, seen: InodeItem, atime: int, age: int) -> bool:
    """Return True if a read of the inode `seen` replaces `atime`, by the rule of `relatime` with `age` for its day.

    Unlike in Linux, an mtime or ctime in the future does not count.  Each read would move the lock otherwise.
    """
    return time - atime >= age or (atime < time and (atime <= seen.ctime <= time or atime <= seen.mtime <= time))


class PendingRead:
    """The latest read of a file.

    seen: the inode at that time
    generation: that of its cluster lock at that time, or 0 if unknown
    """

    def __init__(self, time: int, seen: InodeItem, generation: int) -> None:
        self.time = time
        self.seen = seen
        self.generation = generation

    def applies_to(self, inode: InodeItem, generation: int) -> bool:
        """Return True if the file still has a name, and no other node can have set its atime with utimes(2) since.

        Such a call may have set the very value that the read saw, so any unexplained change counts as one.
        """
        seen = self.seen
        if not inode.nlink:
            return False
        if (generation and generation == self.generation) or (inode.version, inode.ctime) == (seen.version, seen.ctime):
            return True
        is_by_archiver = inode.ctime == seen.ctime
        is_one_other_call = inode.version == seen.version + 1 and _NOT_SET_BY_UTIMES(inode) != _NOT_SET_BY_UTIMES(seen)
        return inode.atime == seen.atime and (is_by_archiver or is_one_other_call)


class PendingReads:
    """Pending reads by lock group.  A group is *due* if one of its reads is."""

    def __init__(self) -> None:
        self.due_since: dict[int, int] = {}
        """For each due group, the time of the read that made it due."""
        self._groups: dict[int, dict[int, PendingRead]] = {}
        self._not_due = OrderedDict[int, None]()
        self._count = 0

    @property
    def is_crowded(self) -> bool:
        """True if the due groups must be stored now, to keep room for further reads."""
        return self._count > READS_MAX * 3 // 4

    def of(self, group: int) -> Mapping[int, PendingRead]:
        """Return the reads of a group, by inode number."""
        return self._groups.get(group, {})

    def add(self, read: PendingRead) -> None:
        """Record a read in place of any earlier one of the file."""
        ino = read.seen.ino
        group = ino // LOCK_GROUP
        reads = self._groups.get(group)
        if reads is None or ino not in reads:
            if self._count >= READS_MAX:
                return
            self._count += 1
        if reads is None:
            reads = self._groups[group] = {}
            self._not_due[group] = None
        reads[ino] = read
        if group in self._not_due and is_newer(read.time, read.seen, read.seen.atime, DAY):
            del self._not_due[group]
            self.due_since[group] = read.time
        if self._not_due and self.is_crowded:
            oldest, _ = self._not_due.popitem(last=False)
            self._count -= len(self._groups.pop(oldest))

    def forget(self, ino: int) -> None:
        """Drop the read of a file, if there is one."""
        group = ino // LOCK_GROUP
        if ino in self.of(group):
            del self._groups[group][ino]
            self._count -= 1
            if not self._groups[group]:
                self.settle(group, {})

    def settle(self, group: int, done: Mapping[int, PendingRead]) -> None:
        """Drop the reads of a group that have been dealt with.  Those that came in the meantime start anew."""
        reads = self._groups.pop(group, {})
        self._count -= len(reads)
        self._not_due.pop(group, None)
        self.due_since.pop(group, None)
        for ino, read in reads.items():
            if done.get(ino) is not read:
                self.add(read)
