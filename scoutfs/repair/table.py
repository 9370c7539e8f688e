"""Compact table of all inodes (38 bytes each), with the facts needed to rebuild directories and link counts."""

from array import array
from bisect import bisect_left
from collections.abc import Iterator

from scoutfs.format.dirent import DirentType

_KIND = 0x0F
_UNLINKED = 0x10
_HAS_COPY = 0x20
ROOT = 1


class InodeTable:
    """All inodes, sorted by number and stored as parallel arrays.  `find` returns an inode's index in them.

    links: the number of names of a file, or the number of subdirectories of a directory
    sizes: the total length of the names in a directory
    last_pos: the highest entry position in a directory
    parents: the inode number of a directory's parent, or 0 if it has none
    """

    def __init__(self) -> None:
        self.inos = array("Q")
        self._kinds = bytearray()
        self.links = array("I")
        self.sizes = array("Q")
        self.last_pos = array("Q")
        self.parents = array("Q")

    def __len__(self) -> int:
        return len(self.inos)

    def add(self, ino: int, kind: DirentType, *, unlinked: bool = False, has_copy: bool = False) -> int:
        """Insert an inode and return its index.  This is fastest if inodes are added in ascending order."""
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
        """Return True if the inode's stored link count was 0."""
        return bool(self._kinds[index] & _UNLINKED)

    def has_copy(self, ino: int) -> bool:
        """Return True if the inode exists, and an archive has its contents."""
        index = self.find(ino)
        return index is not None and bool(self._kinds[index] & _HAS_COPY)

    def is_directory(self, ino: int) -> bool:
        """Return True if the inode exists and is a directory."""
        index = self.find(ino)
        return index is not None and self.kind(index) is DirentType.DIR

    def cycles(self) -> Iterator[dict[int, int]]:
        """Yield each cycle of directories that are their own ancestors, as {directory: parent}."""
        # The state of each directory: 0 if unvisited, 1 if on the current path, 2 if finished.
        state = bytearray(len(self))
        for start in range(len(self)):
            path = []
            index: int | None = start
            while index is not None and not state[index] and self.parents[index]:
                state[index] = 1
                path.append(index)
                index = self.find(self.parents[index])
            if index is not None and state[index] == 1:
                yield {self.inos[place]: self.parents[place] for place in path[path.index(index) :]}
            for place in path:
                state[place] = 2
