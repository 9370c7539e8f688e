"""The search for another copy of a file whose own copy is missing or damaged (spec 08 §7).

A volume that was rolled back to an old snapshot still refers to packs that have been repacked and deleted since.  The
new packs would look unreferenced, and expire.

Only a copy of the same file qualifies.  A restore finds the owner and mode of a copy by its place in a pack, so two
files must not share one just because their contents are equal.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

from scoutfs.archive.catalog import catalog
from scoutfs.archive.catalog.rows import CatalogRow, DamagedCatalog
from scoutfs.archive.files import marks
from scoutfs.archive.files.contents import BadCopy, PackReader
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.scanner import FileMarker, readable_files
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.archive.targets.targets import ColdObject, Target, UnreadableObject

FILES_MAX = 100_000
"""Maximum number of files that one pass over the catalog looks for."""
_RECORDS_PER_COMMIT = 1000

_Wanted = dict[tuple[int, int], CopyRecord]
"""The records of bad copies, by the inode number and the crtime of their files."""


def relocate(volume: ArchivedVolume, inos: Iterable[int]) -> int:
    """Give files with a bad copy another one that the catalog names, and return their number.  Raises TargetError.

    Online files are left out, because they can be copied again, unless they are in conflict.
    """
    count = 0
    for batch in catalog.batches(inos, FILES_MAX):
        wanted = {
            (file.inode.ino, file.inode.crtime): record
            for file in readable_files(volume, batch)
            if (file.inode.offline_blocks or marks.conflict(file)) and (record := marks.own_record(file, volume.policy))
        }
        for found in catalog.batches(_other_copies(volume, wanted), _RECORDS_PER_COMMIT):
            count += _store(volume, dict(found))
    return count


def _other_copies(volume: ArchivedVolume, wanted: _Wanted) -> Iterator[tuple[int, CopyRecord]]:
    """Yield (inode, record with the place of an intact copy), and remove each such file from `wanted`."""
    reader = PackReader(volume)
    tried = set(wanted.values())
    for row in _rows(volume.target) if wanted else ():
        own = wanted.get((row.ino, row.crtime))
        moved = own and _at_place_of(own, row.copy)
        if moved is None or moved in tried:
            continue
        tried.add(moved)
        if _is_intact(reader, moved):
            del wanted[row.ino, row.crtime]
            yield row.ino, moved


def _at_place_of(own: CopyRecord, other: CopyRecord | None) -> CopyRecord | None:
    """Return `own` with the place of `other`, or None unless both have the same data version and contents.  Pure."""
    if other is None or (own.version, own.size, own.digest) != (other.version, other.size, other.digest):
        return None
    return own._replace(pack=other.pack, offset=other.offset, list_offset=other.list_offset)


def _rows(target: Target) -> Iterator[CatalogRow]:
    """Yield the rows of all usable objects of the catalog, newest object first."""
    for number in sorted(catalog.objects(target), reverse=True):
        with suppress(DamagedCatalog, UnreadableObject, ColdObject):
            yield from catalog.read(target, number)[1]


def _is_intact(reader: PackReader, record: CopyRecord) -> bool:
    """Return False for a copy that must not replace the bad one, which may still come back from a mirror."""
    try:
        with suppress(ColdObject), reader.open(record) as copy:
            copy.verify()
    except (BadCopy, UnreadableObject):
        return False
    return True


def _store(volume: ArchivedVolume, records: Mapping[int, CopyRecord]) -> int:
    """Store the new record of each inode, unless it has got other contents meanwhile.  Return the number stored."""
    count = 0
    with volume.locked(RECORDS):
        catalog.owned_head(volume)
        marker = FileMarker(volume)
        for ino, record in records.items():
            file = volume.describe(ino)
            own = None if file is None else marks.own_record(file, volume.policy)
            if file is not None and own is not None and _at_place_of(own, record) == record:
                count += marker.mark(file, {marks.RECORD: record.build(), marks.FAILURE: None})
        volume.sync()
    catalog.append_in_turns(volume, records)
    return count
