"""End of a conflict between a file and its copy, by the choice of the administrator.

The mark of the conflict goes last, so an interrupted choice can be repeated.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterable, Iterator
from functools import partial

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive import catalog, copier, decisions, marks, packs, recall
from scoutfs.archive.comparison import data_in_holes
from scoutfs.archive.contents import FileChanged, PackReader
from scoutfs.archive.copier import Outcome
from scoutfs.archive.lock_files import RECORDS
from scoutfs.archive.marks import ArchiveState
from scoutfs.archive.packs import CopyRecord
from scoutfs.archive.releaser import outcome_of
from scoutfs.archive.scanner import FileMarker
from scoutfs.archive.volume import ArchivedVolume

SIDES = COPY, VOLUME = "copy", "volume"


def resolve(volume: ArchivedVolume, inos: Iterable[int], take: str, named: Collection[int] = ()) -> Iterator[Outcome]:
    """Give files that are in conflict the contents of one of `SIDES`.  Raises TargetError.

    named: files that get the bytes of a current copy even without a conflict, as after read errors of the data device
    """
    reader = PackReader(volume)
    for ino in inos:
        yield outcome_of(ino, partial(_resolve, volume, reader, ino, take, ino in named))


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
    ino = file.inode.ino
    with reader.open(record) as copy:
        copy.verify()
        with volume.locked(RECORDS):
            file = _unchanged(volume, file)
            if marks.current_record(file, volume.policy):
                volume.release(ino, 0, packs.whole_blocks(file.inode.size), file.inode.data_version)
            else:
                file = _recreate(volume, file, record)
        for start, end in packs.pieces(data_in_holes(volume, ino, copy)):
            volume.stage(ino, start, copy.read(start, min(end, file.inode.size)), file.inode.data_version)
    with volume.locked(RECORDS):
        _mark(volume, _unchanged(volume, file), {marks.CONFLICT: None, marks.FAILURE: None})


def _recreate(volume: ArchivedVolume, file: Description, record: CopyRecord) -> Description:
    """Turn a file that has another version than its copy into a hole of the copy's size, and bind the record to it."""
    ino = file.inode.ino
    try:
        with open(volume.open(ino, os.O_WRONLY), "wb") as opened:
            opened.truncate(0)
            opened.truncate(record.size)
            os.utime(opened.fileno(), ns=(file.inode.atime, record.mtime))
    except OSError as error:
        raise ScoutfsError(f"it cannot be truncated: {error.strerror}", error.errno or errno.EIO) from error
    empty = volume.describe(ino, lasting=True)
    if empty is None or empty.inode.size != record.size or empty.inode.online_blocks:
        raise FileChanged
    bound = record.bound(volume.fsid, empty.inode).build()
    _mark(volume, empty, {marks.RECORD: bound})
    return empty._replace(xattrs=empty.xattrs | {marks.RECORD: bound})


def _unchanged(volume: ArchivedVolume, file: Description) -> Description:
    now = volume.describe(file.inode.ino)
    if now is None or not decisions.has_same_copy(file, now):
        raise FileChanged
    return now


def _mark(volume: ArchivedVolume, file: Description, changes: dict[bytes, bytes | None]) -> None:
    FileMarker(volume).mark(file, changes)
    volume.sync()
