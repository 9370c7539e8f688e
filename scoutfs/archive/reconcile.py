"""Comparison of a repaired volume with its catalog (spec 08 §8).

To the archiver, a file that fsck has lost looks deleted, and one that has lost its record looks new.  Either would cost
the good copy.  So fsck sets `REPAIRED`, and nothing is written to the archive until this comparison has been made.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime
from enum import Enum, auto

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive import catalog, marks, releaser
from scoutfs.archive.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.inode_set import InodeSet
from scoutfs.archive.lock_files import PACKS, RECORDS, ROOT_INO
from scoutfs.archive.marks import WorkQueue
from scoutfs.archive.packs import CopyRecord
from scoutfs.archive.policy import Policy
from scoutfs.archive.rows import CatalogRow, DamagedCatalog, to_bytes
from scoutfs.archive.scanner import FileMarker, Scanner
from scoutfs.archive.volume import ArchivedVolume

UNCOMPARED = "a repair has lost its record, and it has not been compared with its copy yet"
OLDER = "a repair has left it with an older version than its copy, or with none"

_log = logging.getLogger(__name__)


class RepairEffect(Enum):
    """Effect of a repair on a file of which the catalog has a current copy.

    NONE: the file has the record, or a user has changed it since
    RECORD_LOST: it has the version of the copy, but not its record
    ROLLED_BACK: it has an earlier version, or a made-up one
    FILE_LOST: it is gone, or is offline with the record of an earlier version, which it still needs
    """

    NONE = auto()
    RECORD_LOST = auto()
    ROLLED_BACK = auto()
    FILE_LOST = auto()


def repair_effect(row: CatalogRow, record: CopyRecord, file: Description | None, policy: Policy) -> RepairEffect:
    """Return what has become of the file that had this row and its current record.  Pure."""
    if file is None or not file.inode.nlink or not file.inode.is_regular:
        return RepairEffect.FILE_LOST
    # The number of a lost inode can be used again.  An inode that was rebuilt has a new crtime, but may have its name.
    names = {(parent, to_bytes(name)) for parent, name in row.names}
    if file.inode.crtime != row.crtime and names.isdisjoint(file.names) and not marks.own_record(file, policy):
        return RepairEffect.FILE_LOST
    own = marks.current_record(file, policy)
    if own == record:
        return RepairEffect.NONE
    if marks.current_record(file._replace(xattrs=file.xattrs | {marks.RECORD: record.build()}), policy):
        return RepairEffect.RECORD_LOST
    is_readable = own is not None or not file.inode.offline_blocks
    if file.inode.data_version > record.version and is_readable and file.inode.crtime == row.crtime:
        return RepairEffect.NONE
    return RepairEffect.FILE_LOST if own and file.inode.offline_blocks else RepairEffect.ROLLED_BACK


def reconcile(volume: ArchivedVolume) -> None:
    """Compare a volume with its catalog if it was repaired since the last time.  Raises ScoutfsError."""
    if not catalog.is_repaired(volume):
        return
    with volume.locked(PACKS):
        if not catalog.is_repaired(volume):
            return
        hold = _Comparison(volume).run()
        volume.set_note("scan")
        Scanner(volume).run()  # the repair may have lost marks, or changed the states of files
        conflicts = (ino for _, ino in volume.indexed(WorkQueue.CONFLICT))
        for _ in releaser.verify(volume, conflicts):
            pass
        with volume.locked(RECORDS):
            if hold and not volume.policy.hold:
                _log.warning("%s: %s", volume.name, hold)
                volume.set_policy(volume.policy._replace(hold=hold))
            head = CatalogHead(**volume.note("head"))
            volume.set_note("head", **head._replace(base=0)._asdict())  # demands a full catalog
            volume.set_hidden(ROOT_INO, {marks.REPAIRED: None})
            volume.sync()
    if head.volume and head.number >= max(catalog.objects(volume.target), default=0):
        CatalogKeeper(volume).write_full()


class _Comparison:
    """One pass over the last row of each inode."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume = volume
        self._damage: DamagedCatalog | None = None
        self._time = 0.0

    def run(self) -> str:
        """Give files their records back; return the reason for a hold, empty if nothing is missing."""
        lost, example = 0, ""
        for found in self._last_rows():
            with self._volume.locked(RECORDS):
                missing = self._mend(found)
                self._volume.sync()
            if missing:
                lost += len(missing)
                example = missing[0].names[0][1]
        if not lost and self._damage is None:
            return ""
        at = datetime.fromtimestamp(self._time, UTC).isoformat()
        loss = f"a repair has lost {lost} archived files or versions, such as {example[:80]!a}"
        if self._damage:
            loss = f"a repair may have lost archived files, and {self._damage}"
        return f"{loss}: bring them back with scoutfs archive undelete --at {at} DIR"

    def _mend(self, found: list[CatalogRow]) -> list[CatalogRow]:
        """Return the rows whose files are lost."""
        volume, marker, missing = self._volume, FileMarker(self._volume), []
        for row, (_, file) in zip(found, volume.describe_all([row.ino for row in found])):
            if isinstance(file, ScoutfsError):
                raise file
            if (record := row.copy) is None:
                continue
            # no user can lower a version, so such a file was in conflict after an earlier repair
            if row.is_current or (file and file.inode.data_version < record.version):
                effect = repair_effect(row, record, file, volume.policy)
            else:  # a user had changed the file, and this is the last version that has a copy
                effect = RepairEffect.NONE if file else RepairEffect.FILE_LOST
            if effect is RepairEffect.FILE_LOST or file is None:
                missing.append(row)
            elif effect is not RepairEffect.NONE:
                changes: dict[bytes, bytes | None] = {marks.RECORD: record.build(), marks.FAILURE: None}
                if effect is RepairEffect.ROLLED_BACK:
                    changes |= marks.in_conflict(OLDER)
                else:
                    changes |= marks.in_conflict(UNCOMPARED)
                marker.mark(file, changes)
        return missing

    def _last_rows(self) -> Iterator[list[CatalogRow]]:
        """Yield the last rows of this volume's files that have a record, object by object from the newest one."""
        volume = self._volume
        own_name = volume.note("head").get("volume")
        stored = catalog.objects(volume.target)
        seen = defaultdict[str, InodeSet](InodeSet)
        base = 0
        for number in range(max(stored, default=0), min(stored, default=1) - 1, -1):
            if number < base:
                return
            try:
                header, rows = catalog.read(volume.target, number)
                newest = [row for row in rows if row.ino not in seen[header.volume]]
            except DamagedCatalog as error:
                self._damage = error
                continue
            if not base:
                base = header.base
                self._time = header.time or stored[number].time + 1
            seen[header.volume].update(row.ino for row in newest)
            yield [
                row
                for row in newest
                if row.names
                and (record := row.copy)
                and (record.fsid == volume.fsid if record.fsid else header.volume == own_name)
            ]
