"""Indexes that map names and inodes to the catalog objects in which they occur (spec 08 §6.1).

Indexes only speed up searches.  If one is missing or damaged, the catalog objects that it covers are read instead.
"""

import hashlib
import re
import struct
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import lru_cache, partial
from typing import NamedTuple

from scoutfs.archive.catalog import catalog
from scoutfs.archive.catalog.rows import DamagedCatalog, to_bytes
from scoutfs.archive.targets.targets import ColdObject, NoSuchObject, ObjectExists, Target, UnreadableObject

ENTRIES_MAX = 400_000
"""Number of entries at which an index is closed.  A catalog row produces about two entries."""
OBJECTS_DUE = 100
"""Number of unindexed catalog objects that justifies a new index, however small they are."""
BYTES_DUE = 4 << 20
"""Total size of unindexed catalog objects that justifies a new index (about 50,000 rows)."""
PAGE_ENTRIES = 1024
THREADS = 16
"""Number of indexes searched in parallel."""

_KEY_SIZE = 8
_DIGEST_SIZE = 16
_ENTRY = struct.Struct(">8sI8s")
"""Index entry: search key, object number relative to the index's first object, and the inode's key."""


class IndexHit(NamedTuple):
    """Catalog object in which a key occurs; `inode` is the `inode_key` of the row, or zeros for a `directory_key`."""

    number: int
    inode: bytes


def inode_key(volume: str, ino: int) -> bytes:
    """Return the search key that finds the rows of an inode."""
    return _key(b"i%d/%s" % (ino, to_bytes(volume)))


def name_key(parent: int, name: bytes) -> bytes:
    """Return the search key that finds the rows with `name` in the directory `parent`, on any volume."""
    return _key(b"n%d/%s" % (parent, name))


def directory_key(parent: int) -> bytes:
    """Return the search key that finds the rows of all entries in the directory `parent`, on any volume."""
    return _key(b"d%d" % parent)


def extend(target: Target, first: int, last: int, *, at_least: int = 0) -> None:
    """Index the catalog objects `first` to `last` that are not indexed yet, skipping damaged ones.  Raises TargetError.

    at_least: skip a run of unindexed objects that has fewer bytes than this and fewer than `OBJECTS_DUE` objects
    """
    for gap in _gaps(_indexes(target), first, last):
        sizes = {number: each.size for number, each in catalog.objects(target, gap.start).items() if number in gap}
        if len(sizes) >= OBJECTS_DUE or sum(sizes.values()) >= at_least:
            _write_indexes(target, sorted(sizes))


def extend_recent(target: Target, first: int, last: int) -> None:
    """Index the newest catalog objects if enough have accumulated.  An older backlog is skipped, to stay quick."""
    extend(target, max(first, last - 2 * OBJECTS_DUE), last, at_least=BYTES_DUE)


def prune(target: Target, first: int, last: int) -> None:
    """Delete the indexes that are truncated, or that end before object `first` or after `last`.  Raises TargetError.

    If the newest catalog objects were lost, `adopt` reuses their numbers.  A leftover index of the lost objects would
    then hide the rows of the new ones.
    """
    for each in _indexes(target):
        if not (first <= each.last <= last and _has_last_page(target, each)):
            target.delete(each.name)


