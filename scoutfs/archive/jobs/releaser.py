"""Release of files, and verification of their copies.

Comparing a file with its copy can take hours, so it is done without a lock.  The release itself holds `RECORDS`, and
checks that the file still has the data version and the record that were compared.  It makes no request to the target
under that lock.
"""

import errno
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive.catalog import catalog
from scoutfs.archive.files import decisions, marks
from scoutfs.archive.files.comparison import DataConflict, compare, mark_finding
from scoutfs.archive.files.contents import NO_COPY, BadCopy, FileChanged, PackReader
from scoutfs.archive.files.decisions import CopyPurpose, ReleaseStep
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.marks import PIN, ArchiveState
from scoutfs.archive.files.orders import NO_RELEASE
from scoutfs.archive.files.scanner import FileMarker, readable_files
from scoutfs.archive.files.throttle import Pace, no_pace
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import copier
from scoutfs.archive.jobs.copier import Outcome, Progress, no_progress
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.packs import BLOCK_SIZE, CopyRecord
from scoutfs.archive.targets.targets import ColdObject, TargetError, UnreadableObject
from scoutfs.host.quoting import shell_quoted

TURN = 1.0
"""Seconds to spend comparing files before releasing that batch and committing the freed blocks."""
SORTED_MAX = 5000

Spared = Callable[[list[int]], set[int]]
"""Function that selects, by inode number, the files that should stay online after all."""
_Compared = tuple[Description, bytes]
"""File that matches its copy, with the outline of the copy's checksum list."""


def none_spared(inos: list[int]) -> set[int]:
    """Select no file; the default for `Spared`."""
    return set()


def release(
    volume: ArchivedVolume,
    inos: Iterable[int],
    progress: Progress = no_progress,
    spared: Spared = none_spared,
    tenure_age: float = 0.0,
    *,
    gives_back: bool = False,
    pace: Pace | None = None,
) -> Iterator[Outcome]:
    """Release the files that match their copies.  A file with a bad copy is queued for copying.  Raises TargetError.

    spared: called between the comparison and the release
    tenure_age: see `catalog.proven_tenure`
    gives_back: release a file that is partly offline even if it is pinned or skipped
    pace: by default the volume's throttle
    """
    reader = PackReader(volume, pace=pace or volume.throttle.take)
    for batch in catalog.batches(inos, SORTED_MAX):
        tenure, _ = catalog.proven_tenure(volume, tenure_age)
        rest = in_pack_order(volume, batch)[::-1]
        while rest:
            outcomes: dict[int, ScoutfsError | None] = {}
            compared: dict[int, _Compared] = {}
            marker = FileMarker(volume)
            end = volume.clock.uptime() + TURN
            while rest and volume.clock.uptime() < end:
                ino = rest.pop()
                _, error = outcome_of(ino, partial(_check, volume, marker, reader, ino, compared, gives_back))
                outcomes[ino] = error
            catalog.proven_tenure(volume)  # another volume may have adopted the archive during the comparison
            for ino in spared(list(compared)):
                del compared[ino]
            with volume.locked(RECORDS):
                catalog.check_tenure(volume, tenure)
                marker = FileMarker(volume)
                for ino, (file, outline) in compared.items():
                    _, error = outcome_of(ino, partial(_release, volume, marker, file, outline, progress, gives_back))
                    outcomes[ino] = error
                volume.sync()
            yield from outcomes.items()


def give_back(volume: ArchivedVolume, ino: int) -> None:
    """Release the recalled part of a file that does not fit, if that is possible.  Raises TargetError."""
    try:
        list(release(volume, [ino], gives_back=True, pace=no_pace))
    except TargetError as error:
        if not error.refuses_writes:  # a volume that does not own its archive releases nothing
            raise


def verify(
    volume: ArchivedVolume, inos: Iterable[int], progress: Progress = no_progress, pace: Pace | None = None
) -> Iterator[Outcome]:
    """Read the copies of files, and compare them with the online data.  Raises TargetError.

    pace: by default the volume's throttle
    """
    pace = pace or volume.throttle.take
    reader = PackReader(volume, pace=pace)
    for batch in catalog.batches(inos, SORTED_MAX):
        marker = FileMarker(volume)
        for ino in in_pack_order(volume, batch):
            yield outcome_of(ino, partial(_verify, volume, marker, reader, ino, progress, pace))


def outcome_of(ino: int, work: Callable[[], object]) -> Outcome:
    """Run `work` for one file and return its outcome.  A TargetError that affects all files is raised instead."""
    try:
        work()
    except ScoutfsError as error:
        if isinstance(error, TargetError) and not isinstance(error, ColdObject | UnreadableObject):
            raise
        return ino, error
    return ino, None


