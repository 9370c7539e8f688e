"""Comparison of a file with its copy, and recording of the result.

Matching data versions prove nothing: disks corrupt data, and a node that runs the kernel module can change bytes
without a new version when it loses power.  A copy can also go bad after it was written.  If file and copy differ, there
is no way to know which is right, so both are kept.
"""

import errno
import hashlib
import logging
from collections.abc import Iterator
from typing import NamedTuple

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive.files import decisions, marks
from scoutfs.archive.files.contents import BadCopy, FileChanged, OnlineContents, PackReader, StoredCopy, checksummed
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.scanner import FileMarker
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.packs import BLOCK_SIZE, CopyRecord, Segment
from scoutfs.archive.targets.targets import ColdObject, TargetError
from scoutfs.host.quoting import shown

DIFFERS = "it has different contents than its copy, although no program has changed it"
UNCOMPARED = "it got its record back from the catalog, and needs scoutfs archive verify PATH"
RESOLVE = "both are kept until you run scoutfs archive resolve --take copy PATH, or the same with --take volume"

_log = logging.getLogger(__name__)


class DataConflict(ScoutfsError):
    """Error for a file whose contents differ from its copy (EBADMSG)."""

    def __init__(self, reason: str = DIFFERS) -> None:
        super().__init__(f"{reason}; {RESOLVE}", errno.EBADMSG)
        self.reason = reason


class Match(NamedTuple):
    """Result of a comparison that found no difference.

    has_good_list: False if the copy's stored checksum list is damaged
    outline: as returned by `StoredCopy.outline`
    """

    has_good_list: bool
    outline: bytes


def compare(
    volume: ArchivedVolume, reader: PackReader, file: Description, record: CopyRecord, *, skips_offline: bool = False
) -> Match:
    """Verify a file's archived copy and compare it with the file's online data.

    skips_offline: do not download the parts of the copy that are offline in the file

    Raises BadCopy or DataConflict after marking the file accordingly.  TargetError and other ScoutfsErrors leave the
    file unmarked.  If ColdObject is raised for an online file, the file's data matches the checksums in its record.
    """
    try:
        return _compare(volume, reader, file, record, skips_offline)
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
            raise FileChanged from error  # for example, it was released while we were reading it
        raise


def mark_finding(volume: ArchivedVolume, file: Description, finding: BadCopy | DataConflict) -> None:
    """Mark a file as having a bad copy or a conflict.  It keeps its copy record.  The caller holds `RECORDS`.

    Raises FileChanged if the file changed after it was examined, which invalidates the finding.
    """
    is_valid = decisions.has_same_blocks if isinstance(finding, DataConflict) else decisions.has_same_copy
    now = volume.describe(file.inode.ino)
    if now is None or not is_valid(file, now):
        raise FileChanged from finding
    if isinstance(finding, BadCopy):
        changes = marks.failed(now, finding)
    elif marks.is_changed_in_conflict(now):
        changes = {}  # keep the existing mark, which shows that the file was written to after the conflict was found
    else:
        changes = marks.in_conflict(now, finding.reason)
    marker = FileMarker(volume)
    if not marker.mark(now, changes):
        return
    path = f"{volume.name}/{shown(marker.path(now))}"
    if isinstance(finding, BadCopy) and not now.inode.offline_blocks:
        _log.warning("%s: %s; it will be copied again", path, finding)
    else:
        _log.info("%s: %s", path, finding)  # a command reports it as an error


def data_in_holes(volume: ArchivedVolume, ino: int, copy: StoredCopy) -> Iterator[Segment]:
    """Yield the block-aligned ranges where the copy has data but the file has a hole or only preallocated blocks."""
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
    volume: ArchivedVolume, reader: PackReader, file: Description, record: CopyRecord, skips_offline: bool
) -> Match:
    online = OnlineContents(volume, file.inode)
    is_online = not file.inode.offline_blocks
    try:
        with reader.open(record) as copy:
            if is_online or not skips_offline:
                copy.verify()
            if not (is_online and has_checksums(online, record)) and _differs(volume, file, online, copy):
                raise DataConflict
            return Match(not copy.is_list_damaged, copy.outline())
    except ColdObject as error:
        if is_online and not has_checksums(online, record):
            raise DataConflict from error
        raise


def has_checksums(online: OnlineContents, record: CopyRecord) -> bool:
    """Return True if an online file matches the digest in a copy record.  This does not access the target."""
    digest = hashlib.sha256()
    for _, line in checksummed(online, online.segments()):
        digest.update(line)
    return digest.hexdigest() == record.digest


def _differs(volume: ArchivedVolume, file: Description, online: OnlineContents, copy: StoredCopy) -> bool:
    """Return True if the file's bytes differ from the copy's.  Unlike the digest, this treats holes as zeros."""
    for segment in online.segments():
        if file.inode.offline_blocks:
            copy.read_ahead_to(segment[1])
        if any(online.read(*piece) != copy.read(*piece) for piece in packs.pieces([segment])):
            return True
    holes = packs.pieces(data_in_holes(volume, file.inode.ino, copy))
    return any(copy.read(*piece).strip(b"\0") for piece in holes)