class CatalogIndex:
    """Combined view of all indexes on a target.  Raises TargetError."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._indexes = _indexes(target)
        self.pages_read = 0

    def uncovered(self, first: int, last: int) -> list[range]:
        """Return the ranges of catalog objects that no usable index covers.

        The result can change after a call to `find`, which may discover that an index is damaged.
        """
        return list(_gaps(self._indexes, first, last))

    def find(self, keys: Collection[bytes]) -> dict[bytes, set[IndexHit]]:
        """Return the hits for each key.  Keys are hashes and can collide, so check each hit against the rows."""
        found = defaultdict[bytes, set[IndexHit]](set)
        usable = []
        with ThreadPoolExecutor(THREADS) as pool:
            results = pool.map(partial(_search, self._target, sorted(keys)), self._indexes)
            for each, result in zip(self._indexes, results):
                if result is None:
                    continue
                usable.append(each)
                self.pages_read += result.pages_read
                for key, hit in result.hits:
                    found[key].add(hit)
        self._indexes = usable
        return found


class _Index(NamedTuple):
    """Index of the catalog objects from `first` to `last`, with its size in bytes."""

    first: int
    last: int
    size: int

    @property
    def name(self) -> str:
        return f"index/{self.first:012}-{self.last:012}"

    @property
    def pages(self) -> int:
        return max(1, -(-self.size // _page_size()))

    def digest(self, page: int, entries: bytes) -> bytes:
        """Return the checksum of a page.  It covers the index size, so truncation is detected on any page."""
        return hashlib.sha256(f"{self.name} {self.size} {page}\n".encode() + entries).digest()[:_DIGEST_SIZE]


class _Result(NamedTuple):
    hits: list[tuple[bytes, IndexHit]]
    pages_read: int


class _DamagedIndex(Exception):
    """Error for an index page that is unreadable or has a bad checksum."""


def _key(text: bytes) -> bytes:
    return hashlib.sha256(text).digest()[:_KEY_SIZE]


def _page_size() -> int:
    return PAGE_ENTRIES * _ENTRY.size + _DIGEST_SIZE


def _indexes(target: Target) -> list[_Index]:
    return [
        _Index(int(found[1]), int(found[2]), each.size)
        for each in target.list("index")
        if (found := re.fullmatch(r"index/([0-9]{12})-([0-9]{12})", each.name))
    ]


def _gaps(indexes: Iterable[_Index], first: int, last: int) -> Iterator[range]:
    """Yield the runs of numbers from `first` to `last` that none of the indexes covers."""
    for each in sorted(indexes):
        if gap := range(first, min(each.first, last + 1)):
            yield gap
        first = max(first, each.last + 1)
    if first <= last:
        yield range(first, last + 1)


def _write_indexes(target: Target, numbers: Iterable[int]) -> None:
    """Write indexes for the catalog objects with these numbers, given in ascending order.

    An index never spans a missing or damaged object, because that object may later be restored from a mirror.
    """
    run = range(0)
    entries: list[bytes] = []
    for number in numbers:
        if number != run.stop or len(entries) >= ENTRIES_MAX:
            _put(target, run, entries)
            run = range(number, number)
            entries = []
        with suppress(DamagedCatalog, UnreadableObject, ColdObject):
            entries += _entries(target, number, number - run.start)
            run = range(run.start, number + 1)
    _put(target, run, entries)


def _entries(target: Target, number: int, position: int) -> set[bytes]:
    header, found = catalog.read(target, number)
    entries = set()
    parents = set()
    for row in found:
        inode = inode_key(header.volume, row.ino)
        entries.add(_ENTRY.pack(inode, position, inode))
        for parent, name in row.names:
            entries.add(_ENTRY.pack(name_key(parent, to_bytes(name)), position, inode))
            parents.add(parent)
    entries.update(_ENTRY.pack(directory_key(parent), position, b"") for parent in parents)
    return entries


def _put(target: Target, run: range, entries: list[bytes]) -> None:
    if not run:
        return
    entries.sort()
    starts = range(0, max(1, len(entries)), PAGE_ENTRIES)
    index = _Index(run[0], run[-1], len(entries) * _ENTRY.size + len(starts) * _DIGEST_SIZE)
    pages = (b"".join(entries[start : start + PAGE_ENTRIES]) for start in starts)
    with suppress(ObjectExists):  # another host was faster
        target.put(index.name, (data + index.digest(page, data) for page, data in enumerate(pages)))


def _read_page(target: Target, index: _Index, page: int) -> list[tuple[bytes, int, bytes]]:
    try:
        data = b"".join(target.get(index.name, page * _page_size(), _page_size()))
    except (NoSuchObject, UnreadableObject, ColdObject) as error:
        raise _DamagedIndex from error
    entries = data[:-_DIGEST_SIZE]
    if data[-_DIGEST_SIZE:] != index.digest(page, entries) or len(entries) % _ENTRY.size:
        raise _DamagedIndex
    return list(_ENTRY.iter_unpack(entries))


def _has_last_page(target: Target, index: _Index) -> bool:
    try:
        _read_page(target, index, index.pages - 1)
    except _DamagedIndex:
        return False
    return True


def _search(target: Target, keys: list[bytes], index: _Index) -> _Result | None:
    """Look up sorted keys in one index.  Return None if the index is damaged."""
    read = lru_cache(maxsize=4)(partial(_read_page, target, index))
    try:
        hits = [
            (key, IndexHit(index.first + position, inode))
            for key in keys
            for _, position, inode in _entries_of(key, read, index.pages)
        ]
    except _DamagedIndex:
        return None
    return _Result(hits, read.cache_info().misses)


def _entries_of(
    key: bytes, read: Callable[[int], list[tuple[bytes, int, bytes]]], pages: int
) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield the index entries for a key.  Keys are uniform hashes, so interpolation gives almost the right page."""
    page = (int.from_bytes(key) * pages) >> (8 * _KEY_SIZE)
    while page > 0 and read(page)[0][0] >= key:
        page -= 1
    for entries in map(read, range(page, pages)):
        for position in range(bisect_left(entries, (key,)), len(entries)):
            if entries[position][0] != key:
                return
            yield entries[position]