def in_pack_order(volume: ArchivedVolume, inos: Iterable[int]) -> list[int]:
    """Sort inode numbers by the position of their copies in the packs, so that they can be read sequentially."""
    places = dict.fromkeys(inos, ("", 0))
    for file in readable_files(volume, list(places)):
        if record := marks.current_record(file, volume.policy):
            places[file.inode.ino] = record.pack, record.offset
    return sorted(places, key=places.__getitem__)


def _check(
    volume: ArchivedVolume,
    marker: FileMarker,
    reader: PackReader,
    ino: int,
    matches: dict[int, _Compared],
    gives_back: bool,
) -> None:
    """Compare a file with its copy, and add it to `matches` if they match.  Skip a file with nothing to release."""
    file = volume.describe(ino, lasting=True)
    if file is None:
        raise FileChanged
    record = _record_for_release(volume, marker, file, gives_back)
    if record is None:
        return
    try:
        # Only the online data can be lost.  But the release also clears a failure, which takes a check of everything.
        outline = compare(volume, reader, file, record, skips_offline=not marks.failure(file)).outline
    except ColdObject as error:
        if marks.failure(file) and not file.inode.offline_blocks:
            raise BadCopy(marks.failure(file)) from error  # nothing has been read that refutes it
        # The digest in the record cannot vouch for a part of a file, but a recall has verified what it staged.
        if file.inode.offline_blocks and (marks.FETCHED not in file.xattrs or marks.failure(file)):
            raise
        # The copy is in cold storage, and was verified at upload.  Check only that its objects still exist.
        list(reader.cold_objects(record))
        outline = b""
    matches[ino] = file, outline


def _release(
    volume: ArchivedVolume,
    marker: FileMarker,
    compared: Description,
    outline: bytes,
    progress: Progress,
    gives_back: bool,
) -> None:
    inode = compared.inode
    file = volume.describe(inode.ino)
    if file is None or not decisions.has_same_copy(compared, file):
        raise FileChanged
    if _record_for_release(volume, marker, file, gives_back) is None:
        return
    try:
        volume.release(inode.ino, 0, packs.whole_blocks(inode.size), inode.data_version)
        progress(file.inode.online_blocks * BLOCK_SIZE)
    except ScoutfsError as error:
        if error.errno == errno.ESTALE:  # for example, the release has written back stores to a mapping
            raise FileChanged from error
        raise
    finally:
        changes: dict[bytes, bytes | None] = {marks.OUTLINE: outline} if outline else {}
        if marks.failure(compared):
            changes[marks.FAILURE] = None
        marker.mark(volume.describe(inode.ino) or file, changes)


def _record_for_release(
    volume: ArchivedVolume, marker: FileMarker, file: Description, gives_back: bool
) -> CopyRecord | None:
    """Return a file's copy record, or None if it has nothing to release.  Raises ScoutfsError if it is not eligible."""
    if volume.is_leaving:
        raise ScoutfsError(f"it stays online, because {NO_RELEASE}", errno.EBUSY)
    rule = b"" if gives_back and file.inode.offline_blocks else marker.rule(file)
    step = decisions.release_step(file, volume.policy, rule)
    if step is ReleaseStep.COMPARE:
        return marks.current_record(file, volume.policy)
    marker.mark(file)  # takes it out of the queue
    if step is ReleaseStep.REFUSE_RULE:
        holder = shell_quoted(os.fsencode(volume.name) + b"/" + marker.rule_holder(file)).decode()
        advice = f"to undo that, run scoutfs archive {rule.decode()} --remove {holder}"
        raise ScoutfsError(f"it is {'pinned' if rule == PIN else 'skipped'}: {advice}", errno.EPERM)
    if step is ReleaseStep.REFUSE_CONFLICT:
        raise DataConflict(marks.conflict(file))
    if step is ReleaseStep.COPY:
        raise FileChanged
    return None


def _verify(
    volume: ArchivedVolume, marker: FileMarker, reader: PackReader, ino: int, progress: Progress, pace: Pace
) -> None:
    file = volume.describe(ino, lasting=True)
    if file is None:
        return
    record = marks.current_record(file, volume.policy)
    if record is None:
        if marker.state(file) is ArchiveState.CONFLICT:
            raise DataConflict(marks.conflict(file))
        if file.inode.offline_blocks:
            with volume.locked(RECORDS):
                mark_finding(volume, file, BadCopy(NO_COPY))
            raise BadCopy(NO_COPY)
        return
    has_good_list = compare(volume, reader, file, record).has_good_list
    progress(record.stored)
    if marks.failure(file) or marks.conflict(file):
        with volume.locked(RECORDS):
            now = volume.describe(ino)
            if now and decisions.has_same_copy(file, now):
                marker.mark(now, {marks.FAILURE: None, marks.CONFLICT: None})
    if not has_good_list:
        with suppress(TargetError):  # the copy is usable as it is
            list(copier.copy(volume, [ino], purpose=CopyPurpose.REPACK, pace=pace))
