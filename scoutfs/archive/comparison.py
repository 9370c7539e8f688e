"""Comparison of a file with its copy, and the record of what that has found.

No version is trusted: disks rot, and a kernel host that loses power changes bytes without a new version.  Nor is a copy
that was good when it was made.  If the two disagree, nothing tells which one is right, so both are kept.
"""

from __future__ import annotations

import errno
import hashlib
import logging
from collections.abc import Iterator
from contextlib import closing

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive import decisions, marks, packs
from scoutfs.archive.contents import BadCopy, FileChanged, OnlineContents, PackReader, StoredCopy, checksummed
from scoutfs.archive.lock_files import RECORDS
from scoutfs.archive.packs import BLOCK_SIZE, CopyRecord, Segment
from scoutfs.archive.scanner import FileMarker
from scoutfs.archive.targets import ColdObject, TargetError
from scoutfs.archive.volume import ArchivedVolume
from scoutfs.host.quoting import shown

DIFFERS = "it has different contents than its copy, although no program has changed it"
UNCOMPARED = "it got its record back from the catalog, and needs scoutfs archive verify PATH"
RESOLVE = "both are kept until you run scoutfs archive resolve --take copy PATH, or the same with --take volume"

_log = logging.getLogger(__name__)


class DataConflict(ScoutfsError):
    """A file disagrees with its copy (EBADMSG)."""

    def __init__(self, reason: str = DIFFERS) -> None:
        super().__init__(f"{reason}; {RESOLVE}", errno.EBADMSG)
        self.reason = reason


def compare(volume: ArchivedVolume, reader: PackReader, file: Description, record: CopyRecord) -> bool:
    """Read a copy and the online data of its file; return False if only the copy's list of checksums is damaged.

    Raises BadCopy and DataConflict after marking the file.  Raises TargetError and other ScoutfsErrors, which change
    nothing; ColdObject for an online file only if that has the checksums of its record.
    """
    try:
        with closing(OnlineContents(volume, file.inode)) as online:
            return _compare(volume, reader, file, record, online)
    except (BadCopy, DataConflict) as error:
        with volume.locked(RECORDS):
            mark_finding(volume, file, error)
            volume.sync()
        raise
    except TargetError:
        raise
    except ScoutfsError as error:
        now = volume.describe(file.inode.ino)
        if now is None or not decisions.has_same_blocks(file, now):
            raise FileChanged from error  # it was released while it was read
        raise


def mark_finding(volume: ArchivedVolume, file: Description, finding: BadCopy | DataConflict) -> None:
    """Record a bad copy or a conflict; the caller holds `RECORDS`.  The file keeps its record in either case.

    Raises FileChanged if the finding is out of date.
    """
    is_valid = decisions.has_same_blocks if isinstance(finding, DataConflict) else decisions.has_same_copy
    now = volume.describe(file.inode.ino)
    if now is None or not is_valid(file, now):
        raise FileChanged from finding
    if isinstance(finding, BadCopy):
        changes = marks.failed(now, finding)
    else:
        # the first finding stays, since it tells whether the file was changed afterwards
        changes = {} if marks.is_changed_in_conflict(now) else marks.in_conflict(now, finding.reason)
    marker = FileMarker(volume)
    if not marker.mark(now, changes):
        return
    path = f"{volume.name}/{shown(marker.path(now))}"
    if isinstance(finding, BadCopy) and not now.inode.offline_blocks:
        _log.warning("%s: %s; it will be copied again", path, finding)
    else:
        _log.info("%s: %s", path, finding)  # a command reports it as an error


def data_in_holes(volume: ArchivedVolume, ino: int, copy: StoredCopy) -> Iterator[Segment]:
    """Yield the whole blocks in which a copy has data, but its file has neither online nor offline data."""
    present = (it for it in volume.extents(ino) if it.offline or it.written)
    extent = next(present, None)
    for start, end in copy.segments():
        while start < end and extent and extent.start * BLOCK_SIZE < end:
            if start < extent.start * BLOCK_SIZE:
                yield start, extent.start * BLOCK_SIZE
            start = max(start, extent.end * BLOCK_SIZE)
            if start < end:
                extent = next(present, None)
        if start < end:
            yield start, packs.whole_blocks(end)


def _compare(
    volume: ArchivedVolume, reader: PackReader, file: Description, record: CopyRecord, online: OnlineContents
) -> bool:
    is_online = not file.inode.offline_blocks
    try:
        with reader.open(record) as copy:
            has_good_list = copy.verify()
            if not (is_online and has_checksums(online, record)) and _differs(volume, file, online, copy):
                raise DataConflict
    except ColdObject as error:
        if is_online and not has_checksums(online, record):
            raise DataConflict from error
        raise
    return has_good_list


def has_checksums(online: OnlineContents, record: CopyRecord) -> bool:
    """Return True if an online file has the checksums of a record.  This needs no request to the target."""
    digest = hashlib.sha256()
    for _, line in checksummed(online, online.segments()):
        digest.update(line)
    return digest.hexdigest() == record.digest


def _differs(volume: ArchivedVolume, file: Description, online: OnlineContents, copy: StoredCopy) -> bool:
    """Compare the bytes themselves: the checksums also differ if zeros have taken the place of a hole."""
    if any(online.read(*piece) != copy.read(*piece) for piece in packs.pieces(online.segments())):
        return True
    holes = packs.pieces(data_in_holes(volume, file.inode.ino, copy))
    return any(copy.read(*piece).strip(b"\0") for piece in holes)
