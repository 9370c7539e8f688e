"""Compact set of inode numbers, using about one bit per inode.  Pure."""

from collections.abc import Iterable, Iterator

_GROUP = 1024
"""Number of consecutive inodes that share one integer."""


class InodeSet:
    """Set of inode numbers, which iterates in ascending order."""

    def __init__(self, inos: Iterable[int] = ()) -> None:
        self._groups: dict[int, int] = {}
        self.update(inos)

    def add(self, ino: int) -> None:
        """Add an inode number."""
        group, bit = divmod(ino, _GROUP)
        self._groups[group] = self._groups.get(group, 0) | 1 << bit

    def update(self, inos: Iterable[int]) -> None:
        """Add several inode numbers."""
        for ino in inos:
            self.add(ino)

    def discard(self, ino: int) -> None:
        """Remove an inode number if it is present."""
        group, bit = divmod(ino, _GROUP)
        if group in self._groups:
            self._groups[group] &= ~(1 << bit)

    def __contains__(self, ino: int) -> bool:
        group, bit = divmod(ino, _GROUP)
        return bool(self._groups.get(group, 0) >> bit & 1)

    def __iter__(self) -> Iterator[int]:
        for group, bits in sorted(self._groups.items()):
            yield from (group * _GROUP + bit for bit in range(bits.bit_length()) if bits >> bit & 1)

    def __sub__(self, other: InodeSet) -> InodeSet:
        rest = InodeSet()
        rest._groups = {group: bits & ~other._groups.get(group, 0) for group, bits in self._groups.items()}
        return rest
