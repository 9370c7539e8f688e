# cython: annotation_typing=False, auto_pickle=False
"""Entries of directories that are listed again and again, as the kernel gets them.

A create makes the kernel drop its listing of a directory.  Some programs list the directory before each create, for
example Samba, which looks for the name without regard to case.  So the entries are cached here, and a create adds one.
The attributes of an entry are left out if the kernel has them already.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping

from scoutfs.files.batch import ItemChange
from scoutfs.files.items import key_fields
from scoutfs.files.namespace.directory import POSITION_END, DirectoryEntry
from scoutfs.files.store import ChangeKind
from scoutfs.format.block import BlockError
from scoutfs.format.dirent import FIRST_POS, DirEntry
from scoutfs.format.keys import FsType, Zone
from scoutfs.mount.kernel_cache.inode_state import CachedInode

ENTRIES_MAX = 100_000
"""Maximum number of cached entries, of about 120 bytes each."""
_OVERHEAD = 10
"""Number of entries that take as much memory as an empty cached directory."""
UNLIMITED = 2**64
"""End of a listing that has no limit."""

_HEADER = struct.Struct("=QQII")
"""Header of struct fuse_dirent: inode number, position of the next entry, length of the name, and type."""
_TYPE = struct.Struct("=20xI")
_TYPE_AT = 9
"""Offset of the type in the sort form of a key of zone FS."""
_FS, _INODE, _READDIR = int(Zone.FS), int(FsType.INODE), int(FsType.READDIR)
_WATCHED = (_INODE, _READDIR, int(FsType.LINK_BACKREF))


def encode(entry: DirectoryEntry) -> bytes:
    """Return an entry as struct fuse_dirent, padded to a multiple of 8 bytes."""
    name = entry.name
    size = len(name)
    header = _HEADER.pack(entry.ino, min(entry.next_pos, POSITION_END), size, entry.d_type)
    return header + name + bytes(-size % 8)


def decode(entry: bytes) -> tuple[int, int, int, bytes]:
    """Return inode number, next position, type as in readdir(3), and name of an entry that `encode` has returned."""
    ino, next_pos, size, d_type = _HEADER.unpack_from(entry)
    return ino, next_pos, d_type, entry[_HEADER.size : _HEADER.size + size]


def d_type_of(entry: bytes) -> int:
    """Return the type of an encoded entry."""
    type: int = _TYPE.unpack_from(entry)[0]
    return type


class CachedDirectory:
    """Entries of one directory: all those before position `end`.

    generation: that of the lock under which they are valid
    dots: the entries `.` and `..`, encoded
    end: `UNLIMITED` if the cache has all entries
    outdated: inodes of entries that the next listing returns with attributes: the kernel may lack the current ones
    renew_at: monotonic time at which all of them become outdated, before the kernel's dentries expire
    """

    __slots__ = ("dots", "encoded", "end", "generation", "inos", "outdated", "positions", "renew_at")

    def __init__(self, generation: int, dots: list[bytes]) -> None:
        self.generation, self.dots, self.end = generation, dots, FIRST_POS
        self.positions, self.inos = array("Q"), array("Q")
        self.encoded: list[bytes] = []
        self.outdated: set[int] = set()
        self.renew_at = float("-inf")

    @property
    def is_complete(self) -> bool:
        """True if the cache has all entries."""
        return self.end == UNLIMITED

    def add(self, entry: DirectoryEntry) -> None:
        """Add an entry behind all others."""
        self.positions.append(entry.pos)
        self.inos.append(entry.ino)
        self.encoded.append(encode(entry))
        self.outdated.add(entry.ino)

    def remove(self, pos: int) -> bool:
        """Remove the entry at a position; return False if there is none."""
        at = bisect_left(self.positions, pos)
        if at == len(self.positions) or self.positions[at] != pos:
            return False
        del self.positions[at], self.inos[at], self.encoded[at]
        return True

    def renew(self, now: float, interval: float) -> None:
        """Mark all entries as outdated if it is time for that, and again after `interval` seconds."""
        if now >= self.renew_at:
            self.outdated = set(self.inos)
            self.renew_at = now + interval


class DirectoryCache:
    """Cached directories, the one that was listed last at the end.

    inodes: inodes that the kernel has cached

    The directories change only while the mutex of the items is held.  `outdate` and `settle` may run at any time.
    """

    def __init__(self, inodes: Mapping[int, CachedInode]) -> None:
        self._inodes = inodes
        self._cached: dict[int, CachedDirectory] = {}
        self._count = 0

    def __contains__(self, dir_ino: int) -> bool:
        return dir_ino in self._cached

    def find(self, dir_ino: int, generation: int) -> CachedDirectory | None:
        """Return a cached directory, None if there is none of this generation of its lock."""
        found = self._cached.get(dir_ino)
        if found is not None and found.generation != generation:
            self.drop(dir_ino)
            return None
        return found

    def begin(self, dir_ino: int, generation: int, dots: list[bytes]) -> CachedDirectory:
        """Return a new cached directory without any entries but `dots`."""
        self.drop(dir_ino)
        self._cached[dir_ino] = found = CachedDirectory(generation, dots)
        self._count += _OVERHEAD
        return found

    def extend(self, dir_ino: int, entries: Iterable[DirectoryEntry], end: int) -> None:
        """Add the next entries of a directory, all those before position `end`.

        Other directories are dropped if there are too many entries.  If that is not enough, this one is dropped too:
        a part of it would save little.
        """
        found = self._cached.pop(dir_ino)
        self._cached[dir_ino] = found
        for entry in entries:
            if not self._has_room(dir_ino):
                found.end = entry.pos
                self.drop(dir_ino)
                return
            found.add(entry)
            self._count += 1
        found.end = end

    def drop(self, dir_ino: int) -> None:
        """Drop a directory."""
        found = self._cached.pop(dir_ino, None)
        if found is not None:
            self._count -= len(found.encoded) + _OVERHEAD

    def changed(self, changes: Collection[ItemChange]) -> None:
        """Apply changes of items by this mount."""
        if not self._cached:
            return
        for change in changes:
            key = change.key
            type = key[_TYPE_AT]
            if type not in _WATCHED or key[0] != _FS:
                continue
            _, ino, _, pos, *_ = key_fields(key)
            if type == _INODE:
                self.outdate(ino)
            elif ino not in self._cached:
                continue
            elif type == _READDIR:
                self._change(ino, pos, None if change.kind is ChangeKind.DELETE else change.value)
            else:
                # it may have another parent now
                self.drop(ino)

    def outdate(self, ino: int) -> None:
        """Record that the kernel may lack the current attributes of an inode."""
        if self._cached and (known := self._inodes.get(ino)) is not None:
            found = self._cached.get(known.listed_in)
            if found is not None:
                found.outdated.add(ino)

    def settle(self, dir_ino: int, ino: int) -> None:
        """Record that the kernel has a dentry in a directory, and the attributes of its inode."""
        found = self._cached.get(dir_ino)
        if found is not None:
            found.outdated.discard(ino)

    def _change(self, dir_ino: int, pos: int, value: bytes | None) -> None:
        """Add an entry with the value of its item, or remove it if that is None."""
        found = self._cached[dir_ino]
        if pos >= found.end:
            return
        if value is None:
            self._count -= found.remove(pos)
            return
        try:
            entry = DirEntry.parse(value, "directory entry")
        except BlockError:
            self.drop(dir_ino)
            return
        if pos >= POSITION_END or (found.positions and pos <= found.positions[-1]):
            # an exchange has given the entry another inode, or the directory is damaged
            self.drop(dir_ino)
        elif self._has_room(dir_ino):
            found.add(DirectoryEntry(entry.name, entry.ino, entry.type, pos, pos + 1))
            self._count += 1
        else:
            self.drop(dir_ino)

    def _has_room(self, dir_ino: int) -> bool:
        """Return True if there is room for one more entry, after dropping other directories if necessary."""
        while self._count >= ENTRIES_MAX and (oldest := next(iter(self._cached))) != dir_ino:
            self.drop(oldest)
        return self._count < ENTRIES_MAX
