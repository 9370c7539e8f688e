"""Free data blocks that a node sets aside for growing files, to keep them contiguous (spec 06 §5.7).  Pure.

A *window* exists only in memory.  Its blocks never belong to the file, and every commit records them as free.  So
neither a close nor a crash has anything to free, and any other allocation can take them when space is short.
"""

from scoutfs.format.extent import Extent

WINDOWS_MAX = 1024
"""Maximum number of windows.  Each one that is in use costs a commit the insertion of an extent."""


class Windows:
    """A node's windows, by inode number.  They outlast its transactions.

    A window is *held* while the open transaction has taken its blocks out of the tree of available blocks.  Otherwise
    it only says where the file should continue, and its blocks may be gone.

    held: the held windows, least recently used first
    blocks: number of blocks in `held`
    """

    def __init__(self) -> None:
        self.held: dict[int, Extent] = {}
        self.blocks = 0
        self.earlier: dict[int, Extent] = {}
        """The windows that are not held, least recently used first."""
        self._owners: dict[int, int] = {}
        """Inode number by the first block of its window."""
        self._finished: list[int] = []

    def owner(self, blkno: int) -> int | None:
        """Return the file whose window begins at a block, or None."""
        return self._owners.get(blkno)

    def hold(self, ino: int, window: Extent) -> None:
        """Give a held window to a file that has no window."""
        if (other := self.owner(window.start)) is not None:
            assert other in self.earlier
            self.remove(other)
        self.held[ino] = window
        self.blocks += window.length
        self._owners[window.start] = ino

    def remove(self, ino: int) -> Extent | None:
        """Remove the window of a file.  If it was held, return its blocks, which then belong to the caller."""
        held = self.held.pop(ino, None)
        if (window := held or self.earlier.pop(ino, None)) is not None:
            del self._owners[window.start]
        if held is not None:
            self.blocks -= held.length
        return held

    def finish(self, ino: int) -> None:
        """Note that a file is complete.  Unlike the other methods, this one does not need the metadata mutex."""
        if ino in self.held or ino in self.earlier:
            self._finished.append(ino)

    def remove_unwanted(self) -> list[Extent]:
        """Remove the windows of complete files, and the oldest beyond `WINDOWS_MAX`; return those that were held."""
        removed = []
        while self._finished or len(self.held) + len(self.earlier) > WINDOWS_MAX:
            ino = self._finished.pop() if self._finished else next(iter(self.earlier or self.held))
            if (held := self.remove(ino)) is not None:
                removed.append(held)
        return removed

    def let_go(self) -> list[Extent]:
        """Return the blocks of all held windows for a commit, and remember only their places."""
        held = list(self.held.values())
        self.earlier |= self.held
        self.held = {}
        self.blocks = 0
        return held
