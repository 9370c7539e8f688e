# cython: annotation_typing=False, auto_pickle=False
"""Dentries that the kernel may have cached, by directory.

Cython compiles this module with the types in `dentries.pxd`: requests call it for each name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial

_LATEST = 1024
"""Number of trailing bytes of a directory's names that are searched for a duplicate before a name is added.

Some programs create and remove the same few files over and over.
"""

_Names = defaultdict[int, bytearray]
"""Names by directory, packed into one buffer with a null byte before, between and after them.

A set would need five times as much memory.  A name may occur more than once.
"""


class CachedDentries:
    """Record of the dentries that the kernel may have cached, by directory.  Times are monotonic seconds.

    The kernel caches a dentry for at most `lifetime` seconds.  The record has two generations, and forgets a name one
    to three lifetimes after it was added, so its size is bounded by the request rate.
    """

    def __init__(self, lifetime: float) -> None:
        self._lifetime = lifetime
        self._rotate_at = float("-inf")
        self._recent = _no_names()
        self._older = _no_names()

    def add(self, dir_ino: int, name: bytes, now: float) -> None:
        """Record that the kernel may cache a dentry."""
        self.drop_expired(now)
        names = self._recent[dir_ino]
        added = name + b"\0"
        if names.rfind(b"\0" + added, -_LATEST) < 0:
            names += added

    def drop_expired(self, now: float) -> None:
        """Drop the generations whose dentries have all timed out."""
        if now < self._rotate_at:
            return
        # Every name in the recent generation was added before `_rotate_at`.
        self._older = self._recent if now < self._rotate_at + self._lifetime else _no_names()
        self._recent = _no_names()
        self._rotate_at = now + self._lifetime

    def has(self, dir_ino: int) -> bool:
        """Return True if the kernel may have dentries in a directory."""
        return dir_ino in self._recent or dir_ino in self._older

    def has_name(self, dir_ino: int, name: bytes) -> bool:
        """Return True if the kernel may have cached this dentry.  Scans all recorded names of the directory."""
        wanted = b"\0" + name + b"\0"
        return any(wanted in names.get(dir_ino, b"") for names in (self._recent, self._older))

    def has_any(self, dir_inos: Sequence[int]) -> bool:
        """Return True if the kernel may have dentries in any of these directories."""
        for names in (self._recent, self._older):
            fewer, more = (names, dir_inos) if len(names) < len(dir_inos) else (dir_inos, names)
            if any(ino in more for ino in fewer):
                return True
        return False

    def names(self, dir_ino: int) -> list[bytes]:
        """Return the names that the kernel may have cached in a directory."""
        joined = b"".join(names.get(dir_ino, b"") for names in (self._recent, self._older))
        return [name for name in set(joined.split(b"\0")) if name]

    def take(self, dir_inos: Iterable[int]) -> list[tuple[int, bytes]]:
        """Forget the dentries in these directories, and return them as (directory, name) pairs."""
        taken = []
        for ino in dir_inos:
            if self.has(ino):
                taken += [(ino, name) for name in self.names(ino)]
                self._recent.pop(ino, None)
                self._older.pop(ino, None)
        return taken


def _no_names() -> _Names:
    return _Names(partial(bytearray, 1))
