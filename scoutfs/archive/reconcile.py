"""Comparison of a repaired volume with its catalog (spec 08 §8).

To the archiver, a file that fsck has lost looks deleted, and one that has lost its record looks new.  Either would cost
the good copy.  So fsck sets `REPAIRED`, and nothing is written to the archive until this comparison has been made.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator
from enum import Enum, auto

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive import catalog, marks, releaser
from scoutfs.archive.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.comparison import UNCOMPARED
from scoutfs.archive.inode_set import InodeSet
from scoutfs.archive.lock_files import PACKS, RECORDS, ROOT_INO
from scoutfs.archive.marks import WorkQueue
from scoutfs.archive.packs import CopyRecord
from scoutfs.archive.policy import Policy
from scoutfs.archive.rows import CatalogRow, DamagedCatalog, to_bytes
from scoutfs.archive.scanner import FileMarker, Scanner
from scoutfs.archive.volume import ArchivedVolume

OLDER = "a repair has left it with an older version than its copy, or with none"

_log = logging.getLogger(__name__)


class RepairEffect(Enum):
    """Effect of a repair on a file of which the catalog has a copy.

    NONE: the file has the record, or a user has changed it since
    RECORD_LOST: it has the version of the copy, but not its record
    ROLLED_BACK: it has an earlier version, or a made-up one
    FILE_LOST: it is gone
    """

    NONE = auto()
    RECORD_LOST = auto()
    ROLLED_BACK = auto()
    FILE_LOST = auto()


def repair_effect(row: CatalogRow, record: CopyRecord, file: Description | None, policy: Policy) -> RepairEffect:
    """Return what has become of the file that had this row and its record.  Pure."""
    if file is None or not file.inode.nlink or not file.inode.is_regular:
        return RepairEffect.FILE_LOST
    # The number of a lost inode can be used again.  An inode that was rebuilt has a new crtime, but may have its name.
    names = {(parent, to_bytes(name)) for parent, name in row.names}
    if file.inode.crtime != row.crtime and names.isdisjoint(file.names) and not marks.own_record(file, policy):
        return RepairEffect.FILE_LOST
    own = marks.current_record(file, policy)
    if marks.own_record(file, policy) == record and _has_true_conflict(row, record, file):
        return RepairEffect.NONE
    if own == record and row.is_current and not row.in_conflict:
        return RepairEffect.NONE
    if marks.current_record(file._replace(xattrs=file.xattrs | {marks.RECORD: record.build()}), policy):
        return RepairEffect.RECORD_LOST
    is_newer = file.inode.data_version > record.version and file.inode.crtime == row.crtime
    is_readable = own is not None or not file.inode.offline_blocks
    return RepairEffect.NONE if is_newer and is_readable and not row.in_conflict else RepairEffect.ROLLED_BACK


def has_later_work(row: CatalogRow, record: CopyRecord, file: Description) -> bool:
    """Return True if a file may have data that a program has written after the copy of a record was made.  Pure."""
    is_rebuilt = file.inode.crtime != row.crtime
    if not is_rebuilt and file.inode.data_version != record.version:
        return file.inode.data_version > record.version
    # fsck gives a rebuilt inode the version of its record, or none, so only the row can tell
    return row.is_edited


def _has_true_conflict(row: CatalogRow, record: CopyRecord, file: Description) -> bool:
    """Return True if a file has the mark of a conflict, and that does not hide later work."""
    return bool(marks.conflict(file)) and (marks.is_changed_in_conflict(file) or not has_later_work(row, record, file))


def reconcile(volume: ArchivedVolume) -> None:
    """Compare a volume with its catalog if it was repaired since the last time.  Raises ScoutfsError."""
    if not catalog.is_repaired(volume):
        return
    with volume.locked(PACKS):
        if not catalog.is_repaired(volume):
            return
        comparison = _Comparison(volume)
        hold = comparison.run()
        volume.set_note("scan")
        Scanner(volume).run()  # the repair may have lost marks, or changed the states of files
        conflicts = (ino for _, ino in volume.indexed(WorkQueue.CONFLICT))
        for _ in releaser.verify(volume, conflicts):
            pass
        with volume.locked(RECORDS):
            if hold:
                _log.warning("%s: %s", volume.name, hold)
            # the repair may have brought back earlier settings too
            volume.set_policy(volume.policy.as_careful_as(comparison.policy).held(hold))
            head = CatalogHead(**volume.note("head"))
            volume.set_note("head", **head._replace(base=0)._asdict())  # demands a full catalog
            volume.set_hidden(ROOT_INO, {marks.REPAIRED: None})
            volume.sync()
    if head.volume and head.number >= max(catalog.objects(volume.target), default=0):
        CatalogKeeper(volume).write_full()


class _Comparison:
    """One pass over the last row of each inode.

    policy: the settings in the last complete catalog
    """

    def __init__(self, volume: ArchivedVolume) -> None:
        self.policy = volume.policy
        self._volume = volume
        self._doubt = ""
        """Reason why the catalog cannot show all that is missing."""
        self._last = 0
        """Last object with a full catalog."""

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
        if self._doubt:
            loss = f"a repair may have lost archived files, and {self._doubt}"
        elif lost:
            loss = f"a repair has lost {lost} archived files, such as {example[:80]!a}"
        else:
            return ""
        return f"{loss}: bring them back with scoutfs archive undelete --at catalog:{self._last} DIR"

    def _mend(self, found: list[CatalogRow]) -> list[CatalogRow]:
        """Return the rows whose files are lost."""
        volume, marker, missing = self._volume, FileMarker(self._volume), []
        for row, (_, file) in zip(found, volume.describe_all([row.ino for row in found])):
            if isinstance(file, ScoutfsError):
                raise file
            if (record := row.copy) is None:
                continue
            effect = repair_effect(row, record, file, volume.policy)
            if effect is RepairEffect.FILE_LOST or file is None:
                missing.append(row)
            elif effect is not RepairEffect.NONE:
                reason = OLDER if effect is RepairEffect.ROLLED_BACK else UNCOMPARED
                is_changed = has_later_work(row, record, file) or marks.is_changed_in_conflict(file)
                changes = marks.in_conflict(file, reason, is_changed=is_changed)
                marker.mark(file, changes | {marks.RECORD: record.build(), marks.FAILURE: None})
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
                self._doubt = str(error)
                continue
            if header.base and not base:
                base = header.base
                self._last = number
                self.policy = Policy.parse(header.policy)
                if header.volume != own_name and self.policy.fsid != volume.fsid:
                    self._doubt = "the catalog is that of another volume, as before an adoption"
            seen[header.volume].update(row.ino for row in newest)
            yield [
                row
                for row in newest
                if row.names
                and (record := row.copy)
                and (record.fsid == volume.fsid if record.fsid else header.volume == own_name)
            ]
