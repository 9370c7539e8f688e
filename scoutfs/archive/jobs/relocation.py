"""The search for another copy of an offline file whose pack is missing (spec 08 §7).

A volume that was rolled back to an old snapshot still refers to packs that have been repacked and deleted since.  The
new packs would look unreferenced, and expire.  A copy's digest identifies its contents wherever it is stored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

from scoutfs.archive.catalog import catalog
from scoutfs.archive.catalog.rows import DamagedCatalog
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


def relocate(volume: ArchivedVolume, inos: Iterable[int], stored: Mapping[str, int]) -> None:
    """Point offline files at intact copies of the same contents, if the catalog names any.  Raises TargetError.

    inos: files whose own copies are missing
    stored: {name: size} for the pack objects on the target
    """
    for batch in catalog.batches(inos, FILES_MAX):
        wanted = defaultdict[str, list[int]](list)
        for file in readable_files(volume, batch):
            if file.inode.offline_blocks and (record := marks.own_record(file, volume.policy)):
                wanted[record.digest].append(file.inode.ino)
        for found in catalog.batches(_other_copies(volume, wanted, stored), _RECORDS_PER_COMMIT):
            _store(volume, dict(found))


def _other_copies(
    volume: ArchivedVolume, wanted: dict[str, list[int]], stored: Mapping[str, int]
) -> Iterator[tuple[int, CopyRecord]]:
    """Yield (inode, record of an intact copy), and remove each digest that was found from `wanted`."""
    reader = PackReader(volume)
    tried = set[tuple[str, int]]()
    for record in _cataloged(volume.target) if wanted else ():
        if record.digest not in wanted or (record.pack, record.offset) in tried:
            continue
        tried.add((record.pack, record.offset))
        if record.is_in(stored) and _is_intact(reader, record):
            yield from ((ino, record) for ino in wanted.pop(record.digest))
            if not wanted:
                return


def _cataloged(target: Target) -> Iterator[CopyRecord]:
    """Yield the records in all usable objects of the catalog, newest object first."""
    for number in sorted(catalog.objects(target), reverse=True):
        with suppress(DamagedCatalog, UnreadableObject, ColdObject):
            yield from filter(None, (row.copy for row in catalog.read(target, number)[1]))


def _is_intact(reader: PackReader, record: CopyRecord) -> bool:
    """Return False for a copy that must not replace the missing one, which may still come back from a mirror."""
    try:
        with suppress(ColdObject), reader.open(record) as copy:
            copy.verify()
    except (BadCopy, UnreadableObject):
        return False
    return True


def _store(volume: ArchivedVolume, copies: Mapping[int, CopyRecord]) -> None:
    """Change the place in the files' records to that of `copies`, which are by inode, and catalog the files."""
    with volume.locked(RECORDS):
        catalog.owned_head(volume)
        marker = FileMarker(volume)
        for ino, other in copies.items():
            file = volume.describe(ino)
            own = None if file is None else marks.own_record(file, volume.policy)
            if file is not None and own is not None and own.digest == other.digest:
                moved = own._replace(pack=other.pack, offset=other.offset, list_offset=other.list_offset)
                marker.mark(file, {marks.RECORD: moved.build(), marks.FAILURE: None})
        volume.sync()
    catalog.append_in_turns(volume, copies)
