"""Records and contents for files that may disagree with their copies, above all by the choice of the administrator.

The mark of the conflict goes last, so an interrupted choice can be repeated.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial

from scoutfs.api import Description, Inode, ScoutfsError
from scoutfs.archive import catalog, copier, decisions, marks, packs, recall
from scoutfs.archive.comparison import UNCOMPARED, data_in_holes, has_checksums
from scoutfs.archive.contents import FileChanged, OnlineContents, PackReader, StoredCopy
from scoutfs.archive.copier import Outcome
from scoutfs.archive.lock_files import RECORDS
from scoutfs.archive.marks import ArchiveState
from scoutfs.archive.packs import CopyRecord
from scoutfs.archive.releaser import outcome_of, verify
from scoutfs.archive.rows import CatalogRow
from scoutfs.archive.scanner import FileMarker
from scoutfs.archive.targets import TargetError
from scoutfs.archive.volume import ArchivedVolume

SIDES = COPY, VOLUME = "copy", "volume"
OTHER_CONTENTS = "not restored: a different file has this name; move that away, and run the restore again"


def resolve(volume: ArchivedVolume, inos: Iterable[int], take: str, named: Collection[int] = ()) -> Iterator[Outcome]:
    """Give files that are in conflict the contents of one of `SIDES`.  Raises TargetError.

    named: files that get the bytes of a current copy even without a conflict, as after read errors of the data device
    """
    reader = PackReader(volume)
    for ino in inos:
        yield outcome_of(ino, partial(_resolve, volume, reader, ino, take, ino in named))


def attach(volume: ArchivedVolume, inode: Inode, row: CatalogRow, record: CopyRecord, *, is_doubtful: bool) -> None:
    """Give an online file the record of a row whose contents it should have.

    The file is in conflict until a comparison has shown that.  Raises DataConflict if it stays so, BadCopy, and
    ScoutfsError.

    is_doubtful: read the copy even if the file has its checksums
    """
    file = volume.describe(inode.ino, lasting=True)
    if file is None or (file.inode.size, file.inode.mtime) != (inode.size, inode.mtime):
        raise FileChanged
    with closing(OnlineContents(volume, file.inode)) as online:
        is_same = has_checksums(online, record)
    changes: dict[bytes, bytes | None] = {marks.RECORD: record.bound(volume.fsid, file.inode).build()}
    if not is_same:
        if file.inode.uid != row.uid:  # `resolve` would give one user the contents of another one's file
            raise ScoutfsError(OTHER_CONTENTS, errno.EEXIST)
        changes |= marks.in_conflict(file, UNCOMPARED)
    with volume.locked(RECORDS):
        FileMarker(volume).mark(_unchanged(volume, file), changes)
    for _, error in verify(volume, [inode.ino] if is_doubtful or not is_same else []):
        if error:
            raise error


def _resolve(volume: ArchivedVolume, reader: PackReader, ino: int, take: str, is_named: bool) -> None:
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
        _take_copy(volume, reader, file, record)
    else:
        _take_volume(volume, reader, file)


def _take_volume(volume: ArchivedVolume, reader: PackReader, file: Description) -> None:
    """Make a new copy.  The catalog keeps the old one for `keep-deleted`, as if a user had overwritten the file."""
    ino = file.inode.ino
    if file.inode.offline_blocks:
        recall.recall(volume, reader, ino)
    with volume.locked(RECORDS):
        catalog.owned_head(volume)
        now = _unchanged(volume, file)
        if now.inode.offline_blocks:
            raise FileChanged
        _mark(volume, now, {marks.RECORD: None, marks.CONFLICT: None, marks.FAILURE: None})
    for outcomes in copier.copy(volume, [ino]):
        for _, error in outcomes:
            if error:
                raise error


def _take_copy(volume: ArchivedVolume, reader: PackReader, file: Description, record: CopyRecord) -> None:
    """Discard the online data, once all of the copy has been read.  The file is offline afterwards, or partly so."""
    if marks.is_changed_in_conflict(file):
        text = "a program has changed it since its copy was made, and that work would be lost"
        remedy = "keep it with --take volume; for the old contents, then see scoutfs archive undelete --list PATH"
        raise ScoutfsError(f"{text}: {remedy}", errno.EBUSY)
    ino = file.inode.ino
    with reader.open(record) as copy:
        copy.verify()
        if not marks.current_record(file, volume.policy):
            file = _recreate(volume, _unchanged(volume, file), record, copy)
        with volume.locked(RECORDS):
            _unchanged(volume, file)
            volume.release(ino, 0, packs.whole_blocks(file.inode.size), file.inode.data_version)
        for start, end in packs.pieces(data_in_holes(volume, ino, copy)):
            volume.stage(ino, start, copy.read(start, min(end, file.inode.size)), file.inode.data_version)
    with volume.locked(RECORDS):
        _mark(volume, _unchanged(volume, file), {marks.CONFLICT: None, marks.FAILURE: None})
    with suppress(TargetError):  # a repair would bring the conflict back from the last row
        catalog.append_in_turns(volume, [ino])


def _recreate(volume: ArchivedVolume, file: Description, record: CopyRecord, copy: StoredCopy) -> Description:
    """Give a file that has another version than its copy the copy's layout, and bind the record to it.

    Its blocks are only preallocated, which the release turns into offline ones.  That may wait for the service to make
    room, so the caller must not hold `RECORDS`.
    """
    ino = file.inode.ino
    try:
        with open(volume.open(ino, os.O_WRONLY), "wb") as opened:
            opened.truncate(0)
            for start, end in copy.segments():
                os.posix_fallocate(opened.fileno(), start, end - start)
            opened.truncate(record.size)
            os.utime(opened.fileno(), ns=(file.inode.atime, record.mtime))
    except OSError as error:
        raise ScoutfsError(
            f"it cannot be given the size of its copy: {error.strerror}", error.errno or errno.EIO
        ) from error
    empty = volume.describe(ino, lasting=True)
    if empty is None or empty.inode.size != record.size or empty.inode.online_blocks:
        raise FileChanged
    bound = record.bound(volume.fsid, empty.inode).build()
    with volume.locked(RECORDS):
        _mark(volume, _unchanged(volume, empty), {marks.RECORD: bound} | marks.in_conflict(empty, marks.conflict(file)))
    return empty._replace(xattrs=empty.xattrs | {marks.RECORD: bound})


def _unchanged(volume: ArchivedVolume, file: Description) -> Description:
    now = volume.describe(file.inode.ino)
    if now is None or not decisions.has_same_copy(file, now):
        raise FileChanged
    return now


def _mark(volume: ArchivedVolume, file: Description, changes: dict[bytes, bytes | None]) -> None:
    FileMarker(volume).mark(file, changes)
    volume.sync()
