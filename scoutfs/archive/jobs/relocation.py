"""The search for another place of a copy that is missing or damaged (spec 08 §7).

A volume that was rolled back to an old snapshot still refers to packs that have been repacked and deleted since.  The
new packs would look unreferenced, and expire.

The catalog only suggests places.  A file takes one when its bytes have been read and match the file's own record.  It
keeps the ID of its copy, so a restore never gives it the owner of another file.
"""

import errno
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import IntEnum, auto
from functools import lru_cache
from itertools import chain
from typing import NamedTuple

from scoutfs.archive.catalog import catalog
from scoutfs.archive.catalog.rows import CatalogRow, DamagedCatalog, object_name
from scoutfs.archive.catalog.scratch import scratch_database
from scoutfs.archive.files import marks
from scoutfs.archive.files.contents import BadCopy, PackReader
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.scanner import FileMarker, readable_files
from scoutfs.archive.files.throttle import Pace, no_pace
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.archive.targets.targets import ColdObject, TargetError, UnreadableObject

_RECORDS_PER_COMMIT = 1000
_CONDITIONS_KEPT = 10_000


class CopyCondition(IntEnum):
    """Result of an attempt to verify a copy, the best first.  A COLD copy has objects of the right sizes."""

    INTACT = auto()
    COLD = auto()
    UNREADABLE = auto()
    BAD = auto()


class OtherPlace(NamedTuple):
    """Place that may have the copy of the file `ino`.

    record: the file's record with that place
    condition, own_condition: what is known about that place, and about the one in the file's own record
    """

    ino: int
    record: CopyRecord
    condition: CopyCondition
    own_condition: CopyCondition


class PlaceSearch:
    """Finder of the other places that the catalog has for some copies.  Raises TargetError.

    stored: {name: size} for the pack objects on the target
    unreadable: the error of a catalog object that could not be searched, if there was one
    """

    def __init__(
        self, volume: ArchivedVolume, database: sqlite3.Connection, stored: Mapping[str, int], pace: Pace = no_pace
    ) -> None:
        self.unreadable: UnreadableObject | None = None
        self._target = volume.target
        self._reader = PackReader(volume, pace=pace)
        self._execute = database.execute
        self._stored = stored
        self._condition = lru_cache(_CONDITIONS_KEPT)(self._verify)
        self._thawed = set[str]()
        self._execute("CREATE TABLE wanted (key PRIMARY KEY) WITHOUT ROWID")
        self._execute("CREATE TABLE places (key, id, pack, start, list_start, UNIQUE (key, id, pack, start))")

    def load(self, wanted: Iterable[CatalogRow], numbers: Iterable[int]) -> None:
        """Collect the places that the catalog objects `numbers` have for the files in `wanted`."""
        is_any_wanted = False
        for row in wanted:
            if record := row.copy:
                is_any_wanted = True
                for key in _keys(row, record):
                    self._execute("INSERT OR IGNORE INTO wanted VALUES (?)", (key,))
        if not is_any_wanted:
            return
        query = "INSERT OR IGNORE INTO places SELECT key, ?, ?, ?, ? FROM wanted WHERE key = ?"
        for row in self._rows(numbers):
            record = row.copy
            if record and record.objects()[0] in self._stored:
                place = record.pack, str(record.offset), str(record.list_offset)
                self._execute(query, (record.original_id, *place, record.digest))
                self._execute(query, ("", *place, _extension_key(row, record.size)))

    def load_for_missing(self) -> None:
        """Collect the places of all copies that a row of the catalog refers to and the target lacks."""
        numbers = catalog.objects(self._target)
        rows = self._rows(numbers)
        self.load((row for row in rows if (record := row.copy) and not record.is_complete_in(self._stored)), numbers)

    def find(self, row: CatalogRow) -> OtherPlace | None:
        """Return the best other place of a file's copy, or None if all are bad or its own is intact.

        If the best is cold, start a thaw, so that a later search can verify it.
        """
        own = row.copy
        if own is None:
            return None
        others = (other for other in self._places(row, own) if (other.pack, other.offset) != (own.pack, own.offset))
        first = next(others, None)
        if first is None or (own_condition := self._condition(own)) is CopyCondition.INTACT:
            return None
        best = OtherPlace(row.ino, own, CopyCondition.BAD, own_condition)
        for other in chain([first], others):
            if (condition := self._condition(other)) < best.condition:
                best = best._replace(record=other, condition=condition)
            if condition is CopyCondition.INTACT:
                return best
        if best.condition is CopyCondition.BAD:
            return None
        self._thaw(own)
        self._thaw(best.record)
        return best

    def _places(self, row: CatalogRow, own: CopyRecord) -> Iterator[CopyRecord]:
        """Yield `own` with each place that may have the same copy.  This is the only definition of that.

        Two original IDs decide it.  Earlier releases moved copies without a trace, so any other pair is in doubt.
        """
        query = "SELECT pack, start, list_start FROM places WHERE key = :key"
        if own.original_id:
            query += " AND id IN (:id, '') ORDER BY id DESC"
        for key in _keys(row, own):
            for pack, offset, list_offset in self._execute(query, {"key": key, "id": own.original_id}):
                yield own.moved_to(pack, int(offset), int(list_offset))

    def _rows(self, numbers: Iterable[int]) -> Iterator[CatalogRow]:
        """Yield the rows of the usable ones among the catalog objects, newest first."""
        for number in sorted(numbers, reverse=True):
            try:
                yield from catalog.read(self._target, number)[1]
            except DamagedCatalog:
                continue
            except TargetError as error:
                self._target.check()
                self.unreadable = UnreadableObject(f"{object_name(number)} cannot be read: {error}", errno.EIO)

    def _verify(self, record: CopyRecord) -> CopyCondition:
        try:
            with self._reader.open(record) as copy:
                copy.verify()
        except BadCopy:
            return CopyCondition.BAD
        except UnreadableObject:
            return CopyCondition.UNREADABLE
        except ColdObject:
            return CopyCondition.COLD if record.is_complete_in(self._stored) else CopyCondition.BAD
        return CopyCondition.INTACT

    def _thaw(self, record: CopyRecord) -> None:
        if self._condition(record) is not CopyCondition.COLD or self._thawed.issuperset(record.objects()):
            return
        self._thawed.update(record.objects())
        # The doubt stays if this fails, and is reported, so it must not end the search for the other files.
        with suppress(BadCopy, TargetError):
            for name in self._reader.cold_objects(record):
                self._target.thaw(name)


