"""Names of the directories that the kernel has cached, kept so that a fence detaches no submount (kernel-caches §5).

If the LOOKUP that revalidates a cached name fails, most versions of Linux drop the dentry and detach all mounts below
it, in every container.  But a fenced node fails all requests until it has rejoined.  So it makes an exception: it
answers the LOOKUP of a cached directory with the inode that Linux already has, without valid attributes.  The system
call then fails at its next step, the GETATTR of that directory.  The same applies while a device returns errors.

The names of files are not recorded.  The few that are mount points are found in the mount tables when they matter.
"""

import errno
import math
import os

import trio

from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.host.submounts import mount_points_in

TABLES_AGE = 1.0
"""Seconds for which failing lookups share one reading of the mount tables."""

CALLERS_MAX = 1000
"""Maximum number of threads with an unverified name.  One that crosses into a submount may never send its GETATTR."""

_Name = tuple[int, bytes]
"""Inode number of a parent directory, and a name in it."""


class DirectoryNames:
    """Map between the kernel's cached directories and their latest names.  It survives a fence and the rejoin.

    device: MAJOR:MINOR of the mount
    """

    def __init__(self, device: str = "") -> None:
        self._device = device
        self._covered: dict[_Name, str] = {}
        self._covered_at = -math.inf
        self._inos: dict[_Name, int] = {}
        self._names: dict[int, _Name] = {}
        self._unverified: dict[int, tuple[int, _Name]] = {}
        """The directory and its name, for each thread whose last LOOKUP was answered from this map."""

    def add(self, parent_ino: int, name: bytes, ino: int) -> None:
        """Record that the kernel has cached the directory `ino` under a name."""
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
        """Return the inode number of the directory that the kernel has cached under a name, or None."""
        return self._inos.get((parent_ino, name))

    def name_of(self, ino: int) -> _Name | None:
        """Return the parent and the name under which the kernel has cached a directory, or None."""
        return self._names.get(ino)

    def covered_files(self) -> dict[_Name, str]:
        """Return the names of the mount points that are not directories, each with its path.  Reads /proc."""
        self._covered = {}
        self._covered_at = trio.current_time()
        for path in mount_points_in(self._device) if self._device else ():
            *directories, name = os.fsencode(path).split(b"/")[1:]
            parent_ino: int | None = ROOT_INO
            for directory in directories:
                parent_ino = parent_ino and self.find(parent_ino, directory)
            if name and parent_ino and self.find(parent_ino, name) is None:
                self._covered[parent_ino, name] = path
        return self._covered

    def may_lead_to_mounts(self, parent_ino: int, name: bytes) -> bool:
        """Return True for a cached directory or a covered file.  Call this only for a lookup that is about to fail."""
        if self.find(parent_ino, name) is not None:
            return True
        if trio.current_time() > self._covered_at + TABLES_AGE:
            self.covered_files()
        return (parent_ino, name) in self._covered

    def spare_covered_file(self, parent_ino: int, name: bytes) -> None:
        """Raise OSError (ENOMEM) in place of the error of a lookup, if that would detach a mount on a file.

        Linux keeps the dentry only after ENOMEM and EINTR, and programs would repeat the call after EINTR.
        """
        if self.find(parent_ino, name) is None and self.may_lead_to_mounts(parent_ino, name):
            raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    def path(self, ino: int) -> list[bytes]:
        """Return the names that lead from the root to a directory.  They may be stale or incomplete."""
        names = dict[int, bytes]()
        while ino in self._names and ino not in names:
            parent_ino, names[ino] = self._names[ino]
            ino = parent_ino
        return list(reversed(names.values()))

    def renamed(self, old: _Name, new: _Name, *, is_exchange: bool) -> list[int]:
        """Record that the kernel moves a dentry for a rename, or swaps two.  Return the directories among them."""
        moved, other = self.find(*old), self.find(*new) if is_exchange else None
        if moved is not None:
            self.add(*new, moved)
        if other is not None:
            self.add(*old, other)
        return [ino for ino in (moved, other) if ino is not None]

    def returned_unverified(self, pid: int, ino: int) -> None:
        """Record that a LOOKUP by the thread `pid` was answered with the directory `ino` from this map."""
        self._unverified[pid] = ino, self._names[ino]
        if len(self._unverified) > CALLERS_MAX:
            del self._unverified[next(iter(self._unverified))]

    def take_unverified(self, pid: int, ino: int) -> _Name | None:
        """Return the name by which the thread `pid` has just reached the directory `ino`, if it is unverified."""
        last_ino, name = self._unverified.pop(pid, (0, None))
        return name if last_ino == ino else None
