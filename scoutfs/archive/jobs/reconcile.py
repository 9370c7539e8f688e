"""Comparison of a repaired volume with its catalog (spec 08 §8).

To the archiver, a file lost in a repair looks deleted, and a file that lost its copy record looks new.  Either mistake
would eventually discard a good copy.  fsck therefore sets `REPAIRED`, which blocks all writes to the archive until this
comparison is done.
"""

import logging
from collections import defaultdict
from collections.abc import Iterator
from enum import Enum, auto

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive.catalog import catalog
from scoutfs.archive.catalog.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.catalog.rows import CatalogRow, DamagedCatalog, to_bytes
from scoutfs.archive.files import marks
from scoutfs.archive.files.comparison import UNCOMPARED
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import PACKS, RECORDS, ROOT_INO
from scoutfs.archive.files.marks import WorkQueue
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.scanner import FileMarker, Scanner
from scoutfs.archive.files.throttle import no_pace
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import releaser
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.host.sizes import count_text

OLDER = "a repair has left it with an older version than its copy, or with none"

_log = logging.getLogger(__name__)


class RepairEffect(Enum):
    """Effect of a repair on a file that has a copy in the catalog.

    NONE: the file still has its copy record, or a user changed it after it was copied
    RECORD_LOST: the file has the copy's data version, but lost the record
    ROLLED_BACK: the file has an older data version, or one that fsck invented
    FILE_LOST: the file no longer exists
    """

    NONE = auto()
    RECORD_LOST = auto()
    ROLLED_BACK = auto()
    FILE_LOST = auto()


def repair_effect(row: CatalogRow, record: CopyRecord, file: Description | None, policy: Policy) -> RepairEffect:
    """Classify what a repair did to a file, by comparing its catalog row with its current state.  Pure."""
    if file is None or not file.inode.nlink or not file.inode.is_regular:
        return RepairEffect.FILE_LOST
    # A different crtime means either a new file that reuses a lost inode's number, or an inode that fsck rebuilt.  Only
    # a rebuilt inode can still have its old name or record.
    names = {(parent, to_bytes(name)) for parent, name in row.names}
    if file.inode.crtime != row.crtime and names.isdisjoint(file.names) and not marks.own_record(file, policy):
        return RepairEffect.FILE_LOST
    own = marks.current_record(file, policy)
    # The labels may differ, because version 0.4.0 leaves them out of its rows.
    has_record = marks.own_record(file, policy) is not None and file.xattrs[marks.RECORD] == record.build()
    if has_record and _has_true_conflict(row, record, file):
        return RepairEffect.NONE
    if has_record and own and row.is_current and not row.in_conflict:
        return RepairEffect.NONE
    if marks.current_record(file._replace(xattrs=file.xattrs | {marks.RECORD: record.build()}), policy):
        return RepairEffect.RECORD_LOST
    is_newer = file.inode.data_version > record.version and file.inode.crtime == row.crtime
    is_readable = own is not None or not file.inode.offline_blocks
    return RepairEffect.NONE if is_newer and is_readable and not row.in_conflict else RepairEffect.ROLLED_BACK


def has_later_edits(row: CatalogRow, record: CopyRecord, file: Description) -> bool:
    """Return True if a file may contain edits made after the copy in `record`.  Pure."""
    is_rebuilt = file.inode.crtime != row.crtime
    if not is_rebuilt and file.inode.data_version != record.version:
        return file.inode.data_version > record.version
    # fsck gives a rebuilt inode its record's data version or none at all, so only the catalog row can show an edit.
    return row.is_edited


def _has_true_conflict(row: CatalogRow, record: CopyRecord, file: Description) -> bool:
    """Return True if a file is marked as in conflict, and the mark also records any edits made after the copy."""
    return bool(marks.conflict(file)) and (marks.is_changed_in_conflict(file) or not has_later_edits(row, record, file))


def reconcile(volume: ArchivedVolume) -> None:
    """Compare the volume with its catalog if a repair has requested that.  Raises ScoutfsError."""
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
        for _ in releaser.verify(volume, conflicts, pace=no_pace):  # all other work waits for this
            pass
        with volume.locked(RECORDS):
            if hold:
                _log.warning("%s: %s", volume.name, hold)
            # The repair may also have reverted the policy to an older version.
            volume.set_policy(volume.policy.tightened_to(comparison.policy).held(hold))
            head = CatalogHead(**volume.note("head"))
            volume.set_note("head", **head._replace(base=0)._asdict())  # forces a new full catalog
            volume.set_hidden(ROOT_INO, {marks.REPAIRED: None})
            volume.sync()
    if head.volume and head.number >= max(catalog.objects(volume.target), default=0):
        CatalogKeeper(volume).write_full()


class _Comparison:
    """One pass that compares each file's last catalog row with the repaired volume.

    policy: the settings found in the last complete catalog
    """

    def __init__(self, volume: ArchivedVolume) -> None:
        self.policy = volume.policy
        self._volume = volume
        self._doubt = ""
        """Reason why the comparison may have missed some lost files, or "" if there is no such reason."""
        self._last = 0
        """Number of the newest readable object that belongs to a complete catalog."""

    def run(self) -> str:
        """Reattach lost copy records.  Return the reason to put the archive on hold, or "" if no file is missing."""
        lost = 0
        example = ""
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
            loss = f"a repair has lost {count_text(lost, 'archived file')}, such as {example[:80]!a}"
        else:
            return ""
        return f"{loss}: undo that with scoutfs archive undelete --at catalog:{self._last} DIR"

    def _mend(self, found: list[CatalogRow]) -> list[CatalogRow]:
        """Restore the copy record of each file that the repair affected, and mark the file as in conflict.

        Return the catalog rows of the files that no longer exist.
        """
        volume = self._volume
        marker = FileMarker(volume)
        missing = []
        for row, (_, file) in zip(found, volume.describe_all([row.ino for row in found])):
            if isinstance(file, ScoutfsError):
                raise file
            record = row.copy
            if record is None:
                continue
            effect = repair_effect(row, record, file, volume.policy)
            if effect is RepairEffect.FILE_LOST or file is None:
                missing.append(row)
            elif effect is not RepairEffect.NONE:
                reason = OLDER if effect is RepairEffect.ROLLED_BACK else UNCOMPARED
                is_changed = has_later_edits(row, record, file) or marks.is_changed_in_conflict(file)
                changes = marks.in_conflict(file, reason, is_changed=is_changed)
                marker.mark(file, changes | {**marks.recorded(record), marks.FAILURE: None})
        return missing

    def _last_rows(self) -> Iterator[list[CatalogRow]]:
        """Yield the last row of each of this volume's copied files, in one list per object, newest object first."""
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
            own_rows = []
            for row in newest:
                record = row.copy if row.names else None
                if record is None:
                    continue
                # Records of version 0.2.0 have no fsid.
                is_own = record.fsid == volume.fsid if record.fsid else header.volume == own_name
                if is_own:
                    own_rows.append(row)
            yield own_rows
