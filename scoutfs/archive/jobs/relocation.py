"""The search for another copy of a file whose own copy is missing or damaged (spec 08 §7).

A volume that was rolled back to an old snapshot still refers to packs that have been repacked and deleted since.  The
new packs would look unreferenced, and expire.

Only a copy of the same file qualifies.  A restore finds the owner and mode of a copy by its place in a pack, so two
files must not share one just because their contents are equal.
"""

import errno
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum, auto

from scoutfs.archive.catalog import catalog
from scoutfs.archive.catalog.rows import CatalogRow, DamagedCatalog, object_name
from scoutfs.archive.files import marks
from scoutfs.archive.files.contents import BadCopy, PackReader
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.scanner import FileMarker, readable_files
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.archive.targets.targets import ColdObject, Target, TargetError, UnreadableObject

FILES_MAX = 100_000
"""Maximum number of files that one pass over the catalog looks for."""
_RECORDS_PER_COMMIT = 1000

_Wanted = dict[tuple[int, int], CopyRecord]
"""The records of bad copies, by the inode number and the crtime of their files."""


class _Condition(Enum):
    """Result of an attempt to verify a copy.  A COLD copy cannot be read, but its objects have the right sizes."""

    INTACT = auto()
    COLD = auto()
    UNREADABLE = auto()
    BAD = auto()


def relocate(volume: ArchivedVolume, inos: Iterable[int], stored: Mapping[str, int]) -> InodeSet:
    """Give files with a bad copy another one that the catalog names, and return those files.  Raises TargetError.

    stored: {name: size} for the pack objects on the target
    """
    moved = InodeSet()
    for wanted in _wanted(volume, inos):
        for found in catalog.batches(_replacements(volume, wanted, stored), _RECORDS_PER_COMMIT):
            moved.update(_store(volume, dict(found)))
    return moved


def needed_copy(
    volume: ArchivedVolume, inos: Iterable[int], numbers: Collection[int], stored: Mapping[str, int]
) -> tuple[int, CopyRecord] | None:
    """Return (inode, record) for a copy that may yet replace a bad one, or None.

    Raises UnreadableObject if one of the catalog objects cannot be searched, and TargetError.

    inos: the files whose own copies may be bad
    numbers: the catalog objects to search
    stored: as for `relocate`
    """
    reader = PackReader(volume)
    for wanted in _wanted(volume, inos) if numbers else ():
        for row, own, other in _other_copies(volume, wanted, numbers):
            if _condition(reader, other, stored) is _Condition.BAD:
                continue
            if _condition(reader, own, stored) is not _Condition.INTACT:
                return row.ino, other
    return None


def _wanted(volume: ArchivedVolume, inos: Iterable[int]) -> Iterator[_Wanted]:
    """Yield batches of the files that are offline or in conflict.  The others can simply be copied again."""
    for batch in catalog.batches(inos, FILES_MAX):
        yield {
            (file.inode.ino, file.inode.crtime): record
            for file in readable_files(volume, batch)
            if (file.inode.offline_blocks or marks.conflict(file)) and (record := marks.own_record(file, volume.policy))
        }


def _replacements(
    volume: ArchivedVolume, wanted: _Wanted, stored: Mapping[str, int]
) -> Iterator[tuple[int, CopyRecord]]:
    """Yield (inode, record with the place of a better copy), and remove each such file from `wanted`."""
    reader = PackReader(volume)
    with suppress(UnreadableObject):  # `needed_copy` keeps the rest of the catalog from expiring
        for row, own, other in _other_copies(volume, wanted, catalog.objects(volume.target)):
            condition = _condition(reader, other, stored)
            # A copy that is given up expires, and an unverified one could be worse than what is left of it.
            is_gone = stored.keys().isdisjoint(own.objects())
            if condition is _Condition.INTACT or (condition is _Condition.COLD and is_gone):
                del wanted[row.ino, row.crtime]
                yield row.ino, other


def _other_copies(
    volume: ArchivedVolume, wanted: _Wanted, numbers: Iterable[int]
) -> Iterator[tuple[CatalogRow, CopyRecord, CopyRecord]]:
    """Yield (row, own record, record with the row's place) once for each other copy of a file that is still wanted."""
    tried = set(wanted.values())
    for row in _rows(volume.target, numbers) if wanted else ():
        own = wanted.get((row.ino, row.crtime))
        # A restore keeps the crtime, which files can share, and assigns the same inode numbers in another order.
        # Records of version 0.2.0 have no fsid.
        if own is None or row.copy is None or row.copy.fsid not in ("", volume.fsid):
            continue
        other = _at_place_of(own, row.copy)
        if other is not None and other not in tried:
            tried.add(other)
            yield row, own, other


def _at_place_of(own: CopyRecord, other: CopyRecord) -> CopyRecord | None:
    """Return `own` with the place of `other`, or None unless both have the same data version and contents.  Pure."""
    if (own.version, own.size, own.digest) != (other.version, other.size, other.digest):
        return None
    return own._replace(pack=other.pack, offset=other.offset, list_offset=other.list_offset)


def _rows(target: Target, numbers: Iterable[int]) -> Iterator[CatalogRow]:
    """Yield the rows of catalog objects, newest first.  Skips damaged objects, and raises UnreadableObject."""
    for number in sorted(numbers, reverse=True):
        try:
            yield from catalog.read(target, number)[1]
        except DamagedCatalog:
            continue
        except TargetError as error:
            target.check()
            raise UnreadableObject(f"{object_name(number)} cannot be read: {error}", errno.EIO) from error


def _condition(reader: PackReader, record: CopyRecord, stored: Mapping[str, int]) -> _Condition:
    try:
        with reader.open(record) as copy:
            copy.verify()
    except BadCopy:
        return _Condition.BAD
    except UnreadableObject:
        return _Condition.UNREADABLE
    except ColdObject:
        return _Condition.COLD if record.is_complete_in(stored) else _Condition.BAD
    return _Condition.INTACT


def _store(volume: ArchivedVolume, records: Mapping[int, CopyRecord]) -> list[int]:
    """Store the new record of each inode, unless it has got other contents meanwhile.  Return those stored."""
    moved = []
    with volume.locked(RECORDS):
        catalog.owned_head(volume)
        marker = FileMarker(volume)
        for ino, record in records.items():
            file = volume.describe(ino)
            own = None if file is None else marks.own_record(file, volume.policy)
            if file is None or own is None or _at_place_of(own, record) != record:
                continue
            if marker.mark(file, {marks.RECORD: record.build(), marks.FAILURE: None}):
                moved.append(ino)
        volume.sync()
    catalog.append_in_turns(volume, records)
    return moved
