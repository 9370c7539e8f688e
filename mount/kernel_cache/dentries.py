# cython: annotation_typing=False, auto_pickle=False
"""Dentries that the kernel may have cached, and which of them another node may have made wrong (kernel-caches §5).

To remove, replace or rename a name, a node needs the locks of both the directory and the inode.  So a positive dentry
is right as long as this node has kept either of them.  A negative dentry depends on the directory's lock alone.

Cython compiles this module with the types in `dentries.pxd`: requests call it for each name.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from scoutfs.files.namespace.rename import Names
from scoutfs.format.superblock import ROOT_INO
from scoutfs.locks.ranges import LOCK_GROUP

Dentries = dict[bytes, int]
"""Inode numbers by name, with 0 for a negative dentry."""
AMBIGUOUS = -1
"""Inode number of a suspect for which replies have given different inodes.  The kernel may have either of them."""


class DirectoryDentries:
    """Dentries in one directory.

    trusted: dentries that were right when this node last held the directory's lock
    grants: generations that the locks of their inodes had then, by the first inode number under each lock
    suspects: dentries that may be wrong
    expiring: suspects whose expiry is in flight
    was_revoked: the directory's lock has been revoked since `trusted` was last searched for suspects
    is_unsafe: a path walk could use a wrong dentry among the suspects
    doubts: counter of the events that void a comparison with the directory
    trusted_until, suspects_until: monotonic times by which these dentries have all timed out
    """

    def __init__(self) -> None:
        self.trusted: Dentries = {}
        self.grants: dict[int, int] = {}
        self.suspects: Dentries = {}
        self.expiring: Dentries = {}
        self.was_revoked = False
        self.is_unsafe = False
        self.doubts = 0
        self.trusted_until = 0.0
        self.suspects_until = 0.0

    def count(self) -> int:
        """Return the number of recorded dentries."""
        return len(self.trusted) + len(self.suspects) + len(self.expiring)

    def revoked(self) -> None:
        """Record the loss of the directory's lock."""
        self.was_revoked = True
        self._doubt()

    def suspect(self, dentries: Dentries, until: float) -> None:
        """Record that these dentries, which time out by the time `until`, may be wrong."""
        for name, ino in dentries.items():
            self.trusted.pop(name, None)
            is_unique = self.suspects.get(name, ino) == self.expiring.get(name, ino) == ino
            self.suspects[name] = ino if is_unique else AMBIGUOUS
        self.suspects_until = max(self.suspects_until, until)
        self._doubt()

    def suspect_all(self) -> None:
        """Record that any dentry may be wrong."""
        trusted, self.trusted = self.trusted, {}
        self.suspect(trusted, self.trusted_until)
        self.grants = {}
        self.trusted_until = 0.0

    def acquit(self, name: bytes) -> int | None:
        """Remove a name from the suspects; return its inode number, or None if it was not among them."""
        return self.suspects.pop(name, self.expiring.pop(name, None))

    def suspects_expired(self) -> None:
        """Record that all suspects have been expired or have timed out."""
        self.suspects = {}
        self.expiring = {}
        self.suspects_until = 0.0
        self.is_unsafe = False

    def _doubt(self) -> None:
        self.is_unsafe = bool(self.suspects or self.expiring)
        self.doubts += 1


class CachedDentries:
    """Record of the dentries that the kernel may have cached.  Times are monotonic seconds.

    generation: returns the generation of an inode's lock, or 0 if this node does not hold it
    inodes: numbers of the inodes that the kernel has cached; it evicts an inode only after all its dentries
    """

    def __init__(self, generation: Callable[[int], int], inodes: Container[int]) -> None:
        self._generation = generation
        self._inodes = inodes
        self.directories: dict[int, DirectoryDentries] = {}
        self.moving: set[tuple[int, bytes]] = set()
        """Sources and targets of the renames that are made, but not answered yet."""

    def count(self) -> int:
        """Return the number of recorded dentries.  Visits each directory."""
        return sum(record.count() for record in self.directories.values())

    def add(self, dir_ino: int, name: bytes, ino: int, until: float) -> None:
        """Record a dentry that is right, and that times out by the time `until`.  Requires the directory's lock."""
        record = self._record(dir_ino)
        record.trusted[name] = ino
        record.trusted_until = max(record.trusted_until, until)
        record.grants[_lock_of(ino)] = self._generation(ino) if ino else 0

    def remove(self, dir_ino: int, name: bytes) -> None:
        """Record that a request under the directory's inode lock replaces or drops the dentry of a name."""
        record = self.directories.get(dir_ino)
        if record is not None:
            record.trusted.pop(name, None)
            record.acquit(name)

    def move(self, moves: Sequence[Names]) -> None:
        """Record a rename, or the two halves of an exchange.

        A dentry keeps its timeout when it moves.  That may be too long for the root, where it becomes a suspect.
        """
        taken = []
        for move in moves:
            source = self._record(move.old_dir)
            taken.append((source, source.trusted.pop(move.old_name, None), source.acquit(move.old_name)))
        for move, (source, trusted, suspect) in zip(moves, taken):
            self.remove(move.new_dir, move.new_name)
            ino = suspect if trusted is None else trusted
            if ino is None:
                continue
            enters_root = move.new_dir == ROOT_INO and move.old_dir != ROOT_INO
            if suspect is None and not enters_root and self._generation(move.new_dir):
                self.add(move.new_dir, move.new_name, ino, source.trusted_until)
            else:
                until = max(source.trusted_until, source.suspects_until)
                self._record(move.new_dir).suspect({move.new_name: ino if suspect is None else AMBIGUOUS}, until)

    def is_unsafe(self, dir_ino: int) -> bool:
        """Return True if a path walk through a directory could use a wrong dentry."""
        return dir_ino in self.directories and self._record(dir_ino).is_unsafe

    def cached(self, dentries: Dentries) -> Dentries:
        """Return the dentries without those whose inodes the kernel has evicted."""
        return {name: ino for name, ino in dentries.items() if ino <= 0 or ino in self._inodes}

    def sweep(self, record: DirectoryDentries, now: float) -> None:
        """Forget the dentries in a directory that are known to be evicted or to have timed out."""
        if now >= record.suspects_until:
            record.suspects_expired()
        record.trusted = self.cached(record.trusted) if now < record.trusted_until else {}
        record.suspects = self.cached(record.suspects)
        locks = {_lock_of(ino) for ino in record.trusted.values()}
        record.grants = {lock: record.grants[lock] for lock in locks}

    def _record(self, dir_ino: int) -> DirectoryDentries:
        """Return the record of a directory, in which all trusted dentries are right at this moment."""
        record = self.directories.get(dir_ino)
        if record is None:
            record = DirectoryDentries()
            self.directories[dir_ino] = record
        elif record.was_revoked:
            self._find_suspects(record)
            record.was_revoked = not self._generation(dir_ino)
        return record

    def _find_suspects(self, record: DirectoryDentries) -> None:
        lost = {lock for lock, grant in record.grants.items() if not grant or grant != self._generation(lock)}
        if lost:
            suspects = {name: ino for name, ino in record.trusted.items() if _lock_of(ino) in lost}
            record.suspect(suspects, record.trusted_until)
            for lock in lost:
                del record.grants[lock]


def _lock_of(ino: int) -> int:
    """Return the key in `DirectoryDentries.grants` for an inode.  Negative dentries have a key of their own."""
    return ino - ino % LOCK_GROUP if ino else -1
