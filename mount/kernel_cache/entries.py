# cython: annotation_typing=False, auto_pickle=False
"""Entries for directory listings, read from the volume or from the node's directory cache."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.errors import DamagedItem
from scoutfs.files.inode_item import read_inode_item
from scoutfs.files.items import Items
from scoutfs.files.namespace.directory import DirectoryEntry, list_directory, unlisted
from scoutfs.files.namespace.links import parent
from scoutfs.format.dirent import FIRST_POS, DirentType
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.control import tree
from scoutfs.mount.kernel_cache.directories import UNLIMITED, CachedDirectory, DirectoryCache, encode
from scoutfs.mount.kernel_cache.inodes import KEPT

ENDS_MAX = 1000
"""Maximum number of directories for which the end position of the current listing is remembered."""


class Part(NamedTuple):
    """Consecutive entries of a directory listing.

    generation: generation of the directory's lock when the entries were read
    inos: inode number of each entry, with 0 for `.` and `..`; meaningful only if `outdated` is not empty
    encoded: the entries in the format of `encode`
    outdated: inodes whose attributes the kernel may lack
    damaged: errors for corrupt entries that were skipped
    """

    generation: int
    inos: list[int]
    encoded: list[bytes]
    outdated: set[int]
    damaged: Sequence[DamagedItem]


class EntryReader:
    """Reader of directory entries.  It starts caching a directory when that is listed for the second time.

    Use it only under the item mutex.
    """

    def __init__(self, client: VolumeClient, directories: DirectoryCache) -> None:
        self._client = client
        self._directories = directories
        self._ends: dict[int, int] = {}
        """Position at which listings stop, by directory: just past the names that existed when the latest one began.

        A new name gets a higher position than all others, so without this limit a program that renames each file it
        finds would never finish.  Concurrent listings share the limit, because the kernel opens directories without a
        request and so does not distinguish them.
        """

    def read(self, items: Items, dir_ino: int, start: int, count: int, now: float) -> Part:
        """Return about `count` entries from position `start` on.  `now` is the monotonic time in seconds."""
        generation = self._client.generation(dir_ino)
        end = self._ends.get(dir_ino, UNLIMITED)
        cached = self._directories.find(dir_ino, generation)
        if start <= 0 and cached is not None and cached.is_complete:
            end = cached.positions[-1] + 1 if cached.positions else FIRST_POS
        elif start <= 0:
            end = _end(items, dir_ino, self._client.fmt_vers)
            if cached is None and generation and dir_ino in self._ends and end != UNLIMITED:
                cached = self._directories.begin(dir_ino, generation, _dots(items, dir_ino))
        if start <= 0 and cached is not None:
            cached.renew(now, KEPT / 2)
        first = max(start, FIRST_POS)
        part = None if cached is None else self._cached_part(items, dir_ino, cached, first, end, count)
        if part is None and first >= end:
            part = Part(generation, [], [], set(), ())  # the request that only finds the end of the listing
        elif part is None:
            entries, _, damaged = _entries(items, dir_ino, first, count)
            entries = [entry for entry in entries if entry.pos < end]
            inos = [entry.ino for entry in entries]
            part = Part(generation, inos, [encode(entry) for entry in entries], set(inos), damaged)
        if start <= 0:
            self._begin(dir_ino, end)
        if start < FIRST_POS:
            dots = (_dots(items, dir_ino) if cached is None else cached.dots)[max(start, 0) :]
            part = part._replace(inos=[0] * len(dots) + part.inos, encoded=dots + part.encoded)
        return part

    def _cached_part(
        self, items: Items, dir_ino: int, cached: CachedDirectory, first: int, end: int, count: int
    ) -> Part | None:
        """Return entries from the cache, extending it if necessary; return None if the cache cannot supply them."""
        low = bisect_left(cached.positions, first)
        if not cached.is_complete and first <= cached.end and len(cached.positions) < low + count:
            entries, stop, damaged = _entries(items, dir_ino, cached.end, count)
            if damaged:
                # Every listing must report the corrupt entries, so the directory cannot be cached.
                self._directories.drop(dir_ino)
                return None
            self._directories.extend(dir_ino, entries, stop)
        high = min(low + count, bisect_left(cached.positions, end))
        if high <= low and not cached.is_complete:
            # There may be further entries that the cache has no room for.
            return None
        encoded = cached.encoded[low:high]
        if not cached.outdated:
            return Part(cached.generation, [], encoded, set(), ())
        inos = cached.inos[low:high].tolist()
        outdated = cached.outdated.intersection(inos)
        return Part(cached.generation, inos, encoded, outdated, ())

    def _begin(self, dir_ino: int, end: int) -> None:
        """Record the position at which listings of a directory stop from now on."""
        self._ends.pop(dir_ino, None)
        if end != UNLIMITED:
            self._ends[dir_ino] = end
        if len(self._ends) > ENDS_MAX:
            del self._ends[next(iter(self._ends))]


def _end(items: Items, dir_ino: int, fmt_vers: int) -> int:
    """Return the position that the next new name will get, or UNLIMITED if a corrupt directory has names past it."""
    directory = read_inode_item(items, dir_ino, fmt_vers)
    if directory is None or any(list_directory(items, dir_ino, max(directory.next_readdir_pos, FIRST_POS))):
        return UNLIMITED
    return directory.next_readdir_pos


def _dots(items: Items, dir_ino: int) -> list[bytes]:
    """Return the entries `.` and `..`, encoded."""
    parent_ino = dir_ino if dir_ino == ROOT_INO else parent(items, dir_ino) or dir_ino
    dots = (
        DirectoryEntry(b".", dir_ino, DirentType.DIR, 0, 1),
        DirectoryEntry(b"..", parent_ino, DirentType.DIR, 1, FIRST_POS),
    )
    return [encode(entry) for entry in dots]


def _entries(items: Items, dir_ino: int, start: int, count: int) -> tuple[list[DirectoryEntry], int, list[DamagedItem]]:
    """Return up to `count` entries, the next position (UNLIMITED at the end), and errors for skipped corrupt ones."""
    entries = list[DirectoryEntry]()
    damaged = list[DamagedItem]()
    for entry in list_directory(items, dir_ino, start):
        if len(entries) == count:
            return entries, entry.pos, damaged
        error = unlisted(dir_ino, entry)
        if error is not None:
            damaged.append(error)
        elif dir_ino != ROOT_INO or entry.name != tree.NAME:
            entries.append(entry)
    return entries, UNLIMITED, damaged
