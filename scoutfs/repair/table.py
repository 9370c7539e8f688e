"""Table of all inodes: what directory entries and link counts need to know, in 38 bytes each."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator

from scoutfs.format.dirent import DirentType

_KIND = 0x0F
_UNLINKED = 0x10
_HAS_COPY = 0x20
ROOT = 1


class InodeTable:
    """Inodes in ascending order, by index.

    links: names of a file, or subdirectories of a directory
    sizes: length of all names in a directory
    last_pos: greatest position in a directory
    parents: inode number of the parent of a directory, 0 for none
    """

    def __init__(self) -> None:
        self.inos = array("Q")
        self._kinds = bytearray()
        self.links, self.sizes, self.last_pos, self.parents = array("I"), array("Q"), array("Q"), array("Q")

    def __len__(self) -> int:
        return len(self.inos)

    def add(self, ino: int, kind: DirentType, *, unlinked: bool = False, has_copy: bool = False) -> int:
        """Add an inode, usually behind all others; return its index."""
        index = len(self) if not self.inos or ino > self.inos[-1] else bisect_left(self.inos, ino)
        self.inos.insert(index, ino)
        self._kinds.insert(index, kind | (_UNLINKED if unlinked else 0) | (_HAS_COPY if has_copy else 0))
        for column in (self.links, self.sizes, self.last_pos, self.parents):
            column.insert(index, 0)
        return index

    def find(self, ino: int) -> int | None:
        """Return the index of an inode, None if it does not exist."""
        index = bisect_left(self.inos, ino)
        return index if index < len(self.inos) and self.inos[index] == ino else None

    def kind(self, index: int) -> DirentType:
        """Return the type of an inode."""
        return DirentType(self._kinds[index] & _KIND)

    def is_unlinked(self, index: int) -> bool:
        """Return True if the inode was recorded with no links."""
        return bool(self._kinds[index] & _UNLINKED)

    def has_copy(self, ino: int) -> bool:
        """Return True if the inode exists, and an archive has its contents."""
        index = self.find(ino)
        return index is not None and bool(self._kinds[index] & _HAS_COPY)

    def is_directory(self, ino: int) -> bool:
        """Return True if the inode exists and is a directory."""
        index = self.find(ino)
        return index is not None and self.kind(index) is DirentType.DIR

    def cycles(self) -> Iterator[int]:
        """Yield one directory of each cycle: its parents lead back to it, not to the root."""
        state = bytearray(len(self))
        for start in range(len(self)):
            path = []
            index: int | None = start
            while index is not None and not state[index] and self.parents[index]:
                state[index] = 1
                path.append(index)
                index = self.find(self.parents[index])
            if index is not None and state[index] == 1:
                yield self.inos[min(path[path.index(index) :])]
            for place in path:
                state[place] = 2
