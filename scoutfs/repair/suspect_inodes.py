"""Inodes that may have been affected by damage, and the reasons for which a repair lists them in its report."""

import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from enum import IntFlag
from itertools import groupby
from typing import NamedTuple

from scoutfs.format.keys import Key, Zone
from scoutfs.fsck.logs import CheckedLogTree
from scoutfs.host.sorter import Sorter
from scoutfs.locks.ranges import LOCK_GROUP, inode_lock

_NOTE = struct.Struct(">QHQ")
_FILE = struct.Struct(">QH")
_MAX = 2**64 - 1


class Ranges:
    """A set of keys, built from inclusive ranges that may overlap."""

    def __init__(self, ranges: Iterable[tuple[Key, Key]]) -> None:
        self._starts: list[Key] = []
        self._ends: list[Key] = []
        for start, end in sorted(ranges):
            if self._ends and start <= self._ends[-1]:
                self._ends[-1] = max(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def __contains__(self, key: Key) -> bool:
        return self.overlaps(key, key)

    def overlaps(self, first: Key, last: Key) -> bool:
        """Return True if any key from `first` to `last` is in the set."""
        index = bisect_right(self._starts, last) - 1
        return index >= 0 and first <= self._ends[index]


class Doubts:
    """The set of inodes whose surviving items may be outdated or incomplete.

    The items of every other inode are known to be current and complete.
    """

    def __init__(self) -> None:
        self._ranges: list[tuple[Ranges, CheckedLogTree | None]] = []
        self._group: tuple[int, list[Ranges]] | None = None  # cache: the last inode group, and the ranges that apply

    def add(self, ranges: Ranges, tree: CheckedLogTree | None = None) -> None:
        """Add the inodes with keys in `ranges`, except those that the bloom filter of the log tree `tree` rules out."""
        if ranges:
            self._ranges.append((ranges, tree))
            self._group = None

    def __bool__(self) -> bool:
        return bool(self._ranges)

    def __contains__(self, ino: object) -> bool:
        if not self._ranges or not isinstance(ino, int):
            return False
        if self._group is None or self._group[0] != ino // LOCK_GROUP:
            start = inode_lock(ino).start
            possible = [ranges for ranges, tree in self._ranges if tree is None or not tree.bloom_lacks(start)]
            self._group = ino // LOCK_GROUP, possible
        first = Key(Zone.FS, ino)
        last = Key(Zone.FS, ino, 255, _MAX, _MAX, 255)
        return any(ranges.overlaps(first, last) for ranges in self._group[1])


class Reason(IntFlag):
    """A reason why a file is listed in the report of a repair."""

    LOST = 1
    """The inode is lost; only its name or its entry in the inode index survived."""
    OLDER = 2
    """The file may have reverted to an older state, because its inode is in `Doubts`."""
    LOST_DATA = 4
    """Some extents were lost or had to be removed."""
    SHARED_DATA = 8
    """Some of its blocks also had another owner, and it is unknown which owner was right."""
    LOST_ATTRIBUTES = 16
    """The inode item was lost, and was recreated with default attributes."""
    CHANGED_ATTRIBUTES = 32
    """Corrupt attributes were changed or removed."""
    CHANGED_NAME = 64
    """One of the file's names was changed or removed."""
    LOST_FOUND = 128
    """The inode had no name, and was linked into lost+found."""
    OVERWRITTEN = 256
    """The file has data in a part of the data device that was erased or overwritten."""
    UNPROVEN = 512
    """The file has data, and the data device might belong to another volume, or be erased in more places."""
    OFFLINE = 1024
    """Some extents were lost or removed, but an archive has their data, so those blocks are now offline."""


class AffectedFile(NamedTuple):
    """A file listed in the report of a repair.  `path` starts with a slash, or is empty if no path is known."""

    ino: int
    reasons: Reason
    path: bytes


class AffectedFiles:
    """The list of affected files, kept in bounded memory.  Call `add` for each, then `find_paths`, then iterate."""

    def __init__(self) -> None:
        self._notes = Sorter()
        self._files = Sorter()

    def add(self, ino: int, reason: Reason) -> None:
        """List an inode that exists in the repaired volume, for the given reason."""
        self._notes.add(_NOTE.pack(ino, reason, 0))

    def add_lost(self, ino: int, directory: int, name: bytes) -> None:
        """List an inode that was lost, with its former directory and name."""
        self._notes.add(_NOTE.pack(ino, Reason.LOST, directory) + name)

    def add_vanished(self, ino: int, directory: int, name: bytes) -> None:
        """List a lost inode with a name that may be outdated, or with directory 0.  `add_lost` replaces that name."""
        self._notes.add(_NOTE.pack(ino, Reason.LOST | Reason.OLDER, directory) + name)

    def find_paths(self, paths_of: Callable[[int], list[bytes]]) -> None:
        """Resolve the listed inodes to paths.  `paths_of` returns the paths of an inode in the repaired volume."""
        directories = {_NOTE.unpack_from(note)[2] for note in self._notes}
        lost_directories: dict[int, tuple[int, bytes]] = {}
        for note in self._notes:
            ino, _, directory = _NOTE.unpack_from(note)
            if directory and ino in directories:
                lost_directories.setdefault(ino, (directory, note[_NOTE.size :]))

        def paths_in(directory: int, name: bytes) -> list[bytes]:
            for _ in lost_directories:  # outdated names can form a cycle
                if directory not in lost_directories:
                    break
                directory, parent_name = lost_directories[directory]
                name = parent_name + b"/" + name
            return [path.rstrip(b"/") + b"/" + name for path in paths_of(directory)]

        for _, group in groupby(self._notes, key=lambda note: note[:8]):
            reasons = 0
            paths: list[bytes] = []
            for note in group:
                ino, reason, directory = _NOTE.unpack_from(note)
                reasons |= reason
                if directory and not (paths and reason & Reason.OLDER):
                    paths += paths_in(directory, note[_NOTE.size :])
            if reasons & Reason.LOST:
                reasons = Reason.LOST
            for path in paths or paths_of(ino) or [b""]:
                self._files.add(_FILE.pack(ino, reasons) + path)
        self._notes.close()

    def __iter__(self) -> Iterator[AffectedFile]:
        """Yield the files in order of inode number, once for each path."""
        for record in self._files:
            ino, reasons = _FILE.unpack_from(record)
            yield AffectedFile(ino, Reason(reasons), record[_FILE.size :])
