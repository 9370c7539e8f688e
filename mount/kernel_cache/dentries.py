# cython: annotation_typing=False, auto_pickle=False
"""Dentries that the kernel may have cached, by directory.

Cython compiles this module with the types in `dentries.pxd`: requests call it for each name.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

NAMES_MAX = 200_000
"""Maximum number of tracked dentries, without those that are being expired; bounds the memory for them.

At least half of them are always the latest: find, du and rm read up to 100,000 names before they use the first one.
There may be as many more for directories: otherwise the kernel would look them up again for each file below.
"""

_LATEST = 1024
"""Size in bytes of the latest names of a directory, which are not added again: some programs create and remove the same
few files again and again."""

_Names = defaultdict[int, bytearray]
"""Names by directory, with a null byte before, between and after them: a set would need five times as much memory.  A
name may be repeated."""


class CachedDentries:
    """Dentries with a timeout, by directory, in generations.

    The kernel caches a dentry for `lifetime` seconds.  Entries are dropped here one to two lifetimes after they were
    added.  If there are too many, the caller has to expire the oldest ones.

    expire_surplus: called when dentries are to be expired; they are tracked until the caller calls `surplus_expired`
    """

    def __init__(self, lifetime: float, expire_surplus: Callable[[], None]) -> None:
        self._lifetime, self._expire_surplus, self._rotate_at = lifetime, expire_surplus, float("-inf")
        self._recent, self._older, self._surplus = _no_names(), _no_names(), _no_names()
        self._count = self._older_count = 0
        self._is_expiring = False

    def hand_out(self, dir_ino: int, name: bytes, now: float, is_directory: bool = False) -> bool:
        """Record that the kernel may cache a dentry; return False if there are too many and it must not.

        is_directory: the dentry is that of a directory
        """
        if not self.has_room(now) and not (is_directory and self._count + self._older_count < 2 * NAMES_MAX):
            return False
        self.add(dir_ino, name)
        return True

    def add(self, dir_ino: int, name: bytes) -> None:
        """Record a dentry, even if there are too many."""
        names, added = self._recent[dir_ino], name + b"\0"
        if names.rfind(b"\0" + added, -_LATEST) < 0:
            names += added
            self._count += 1

    def has_room(self, now: float) -> bool:
        """Return True if the kernel may cache one more dentry."""
        if now >= self._rotate_at:
            self._begin_generation(now)
        elif not self._is_expiring and max(2 * self._count, self._count + self._older_count) >= NAMES_MAX:
            self._surplus = self._older
            self._begin_generation(now)
            if self._surplus:
                self._is_expiring = True
                self._expire_surplus()
        return self._count + self._older_count < NAMES_MAX

    def has(self, dir_ino: int) -> bool:
        """Return True if the kernel may have dentries in a directory."""
        return dir_ino in self._recent or dir_ino in self._older or dir_ino in self._surplus

    def has_name(self, dir_ino: int, name: bytes) -> bool:
        """Return True if the kernel may have a dentry; searches all names of the directory."""
        wanted = b"\0" + name + b"\0"
        return any(wanted in names.get(dir_ino, b"") for names in (self._recent, self._older, self._surplus))

    def has_any(self, dir_inos: Sequence[int]) -> bool:
        """Return True if the kernel may have dentries in any of these directories."""
        for names in (self._recent, self._older, self._surplus):
            fewer, more = (names, dir_inos) if len(names) < len(dir_inos) else (dir_inos, names)
            if any(ino in more for ino in fewer):
                return True
        return False

    def names(self, dir_ino: int) -> list[bytes]:
        """Return the names of the dentries in a directory."""
        joined = b"".join(names.get(dir_ino, b"") for names in (self._recent, self._older, self._surplus))
        return [name for name in set(joined.split(b"\0")) if name]

    def take(self, dir_inos: Iterable[int]) -> list[tuple[int, bytes]]:
        """Remove the dentries in these directories and return them, each with its directory."""
        taken = []
        for ino in dir_inos:
            if not self.has(ino):
                continue
            taken += [(ino, name) for name in self.names(ino)]
            recent, older, _ = (names.pop(ino, b"\0") for names in (self._recent, self._older, self._surplus))
            self._count -= recent.count(0) - 1
            self._older_count -= older.count(0) - 1
        return taken

    def surplus(self) -> Iterator[tuple[int, bytes]]:
        """Yield the dentries to be expired, each with its directory.  May run in a thread."""
        for ino, names in list(self._surplus.items()):
            yield from ((ino, found[0]) for found in re.finditer(rb"[^\0]+", names))

    def surplus_expired(self) -> None:
        """Record that the kernel has expired the `surplus`."""
        self._surplus = _no_names()
        self._is_expiring = False

    def _begin_generation(self, now: float) -> None:
        self._older, self._recent = self._recent, _no_names()
        self._older_count, self._count = self._count, 0
        self._rotate_at = now + self._lifetime


def _no_names() -> _Names:
    return _Names(partial(bytearray, 1))
