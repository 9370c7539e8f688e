"""The attributes that a copy's contents had, and the directories that protected them (spec 08 §6.3).

A file's last row may describe newer contents than its last copy.  The row that belongs to the copy can be in any
object of the catalog, also before the last full one.
"""

import marshal
import os
import sqlite3
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import groupby, product
from typing import Any

from scoutfs.archive.catalog import access, catalog, index
from scoutfs.archive.catalog.access import ROOT_ONLY, Barriers, InodeAccess
from scoutfs.archive.catalog.history import CatalogFile, CatalogTree, InodeId
from scoutfs.archive.catalog.rows import CatalogRow, DamagedCatalog, to_text
from scoutfs.archive.catalog.search import IndexedLoader
from scoutfs.archive.catalog.timeline import Timeline
from scoutfs.archive.files import marks
from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.archive.targets.targets import ColdObject, UnreadableObject

PARENTS_MAX = 16
"""Maximum number of a file's directories that are considered.  Fewer can only make a restored file more private."""
PATHS_MAX = 200_000
"""Number of directories at which the cache of their barriers is emptied."""
WRITE_BACK_MAX = 600
"""Seconds within which a store to a mapping is taken to be written back and committed.  Linux starts after about 30."""

_DIRECTORY = ""
"""Value of the column `digest` for a directory."""
_RULE = to_text(marks.RULE)


class CatalogPast:
    """Reader of earlier rows, up to the catalog object `last`.  It reads objects on demand.  Raises TargetError.

    tree: a tree that has the last row of every inode, which saves reading those again
    """

    def __init__(
        self, database: sqlite3.Connection, timeline: Timeline, last: int, tree: CatalogTree | None = None
    ) -> None:
        self._execute = database.execute
        self._timeline = timeline
        self._last = last
        self._loader = IndexedLoader(self._load, timeline, last)
        self._objects_with = lru_cache(maxsize=64)(self._find)
        """Cached function that returns the indexed objects with rows of an inode.  Files share their ancestors."""
        self._tree = tree
        self._loaded = set[int]()
        self._barriers: dict[tuple[InodeId, int], Barriers] = {}
        # The rows of directories, and those of files whose copy was current.
        self._execute(
            "CREATE TABLE past (volume, ino, digest, number, copy, data, PRIMARY KEY (volume, digest, ino, number))"
        )

    def with_copy(self, file: CatalogFile, record: CopyRecord) -> CatalogFile:
        """Return a file with the attributes and the directories that it had while it had the contents of `record`.

        If the catalog cannot tell its owner, the result is private to root, and has no `parents`.
        """
        states = tuple(self._states(file, record))
        for state in states:
            if all(access.is_as_strict(state.row, other.row) for other in states):
                return state._replace(candidates=states)
        if len({state.row.uid for state in states}) == 1:
            return states[0]._replace(candidates=states)
        return _in_state(file, file.number, (os.geteuid(), os.getegid(), stat.S_IFREG | 0o600, {}, False, False, ()))

    def _states(self, file: CatalogFile, record: CopyRecord) -> Iterator[CatalogFile]:
        """Yield the states that may be a file's last one with the contents of `record`, the newest first.

        A row calls a copy current until a store to a mapping is written back.  So if the file has changed, its last
        such rows may already describe the new contents.
        """
        inode = self._holder(file, record)
        found = self._nearest(inode, record.digest, file.number)
        last_time = found[1][0] if found else 0
        while found:
            number, (time, *state) = found
            yield _in_state(file._replace(volume=inode[0]), number, state)
            if file.row.is_current or time <= last_time - WRITE_BACK_MAX:
                return
            found = self._nearest(inode, record.digest, number - 1)
            if found and found[0] >= number:
                return

    def _holder(self, file: CatalogFile, record: CopyRecord) -> InodeId:
        """Return the inode whose rows describe a file's copy.  It may be from before an adoption."""
        if self._nearest(file.inode, record.digest, file.number):
            return file.inode
        query = "SELECT volume, ino FROM past WHERE volume = ? AND digest = ? AND copy = ? ORDER BY number DESC LIMIT 1"
        for volume, numbers in self._volumes:
            # The indexes find the rows if the inode has kept its number, as in a repair.  A restore changes it.
            self._nearest((volume, file.row.ino), record.digest, file.number)
            values = volume, record.digest, record.identity
            unread = (number for number in numbers if volume != file.volume and number not in self._loaded)
            while not (found := self._execute(query, values).fetchone()) and (number := next(unread, 0)):
                self._load(number)
            if found:
                return found
        return file.inode

    @cached_property
    def _volumes(self) -> list[tuple[str, list[int]]]:
        """The name of each volume that has written to the catalog, with its objects, the newest first."""
        runs = groupby(self._timeline.headers_back(self._last), lambda header: header.volume)
        return [(volume, [header.number for header in headers]) for volume, headers in runs]

    def row_behind(self, file: CatalogFile, places: Iterable[Barriers]) -> CatalogRow:
        """Return the row with which a file may appear in all of `places`, each given by the barriers of its path.

        The row is for the owner only if more users can reach one of the places than could reach the file.
        """
        private = access.for_owner_only(file.row)
        if private == file.row:
            return file.row
        if not all(access.is_as_strict(file.row, state.row) for state in file.candidates):
            return private
        for now, state in product(places, file.candidates or [file]):
            paths = (self._barriers_of((state.volume, parent), state.number) for parent in state.parents)
            if not any(access.protects(now, then) for then in paths):
                return private
        return file.row

    def _barriers_of(self, directory: InodeId, number: int) -> Barriers:
        """Return the barriers of a directory's path as of the catalog object `number`."""
        if len(self._barriers) > PATHS_MAX:
            self._barriers.clear()
        volume, ino = directory
        passed: dict[int, InodeAccess] = {}
        # Rows were written at different times, so they may form a cycle.
        while ino and ino not in passed and ((volume, ino), number) not in self._barriers:
            parent, passed[ino] = self._directory((volume, ino), number)
            ino = parent
        barriers = self._barriers.get(((volume, ino), number), Barriers([ROOT_ONLY] if ino else []))
        for ino in reversed(passed):
            barriers = access.with_directory(barriers, passed[ino])
            self._barriers[(volume, ino), number] = barriers
        return barriers

    def _directory(self, directory: InodeId, number: int) -> tuple[int, InodeAccess]:
        """Return a directory's parent, which is 0 for the root, and its attributes as of the object `number`."""
        if self._tree and self._tree.is_unchanged_since(directory, number):
            return self._tree.parent(directory)[1], InodeAccess.of_row(self._tree.file(directory).row)
        if found := self._nearest(directory, _DIRECTORY, number):
            parent, *attributes = found[1]
            return parent, InodeAccess(*attributes)
        return 0, ROOT_ONLY

    def _nearest(self, inode: InodeId, digest: str, number: int) -> tuple[int, Any] | None:
        """Return (object, data) of an inode's last such row up to the object `number`, or else of the first after it.

        A full catalog may list a directory after its files, and everything before it may have expired.
        """

        def distance(other: int) -> tuple[bool, int]:
            return other > number, abs(other - number)

        def best() -> tuple[int, bytes] | None:
            query = "SELECT number, data FROM past WHERE volume = ? AND ino = ? AND digest = ? AND number"
            values = *inode, digest, number
            found = self._execute(f"{query} <= ? ORDER BY number DESC LIMIT 1", values).fetchone()
            return found or self._execute(f"{query} > ? ORDER BY number LIMIT 1", values).fetchone()

        indexed = self._objects_with(inode)  # this also loads the objects that have no index
        found = best()
        for candidate in sorted(indexed - self._loaded, key=distance):
            if found and distance(found[0]) < distance(candidate):
                break
            self._load(candidate)
            found = best()
        return (found[0], marshal.loads(found[1])) if found else None

    def _find(self, inode: InodeId) -> set[int]:
        key = index.inode_key(*inode)
        return {hit.number for hit in self._loader.find({key}).get(key, [])}

    def _load(self, number: int) -> None:
        if number in self._loaded:
            return
        self._loaded.add(number)
        # Other rows stand in for those of an unusable object, as they do in the tree.
        with suppress(DamagedCatalog, UnreadableObject, ColdObject, OverflowError):
            header, found = catalog.read(self._timeline.target, number)
            for row in found:
                if state := _state_in(row, header.time):
                    digest, data = state
                    identity = record.identity if (record := row.copy) else ""
                    values = header.volume, row.ino, digest, number, identity, marshal.dumps(data)
                    self._execute("REPLACE INTO past VALUES (?, ?, ?, ?, ?, ?)", values)


