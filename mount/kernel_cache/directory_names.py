"""Names under which the kernel has cached directories, so that a fence detaches no mount below them (spec 05 §10.5).

When Linux looks a cached name up again and the LOOKUP fails, most versions drop the dentry and detach all mounts below
it, in every container.  But a fenced node fails all requests until it has rejoined.  So it answers a LOOKUP of a cached
directory with the inode that Linux has, without attributes.  The call fails at its next step, the GETATTR of that
directory.
"""

from __future__ import annotations

CALLERS_MAX = 1000
"""Number of threads that are remembered; one that has entered a mount may never send the GETATTR."""

_Name = tuple[int, bytes]
"""Inode number of the parent, and the name in it."""


class DirectoryNames:
    """Last name of each directory that the kernel has cached.  It passes from one life of a node to the next.

    unverified: by thread, the directory that its last LOOKUP has returned although the name could not be read
    """

    def __init__(self) -> None:
        self._inos: dict[_Name, int] = {}
        self._names: dict[int, _Name] = {}
        self.unverified: dict[int, int] = {}

    def add(self, parent_ino: int, name: bytes, ino: int) -> None:
        """Record that the kernel has a directory under a name."""
        self.remove(ino)
        if (replaced := self.find(parent_ino, name)) is not None:
            self.remove(replaced)
        self._inos[parent_ino, name] = ino
        self._names[ino] = parent_ino, name

    def remove(self, ino: int) -> None:
        """Record that the kernel has forgotten an inode, which need not be a directory."""
        if (name := self._names.pop(ino, None)) is not None:
            del self._inos[name]

    def find(self, parent_ino: int, name: bytes) -> int | None:
        """Return the directory that the kernel has under a name, None if there is none."""
        return self._inos.get((parent_ino, name))

    def renamed(self, old: _Name, new: _Name, *, is_exchange: bool) -> None:
        """Record that the kernel moves a dentry, or swaps two."""
        moved, other = self.find(*old), self.find(*new)
        if moved is not None:
            self.add(*new, moved)
        if other is not None and is_exchange:
            self.add(*old, other)

    def returned_unverified(self, pid: int, ino: int) -> None:
        """Record an entry of `unverified`."""
        self.unverified[pid] = ino
        if len(self.unverified) > CALLERS_MAX:
            del self.unverified[next(iter(self.unverified))]
