"""Inodes that a repair cannot vouch for, and the reasons that its report gives."""

from __future__ import annotations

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
    """Set of keys, given by ranges that may overlap."""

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
    """Set of the inodes whose surviving items may be outdated, or not all of their items.

    All items of all other inodes are current.
    """

    def __init__(self) -> None:
        self._ranges: list[tuple[Ranges, CheckedLogTree | None]] = []
        self._group: tuple[int, list[Ranges]] | None = None

    def add(self, ranges: Ranges, tree: CheckedLogTree | None = None) -> None:
        """Add the inodes with keys in `ranges`, but not those that the bloom filter of the log tree `tree` excludes."""
        if ranges:
            self._ranges.append((ranges, tree))
            self._group = None

    def __contains__(self, ino: object) -> bool:
        if not self._ranges or not isinstance(ino, int):
            return False
        if self._group is None or self._group[0] != ino // LOCK_GROUP:
            start = inode_lock(ino).start
            possible = [ranges for ranges, tree in self._ranges if tree is None or not tree.bloom_lacks(start)]
            self._group = ino // LOCK_GROUP, possible
        first, last = Key(Zone.FS, ino), Key(Zone.FS, ino, 255, _MAX, _MAX, 255)
        return any(ranges.overlaps(first, last) for ranges in self._group[1])


class Reason(IntFlag):
    """Reason why a file is in the report."""

    LOST = 1
    """Only a name was left of the inode."""
    OLDER = 2
    """The inode is in `Doubts`."""
    LOST_DATA = 4
    """Extents are lost, or were removed."""
    SHARED_DATA = 8
    """Blocks had another owner too, and nothing tells which one is right."""
    LOST_ATTRIBUTES = 16
    """The item of the inode is lost."""
    CHANGED_ATTRIBUTES = 32
    """Damaged attributes were changed or removed."""
    CHANGED_NAME = 64
    """A name was changed or removed."""
    LOST_FOUND = 128
    """The inode had no name."""
    OVERWRITTEN = 256
    """The file has data in a part of the data device that was erased or overwritten."""
    UNPROVEN = 512
    """The file has data, and the data device may be that of another volume."""
    OFFLINE = 1024
    """Extents are lost, or were removed, but an archive has the data: these blocks are offline now."""


class NamedFile(NamedTuple):
    """File in the report; `path` starts with a slash, and is empty if none is known."""

    ino: int
    reasons: Reason
    path: bytes


class Named:
    """Files for the report, in limited memory: call `add` for all, then `find_paths`, then iterate."""

    def __init__(self) -> None:
        self._notes, self._files = Sorter(), Sorter()

    def add(self, ino: int, reason: Reason) -> None:
        """Add a reason for an inode that the repaired volume has."""
        self._notes.add(_NOTE.pack(ino, reason, 0))

    def add_lost(self, ino: int, directory: int, name: bytes) -> None:
        """Add an inode that is lost, with the name that it had."""
        self._notes.add(_NOTE.pack(ino, Reason.LOST, directory) + name)

    def find_paths(self, paths_of: Callable[[int], list[bytes]]) -> None:
        """Look up all files; `paths_of` returns the paths of an inode in the repaired volume."""
        for _, group in groupby(self._notes, key=lambda note: note[:8]):
            reasons, paths = 0, []
            for note in group:
                ino, reason, directory = _NOTE.unpack_from(note)
                reasons |= reason
                if directory:
                    paths += [path.rstrip(b"/") + b"/" + note[_NOTE.size :] for path in paths_of(directory)]
            if reasons & Reason.LOST:
                reasons = Reason.LOST
            for path in paths or paths_of(ino) or [b""]:
                self._files.add(_FILE.pack(ino, reasons) + path)
        self._notes.close()

    def __iter__(self) -> Iterator[NamedFile]:
        """Yield the files by inode number, once for each path."""
        for record in self._files:
            ino, reasons = _FILE.unpack_from(record)
            yield NamedFile(ino, Reason(reasons), record[_FILE.size :])
