# cython: annotation_typing=False, auto_pickle=False
"""Cache of the entries of directories that are listed repeatedly, encoded as the kernel receives them.

Each create makes the kernel drop its listing of the directory.  Some programs list the directory before every create;
Samba does so to match names case-insensitively.  So the node caches the entries itself, and a create just appends one.
A listing omits the attributes of an entry if the kernel already has them.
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
from scoutfs.host.memory import scaled
from scoutfs.mount.kernel_cache.inode_state import CachedInode

ENTRIES_MAX = scaled(100_000)
"""Maximum total number of cached entries.  Each takes about 120 bytes."""
_OVERHEAD = 10
"""Memory cost of an empty cached directory, expressed as a number of entries."""
UNLIMITED = 2**64
"""End position that stands for the whole directory."""

_HEADER = struct.Struct("=QQII")
"""Header of struct fuse_dirent: inode number, position of the next entry, length of the name, and type."""
_TYPE_AT = 9
"""Offset of the item type within the sort form of a key in zone FS."""
_FS, _INODE, _READDIR = int(Zone.FS), int(FsType.INODE), int(FsType.READDIR)
_WATCHED = (_INODE, _READDIR, int(FsType.LINK_BACKREF))


def encode(entry: DirectoryEntry) -> bytes:
    """Encode an entry as a struct fuse_dirent, padded to a multiple of 8 bytes."""
    name = entry.name
    size = len(name)
    header = _HEADER.pack(entry.ino, min(entry.next_pos, POSITION_END), size, entry.d_type)
    return header + name + bytes(-size % 8)


def decode(entry: bytes) -> tuple[int, int, int, bytes]:
    """Decode the result of `encode` into inode number, next position, readdir(3) type, and name."""
    ino, next_pos, size, d_type = _HEADER.unpack_from(entry)
    return ino, next_pos, d_type, entry[_HEADER.size : _HEADER.size + size]


class CachedDirectory:
    """Cached entries of one directory, from its start up to position `end`.

    generation: generation of the cluster lock under which the entries are valid
    dots: encoded entries for `.` and `..`
    end: first position that is not cached, or `UNLIMITED` if all entries are
    positions, inos, encoded: position, inode number and encoding of each entry, in order of position
    outdated: inodes whose current attributes the kernel may lack; the next listing includes their attributes
    renew_at: monotonic time at which all entries become outdated, shortly before the kernel's copies time out
    """

    __slots__ = ("dots", "encoded", "end", "generation", "inos", "outdated", "positions", "renew_at")

    def __init__(self, generation: int, dots: list[bytes]) -> None:
        self.generation = generation
        self.dots = dots
        self.end = FIRST_POS
        self.positions = array("Q")
        self.inos = array("Q")
        self.encoded: list[bytes] = []
        self.outdated: set[int] = set()
        self.renew_at = float("-inf")

    @property
    def is_complete(self) -> bool:
        """True if all entries of the directory are cached."""
        return self.end == UNLIMITED

    def add(self, entry: DirectoryEntry) -> None:
        """Append an entry.  Its position must be higher than all cached ones."""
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
        """Mark all entries as outdated if `renew_at` has passed, and set `renew_at` to `interval` seconds from now."""
        if now >= self.renew_at:
            self.outdated = set(self.inos)
            self.renew_at = now + interval


class DirectoryCache:
    """Cache of directory entries, which evicts the least recently filled directory first.

    inodes: all inodes that the kernel has cached, by number

    Hold the item mutex when changing entries.  `outdate` and `settle` may be called without it.
    """

    def __init__(self, inodes: Mapping[int, CachedInode]) -> None:
        self._inodes = inodes
        self._cached: dict[int, CachedDirectory] = {}
        self._count = 0

    def find(self, dir_ino: int, generation: int) -> CachedDirectory | None:
        """Return a cached directory, or None if it is not cached under this generation of its lock."""
        found = self._cached.get(dir_ino)
        if found is not None and found.generation != generation:
            self.drop(dir_ino)
            return None
        return found

    def begin(self, dir_ino: int, generation: int, dots: list[bytes]) -> CachedDirectory:
        """Start caching a directory, with only the entries `.` and `..` in `dots`, and return it."""
        self.drop(dir_ino)
        found = CachedDirectory(generation, dots)
        self._cached[dir_ino] = found
        self._count += _OVERHEAD
        return found

    def extend(self, dir_ino: int, entries: Iterable[DirectoryEntry], end: int) -> None:
        """Append the next entries of a directory, up to position `end`.

        If the cache is full, other directories are evicted.  If that is not enough, this directory is evicted too,
        because caching only part of it would save little.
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
        """Remove a directory from the cache, if it is there."""
        found = self._cached.pop(dir_ino, None)
        if found is not None:
            self._count -= len(found.encoded) + _OVERHEAD

    def changed(self, changes: Collection[ItemChange]) -> None:
        """Update the cache for items that this node has changed."""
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
                # Its back reference has changed, so `..` may be stale.
                self.drop(ino)

    def outdate(self, ino: int) -> None:
        """Record that the kernel may lack the current attributes of an inode."""
        if self._cached and (known := self._inodes.get(ino)) is not None:
            found = self._cached.get(known.listed_in)
            if found is not None:
                found.outdated.add(ino)

    def settle(self, dir_ino: int, ino: int) -> None:
        """Record that the kernel now has both the dentry and the current attributes of an entry."""
        found = self._cached.get(dir_ino)
        if found is not None:
            found.outdated.discard(ino)

    def _change(self, dir_ino: int, pos: int, value: bytes | None) -> None:
        """Add the entry at `pos`, given the value of its item, or remove the entry if `value` is None."""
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
            # An exchange has pointed an existing entry at another inode, or the directory is corrupt.
            self.drop(dir_ino)
        elif self._has_room(dir_ino):
            found.add(DirectoryEntry(entry.name, entry.ino, entry.type, pos, pos + 1))
            self._count += 1
        else:
            self.drop(dir_ino)

    def _has_room(self, dir_ino: int) -> bool:
        """Evict directories other than `dir_ino` as needed; return True if there is room for one more entry."""
        while self._count >= ENTRIES_MAX and (oldest := next(iter(self._cached))) != dir_ino:
            self.drop(oldest)
        return self._count < ENTRIES_MAX