def _keys(row: CatalogRow, own: CopyRecord) -> list[str]:
    """Return the keys under which the places of a file's copy are collected."""
    return [own.digest, _extension_key(row, row.size)] if row.size > own.size else [own.digest]


def _extension_key(row: CatalogRow, size: int) -> str:
    """Return the key of a file that was extended while offline.  Its next copy begins with the bytes of the last."""
    return f"{row.crtime} {size}"


def relocate(volume: ArchivedVolume, inos: InodeSet, stored: Mapping[str, int]) -> tuple[InodeSet, OtherPlace | None]:
    """Give files with a bad copy another place that is intact.  Raises TargetError.

    Return those files, and a place that could not be verified but may be all that is left of a file, if there is one.

    stored: {name: size} for the pack objects on the target
    """
    moved, doubt = InodeSet(), None
    if not any(inos):
        return moved, doubt
    with scratch_database() as database:
        search = PlaceSearch(volume, database, stored, volume.throttle.take)
        search.load(_wanted(volume, inos), catalog.objects(volume.target))
        for found in catalog.batches(filter(None, map(search.find, _wanted(volume, inos))), _RECORDS_PER_COMMIT):
            intact = {place.ino: place.record for place in found if place.condition is CopyCondition.INTACT}
            moved.update(_store(volume, intact) if intact else ())
            for place in found:
                if place.ino not in intact and place.own_condition is CopyCondition.BAD:
                    doubt = place
    return moved, doubt


def needed_copy(
    volume: ArchivedVolume, inos: InodeSet, numbers: Collection[int], stored: Mapping[str, int]
) -> OtherPlace | None:
    """Return a place that may yet replace a bad one, or None.

    Raises UnreadableObject if one of the catalog objects cannot be searched, and TargetError.

    inos: the files whose own copies may be bad
    numbers: the catalog objects to search
    stored: as for `relocate`
    """
    if not numbers:
        return None
    with scratch_database() as database:
        search = PlaceSearch(volume, database, stored)
        search.load(_wanted(volume, inos), numbers)
        if search.unreadable:
            raise search.unreadable
        return next(filter(None, map(search.find, _wanted(volume, inos))), None)


def _wanted(volume: ArchivedVolume, inos: Iterable[int]) -> Iterator[CatalogRow]:
    """Yield rows for the files that are offline or in conflict.  The others can simply be copied again."""
    for file in readable_files(volume, inos):
        if (file.inode.offline_blocks or marks.conflict(file)) and marks.own_record(file, volume.policy):
            yield CatalogRow.of(file, volume.policy)


def _store(volume: ArchivedVolume, records: Mapping[int, CopyRecord]) -> list[int]:
    """Store the new record of each inode, unless it has got other contents meanwhile.  Return those stored."""
    moved = []
    with volume.locked(RECORDS):
        catalog.owned_head(volume)
        marker = FileMarker(volume)
        for ino, record in records.items():
            file = volume.describe(ino)
            own = None if file is None else marks.own_record(file, volume.policy)
            if file is None or own is None or own.moved_to(record.pack, record.offset, record.list_offset) != record:
                continue
            if marker.mark(file, {**marks.recorded(record), marks.FAILURE: None}):
                moved.append(ino)
        volume.sync()
    catalog.append_in_turns(volume, records)
    return moved
