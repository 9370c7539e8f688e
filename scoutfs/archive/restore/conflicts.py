"""Resolution of conflicts between files and their copies, usually by the administrator's choice of a side.

The conflict mark is removed last, so an interrupted resolution can be repeated.
"""

import errno
import os
import sqlite3
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial

from scoutfs.api import Description, Inode, ScoutfsError
from scoutfs.archive.catalog import access, catalog
from scoutfs.archive.catalog.access import Barriers, InodeAccess
from scoutfs.archive.catalog.history import CatalogFile
from scoutfs.archive.catalog.past import CatalogPast
from scoutfs.archive.catalog.rows import CatalogRow
from scoutfs.archive.catalog.scratch import scratch_database
from scoutfs.archive.catalog.timeline import Timeline
from scoutfs.archive.files import decisions, marks
from scoutfs.archive.files.comparison import UNCOMPARED, data_in_holes, has_checksums
from scoutfs.archive.files.contents import FileChanged, OnlineContents, PackReader, StoredCopy
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.marks import ArchiveState
from scoutfs.archive.files.scanner import Ancestry, FileMarker
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import copier, recall
from scoutfs.archive.jobs.copier import Outcome
from scoutfs.archive.jobs.releaser import outcome_of, verify
from scoutfs.archive.restore import new_inodes
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.archive.targets.targets import TargetError

SIDES = COPY, VOLUME = "copy", "volume"
OTHER_CONTENTS = "not restored: a different file has this name; move that away, and run the restore again"


def resolve(volume: ArchivedVolume, inos: Iterable[int], take: str, named: Collection[int] = ()) -> Iterator[Outcome]:
    """Resolve conflicts between files and their copies, and yield the outcome for each file.  Raises TargetError.

    take: the version to keep, one of `SIDES`
    named: files that may be replaced by their current copy even without a conflict, e.g. after data device errors
    """
    reader = PackReader(volume)
    with scratch_database() as database:
        rows = _CopyRows(volume, database)
        for ino in inos:
            yield outcome_of(ino, partial(_resolve, volume, reader, rows, ino, take, ino in named))


def attach(volume: ArchivedVolume, inode: Inode, row: CatalogRow, record: CopyRecord, *, is_doubtful: bool) -> None:
    """Attach the copy record from a catalog row to an online file that should have the same contents.

    If the checksums differ, the file is marked as in conflict and compared with the copy byte by byte.  Raises
    DataConflict if that confirms the conflict; also BadCopy and ScoutfsError.

    is_doubtful: verify the copy even if the checksums match
    """
    file = volume.describe(inode.ino, lasting=True)
    if file is None or (file.inode.size, file.inode.mtime) != (inode.size, inode.mtime):
        raise FileChanged
    is_same = has_checksums(OnlineContents(volume, file.inode), record)
    changes: dict[bytes, bytes | None] = {**marks.recorded(record.bound(volume.fsid, file.inode))}
    if not is_same:
        # `resolve` would otherwise put the copy under attributes that were meant for other contents.
        if InodeAccess.of(file.inode, file.xattrs) != InodeAccess.of_row(row):
            raise ScoutfsError(OTHER_CONTENTS, errno.EEXIST)
        changes |= marks.in_conflict(file, UNCOMPARED)
    with volume.locked(RECORDS):
        FileMarker(volume).mark(_unchanged(volume, file), changes)
    if is_doubtful or not is_same:
        for _, error in verify(volume, [inode.ino]):
            if error:
                raise error


class _CopyRows:
    """Source of the attributes that belong to a copy of another version than its file has."""

    def __init__(self, volume: ArchivedVolume, database: sqlite3.Connection) -> None:
        self._volume = volume
        self._database = database

    @cached_property
    def _past(self) -> CatalogPast:
        timeline = Timeline(self._volume.target, self._volume.clock.now())
        return CatalogPast(self._database, timeline, timeline.last_at(None))

    def row_for(self, file: Description, record: CopyRecord) -> CatalogRow:
        """Return the row that a file must match before it gets the contents of `record`.  Raises TargetError."""
        row = CatalogRow.of(file, self._volume.policy)
        state = self._past.with_copy(CatalogFile(self._volume.note("head").get("volume", ""), row), record)
        return self._past.row_behind(state, map(self._barriers, {parent for parent, _ in file.names}))

    def _barriers(self, directory: int) -> Barriers:
        barriers = Barriers()
        for ino, _ in Ancestry(self._volume).above(directory):
            if found := self._volume.describe(ino):
                barriers = access.with_directory(barriers, InodeAccess.of(found.inode, found.xattrs))
        return barriers


