"""Recall: bringing an offline file back online from its copy."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial

from scoutfs.api import Inode, ScoutfsError
from scoutfs.archive.catalog import catalog
from scoutfs.archive.files import marks
from scoutfs.archive.files.contents import NO_COPY, BadCopy, FileChanged, PackReader, StoredCopy
from scoutfs.archive.files.lock_files import SPACE
from scoutfs.archive.files.scanner import FileMarker
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import space
from scoutfs.archive.jobs.copier import Outcome, Progress, no_progress
from scoutfs.archive.jobs.releaser import SORTED_MAX, in_pack_order, outcome_of
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.packs import BLOCK_SIZE, PIECE_SIZE, Segment
from scoutfs.archive.targets.targets import ColdObject

STEP = 8 * PIECE_SIZE
"""Number of bytes to stage before checking again which block a program is waiting for."""


def recall_all(volume: ArchivedVolume, inos: Iterable[int], progress: Progress = no_progress) -> Iterator[Outcome]:
    """Recall files in the order in which they are stored in packs, and yield the outcomes.  Raises TargetError."""
    reader = PackReader(volume)
    for batch in catalog.batches(inos, SORTED_MAX):
        for ino in in_pack_order(volume, batch):
            yield outcome_of(ino, partial(recall, volume, reader, ino, progress=progress))


def recall(
    volume: ArchivedVolume,
    reader: PackReader,
    ino: int,
    wanted: Callable[[], int | None] = lambda: None,
    progress: Progress = no_progress,
) -> None:
    """Bring a file online.

    wanted: called before each step; returns the offset that a program is waiting for, or None

    Raises BadCopy, ColdObject (after starting a thaw), TargetError, and ScoutfsError (ENOSPC if the file does not fit).
    """
    file = volume.describe(ino)
    if file is None or not file.inode.offline_blocks:
        return
    try:
        record = marks.current_record(file, volume.policy)
        if record is None:
            raise BadCopy(NO_COPY)
        try:
            with reader.open(record) as copy:
                # Punch the holes first: staging preallocates the following blocks, which can then not be punched.
                if record.stored < file.inode.size:
                    _punch_holes(volume, file.inode, copy)
                _stage(volume, file.inode, copy, wanted, progress)
        except ColdObject as error:
            for name in reader.cold_objects(record):
                reader.target.thaw(name)
            raise ColdObject("its copy is being thawed from cold storage, which can take hours", error.errno) from error
    except ScoutfsError as error:
        now = volume.describe(ino)
        if now is None or now.inode.data_version != file.inode.data_version:
            raise FileChanged from error
        if isinstance(error, BadCopy):
            FileMarker(volume).mark(now, marks.failed(now, error))
        raise
    # Remove the RELEASED mark now rather than leave it to the service, because the next write makes the record stale.
    FileMarker(volume).mark(volume.describe(ino) or file, {marks.FAILURE: None} if marks.failure(file) else {})


def _punch_holes(volume: ArchivedVolume, inode: Inode, copy: StoredCopy) -> None:
    for segment in _offline(volume, inode, 0):
        for start, end in copy.holes(*segment):
            try:
                volume.punch_offline(inode.ino, start, end - start, inode.data_version)
            except ScoutfsError as error:
                if error.errno != errno.EINVAL:  # EINVAL: the range has preallocated blocks, so stage zeros instead
                    raise


def _stage(
    volume: ArchivedVolume, inode: Inode, copy: StoredCopy, wanted: Callable[[], int | None], progress: Progress
) -> None:
    """Stage all offline blocks, starting where a program is waiting, and free space whenever the volume is full."""
    position = 0
    has_lock = False
    with ExitStack() as stack:
        while True:
            offset = wanted()
            if offset is not None:
                # Kernel read-ahead waits for blocks that are already in flight.  Seeking would download them twice.
                is_just_ahead = 0 < position <= offset < position + STEP
                if not is_just_ahead:
                    position = offset
            segment = next(_offline(volume, inode, position), None) or next(_offline(volume, inode, 0), None)
            if segment is None:
                return
            segment_start, segment_end = segment
            step_end = min(segment_end, segment_start // STEP * STEP + STEP)
            try:
                for start, end in packs.pieces([(segment_start, step_end)]):
                    volume.stage(inode.ino, start, copy.read(start, min(end, inode.size)), inode.data_version)
                    position = end
                    progress(end - start)
            except ScoutfsError as error:
                if error.errno != errno.ENOSPC:
                    raise
                if not has_lock:
                    stack.enter_context(volume.locked(SPACE))
                    if space.make_room(volume, {inode.ino}, spares_recalls=True):
                        stack.close()
                        continue
                    # The only space left is held by other recalls.  Keep the lock until this recall is done, or two
                    # recalls would release each other's blocks forever.
                    has_lock = True
                if not space.make_room(volume, {inode.ino}):
                    text = "it does not fit: the volume is full, and no other file can be released"
                    raise ScoutfsError(text, errno.ENOSPC) from error


def _offline(volume: ArchivedVolume, inode: Inode, offset: int) -> Iterator[Segment]:
    """Yield the offline byte ranges of a file from `offset` to EOF."""
    if offset >= inode.size:
        return
    for extent in volume.extents(inode.ino, offset):
        if extent.offline and extent.start * BLOCK_SIZE < inode.size:
            yield max(extent.start * BLOCK_SIZE, offset), min(extent.end * BLOCK_SIZE, packs.whole_blocks(inode.size))
