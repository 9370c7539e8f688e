"""The bytes that the target holds, kept in the note `stored` so that the status needs no request (spec 08 §12).

A listing of the whole target sets the figures, and each round repeats it, since only rounds delete.  In between, the
copier adds its packs, and the newest objects of the catalog are listed.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from scoutfs.archive.catalog import rows
from scoutfs.archive.files import marks
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.marks import ArchiveState
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.volume import ArchivedVolume, upload_number
from scoutfs.archive.jobs.expiry import MEMBER_OVERHEAD
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.targets import Target

NOTE = "stored"
WITH_COPY = ArchiveState.COPIED, ArchiveState.OFFLINE, ArchiveState.CONFLICT, ArchiveState.LOST


class Holdings(NamedTuple):
    """Bytes on the target.

    packs, overhead: all packs, and the part of them that is not the data of files
    catalog, last: the objects of the catalog up to the number `last`
    indexes, other: its indexes; the lists of condemned packs, and the marker
    uploaded: sum of all packs that were added, which shows what has arrived during a listing
    is_measured: False until the first listing, without which the other figures lack what was there before
    """

    packs: int = 0
    overhead: int = 0
    catalog: int = 0
    last: int = 0
    indexes: int = 0
    other: int = 0
    uploaded: int = 0
    is_measured: bool = False

    @classmethod
    def of_note(cls, note: Mapping[str, Any], policy: Policy) -> Holdings:
        """Return the figures in a note, or zeros if they are those of another target.  Pure."""
        is_current = note.get("location") == list(policy.location)
        return cls(**{name: note[name] for name in cls._fields}) if is_current else cls()

    def parts(self, current: int) -> dict[str, int]:
        """Return the total and the four parts that make it up, given the bytes of the files with a copy.  Pure."""
        current = min(current, self.packs)  # an undeleted file can share its copy with another
        overhead = min(self.overhead, self.packs - current)
        parts = {
            "current": current,
            "old_versions": self.packs - current - overhead,
            "catalog": self.catalog + self.indexes,
            "overhead": overhead + self.other,
        }
        return {"total": sum(parts.values())} | parts


def read(volume: ArchivedVolume) -> Holdings:
    """Return the present figures."""
    return Holdings.of_note(volume.note(NOTE), volume.policy)


def add_pack(volume: ArchivedVolume, size: int, data: int) -> None:
    """Count a new pack of `size` bytes, of which `data` are those of files.  The caller holds `RECORDS`."""
    old = read(volume)
    overhead = old.overhead + size - data
    _store(volume, old._replace(packs=old.packs + size, overhead=overhead, uploaded=old.uploaded + size))


def add_catalog(volume: ArchivedVolume) -> None:
    """Count the objects that the catalog has gained, and its indexes.  Raises TargetError."""
    old, location = read(volume), volume.policy.location
    if not old.is_measured or old.last >= volume.note("head")["number"]:
        return
    size, last = _catalog_after(volume.target, old.last)
    indexes = _size_of(volume.target, "index")
    with volume.locked(RECORDS):
        now = read(volume)
        if (now.catalog, now.last, volume.policy.location) == (old.catalog, old.last, location):
            _store(volume, now._replace(catalog=old.catalog + size, last=last, indexes=indexes))


def measure(volume: ArchivedVolume) -> None:
    """List the whole target, and correct the figures.  Raises TargetError."""
    policy, target = volume.policy, volume.target
    before = read(volume)
    # The packs that are being written are left to their copiers.
    busy = volume.uploads()
    listed = [(packs.pack_of(it.name), target.stored_size(it.size)) for it in target.list("packs")]
    busy |= volume.uploads()
    size = sum(size for pack, size in listed if not pack or upload_number(pack) not in busy)
    catalog, last = _catalog_after(target, 0)
    indexes = _size_of(target, "index")
    other = _size_of(target, "condemned") + len(target.marker()) + 1
    target.check()  # an unmounted share would look empty
    with volume.locked(RECORDS):
        if volume.policy.location != policy.location:
            return
        now = read(volume)
        size += now.uploaded - before.uploaded
        if now.is_measured:
            overhead = now.overhead * min(size, now.packs) // max(now.packs, 1)
        else:
            overhead = MEMBER_OVERHEAD * sum(it.count for it in volume.totals(marks.TOTALS) if it.name[1] in WITH_COPY)
        _store(volume, Holdings(size, overhead, catalog, last, indexes, other, now.uploaded, is_measured=True))


def _catalog_after(target: Target, last: int) -> tuple[int, int]:
    """Return the bytes of the catalog's objects after the number `last`, and the highest number."""
    size = 0
    for each in target.list("catalog", rows.object_name(last)):
        if number := rows.number_of(each.name):
            size += target.stored_size(each.size)
            last = number
    return size, last


def _size_of(target: Target, folder: str) -> int:
    return sum(target.stored_size(each.size) for each in target.list(folder))


def _store(volume: ArchivedVolume, holdings: Holdings) -> None:
    volume.set_note(NOTE, location=volume.policy.location, **holdings._asdict())