def _resolve(volume: ArchivedVolume, reader: PackReader, rows: _CopyRows, ino: int, take: str, is_named: bool) -> None:
    file = volume.describe(ino, lasting=True)
    if file is None:
        raise FileChanged
    if marks.state_of(file, volume.policy, b"") is ArchiveState.CONFLICT:
        record = marks.own_record(file, volume.policy)
    elif is_named and take == COPY:
        record = marks.current_record(file, volume.policy)
        if record is None:
            raise ScoutfsError("it has no conflict, and no copy of its present version", errno.ENODATA)
    else:
        record = None
    if record is None:
        return
    if take == COPY:
        _take_copy(volume, reader, rows, file, record)
    else:
        _take_volume(volume, reader, file)


def _take_volume(volume: ArchivedVolume, reader: PackReader, file: Description) -> None:
    """Keep the file's data and copy it again.  As after an overwrite, the old copy is kept for `keep-deleted`."""
    ino = file.inode.ino
    if file.inode.offline_blocks:
        recall.recall(volume, reader, ino)
    with volume.locked(RECORDS):
        catalog.owned_head(volume)
        now = _unchanged(volume, file)
        if now.inode.offline_blocks:
            raise FileChanged
        _mark(volume, now, {marks.RECORD: None, marks.LABEL: None, marks.CONFLICT: None, marks.FAILURE: None})
    for outcomes in copier.copy(volume, [ino]):
        for _, error in outcomes:
            if error:
                raise error


def _take_copy(
    volume: ArchivedVolume, reader: PackReader, rows: _CopyRows, file: Description, record: CopyRecord
) -> None:
    """Verify the whole copy, then discard the file's online data.  The file ends up fully or partly offline."""
    if marks.is_changed_in_conflict(file):
        text = "a program has changed it since its copy was made, and that work would be lost"
        remedy = "keep it with --take volume; for the old contents, then see scoutfs archive undelete --list PATH"
        raise ScoutfsError(f"{text}: {remedy}", errno.EBUSY)
    ino = file.inode.ino
    with reader.open(record) as copy:
        copy.verify()
        if not marks.current_record(file, volume.policy):
            row = rows.row_for(file, record)
            file = _recreate(volume, _unchanged(volume, file), row, record, copy)
        with volume.locked(RECORDS):
            _unchanged(volume, file)
            volume.release(ino, 0, packs.whole_blocks(file.inode.size), file.inode.data_version)
        for start, end in packs.pieces(data_in_holes(volume, ino, copy)):
            volume.stage(ino, start, copy.read(start, min(end, file.inode.size)), file.inode.data_version)
    with volume.locked(RECORDS):
        _mark(volume, _unchanged(volume, file), {marks.CONFLICT: None, marks.FAILURE: None})
    with suppress(TargetError):  # update the row, or a later repair would bring the conflict back
        catalog.append_in_turns(volume, [ino])


def _recreate(
    volume: ArchivedVolume, file: Description, row: CatalogRow, record: CopyRecord, copy: StoredCopy
) -> Description:
    """Give a file the attributes (`row`), size and layout of its archived copy, which is of a different data version.

    The file's data is discarded and the copy record is attached to the file.  Returns the file's new description.

    The blocks are only preallocated; the release that follows turns them into offline blocks.  Preallocation may wait
    for the service to free space, so the caller must not hold `RECORDS`.
    """
    ino = file.inode.ino
    try:
        with open(volume.open(ino, os.O_WRONLY), "wb") as opened:
            opened.truncate(0)
            for start, end in copy.segments():
                os.posix_fallocate(opened.fileno(), start, end - start)
            opened.truncate(record.size)
            new_inodes.apply_attributes(volume, opened.fileno(), row._replace(mtime=record.mtime))
    except OSError as error:
        raise ScoutfsError(
            f"it cannot be given the size and attributes of its copy: {error.strerror}", error.errno or errno.EIO
        ) from error
    empty = volume.describe(ino, lasting=True)
    if empty is None or empty.inode.size != record.size or empty.inode.online_blocks:
        raise FileChanged
    bound = marks.recorded(record.bound(volume.fsid, empty.inode))
    with volume.locked(RECORDS):
        _mark(volume, _unchanged(volume, empty), {**bound, **marks.in_conflict(empty, marks.conflict(file))})
    return empty._replace(xattrs=empty.xattrs | bound)


def _unchanged(volume: ArchivedVolume, file: Description) -> Description:
    now = volume.describe(file.inode.ino)
    if now is None or not decisions.has_same_copy(file, now):
        raise FileChanged
    return now


def _mark(volume: ArchivedVolume, file: Description, changes: dict[bytes, bytes | None]) -> None:
    FileMarker(volume).mark(file, changes)
    volume.sync()