def _in_state(file: CatalogFile, number: int, state: Sequence[Any]) -> CatalogFile:
    """Return a file with an earlier state.  The project and the pin or skip rule grant nothing, so they stay."""
    uid, gid, mode, xattrs, lacks_xattrs, retention, parents = state
    xattrs.pop(_RULE, None)
    if _RULE in file.row.xattrs:
        xattrs[_RULE] = file.row.xattrs[_RULE]
    row = file.row._replace(uid=uid, gid=gid, mode=mode, retention=retention)
    row = row._replace(xattrs=xattrs, lacks_xattrs=lacks_xattrs)
    return file._replace(row=row, parents=parents, number=number)


def _state_in(row: CatalogRow, time: int) -> tuple[str, tuple[Any, ...]] | None:
    """Return the columns `digest` and `data` for a row, or None if it says nothing about a copy or a directory."""
    parents = tuple(dict.fromkeys(parent for parent, _ in row.names))[:PARENTS_MAX]
    if row.ino == ROOT_INO:
        parents = (0,)
    if parents and stat.S_ISDIR(row.mode):
        return _DIRECTORY, (parents[0], *InodeAccess.of_row(row))
    if parents and row.is_current and (record := row.copy):
        attributes = row.uid, row.gid, row.mode, row.xattrs, row.lacks_xattrs, row.retention
        return record.digest, (time, *attributes, parents)
    return None
