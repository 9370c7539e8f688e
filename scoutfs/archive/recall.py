"""Recall of a file from its copy."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial

from scoutfs.api import Inode, ScoutfsError
from scoutfs.archive import catalog, marks, packs, space
from scoutfs.archive.contents import NO_COPY, BadCopy, FileChanged, PackReader, StoredCopy
from scoutfs.archive.copier import Outcome, Progress
from scoutfs.archive.lock_files import SPACE
from scoutfs.archive.packs import BLOCK_SIZE, PIECE_SIZE, Segment
from scoutfs.archive.releaser import SORTED_MAX, in_pack_order, outcome_of
from scoutfs.archive.scanner import FileMarker
from scoutfs.archive.targets import ColdObject
from scoutfs.archive.volume import ArchivedVolume

STEP = 8 * PIECE_SIZE
"""Bytes after which a recall turns to the block that is waited for by then."""


def recall_all(volume: ArchivedVolume, inos: Iterable[int], progress: Progress = int) -> Iterator[Outcome]:
    """Recall files in the order of their copies.  Raises TargetError."""
    reader = PackReader(volume)
    for batch in catalog.batches(inos, SORTED_MAX):
        for ino in in_pack_order(volume, batch):
            yield outcome_of(ino, partial(recall, volume, reader, ino, progress=progress))


def recall(
    volume: ArchivedVolume,
    reader: PackReader,
    ino: int,
    wanted: Callable[[], int | None] = lambda: None,
    progress: Progress = int,
) -> None:
    """Bring a file online.

    wanted: returns the offset that a program waits for, if any; called before each step

    Raises BadCopy, ColdObject once the thaw has begun, TargetError, and ScoutfsError: ENOSPC if the file cannot fit.
    """
    if (file := volume.describe(ino)) is None or not file.inode.offline_blocks:
        return
    try:
        if (record := marks.current_record(file, volume.policy)) is None:
            raise BadCopy(NO_COPY)
        try:
            with reader.open(record) as copy:
                # first, because STAGE preallocates the blocks that follow, and those cannot be punched
                if record.stored < file.inode.size:
                    _punch_holes(volume, file.inode, copy)
                _stage(volume, file.inode, copy, wanted, progress)
        except ColdObject as error:
            for name in reader.cold_objects(record):
                reader.target.thaw(name)
            raise ColdObject("its copy is being thawed from cold storage, which can take hours", error.errno) from error
    except ScoutfsError as error:
        if (now := volume.describe(ino)) is None or now.inode.data_version != file.inode.data_version:
            raise FileChanged from error
        if isinstance(error, BadCopy):
            FileMarker(volume).mark(now, marks.failed(now, error))
        raise
    # The mark RELEASED must go now, even if no service runs: the next write makes the record stale.
    FileMarker(volume).mark(volume.describe(ino) or file, {marks.FAILURE: None} if marks.failure(file) else {})


def _punch_holes(volume: ArchivedVolume, inode: Inode, copy: StoredCopy) -> None:
    for segment in _offline(volume, inode, 0):
        for start, end in copy.holes(*segment):
            try:
                volume.punch_offline(inode.ino, start, end - start, inode.data_version)
            except ScoutfsError as error:
                if error.errno != errno.EINVAL:  # zeros are staged in preallocated blocks
                    raise


def _stage(
    volume: ArchivedVolume, inode: Inode, copy: StoredCopy, wanted: Callable[[], int | None], progress: Progress
) -> None:
    position, has_lock = 0, False
    with ExitStack() as stack:
        while True:
            offset = wanted()
            # the kernel's read-ahead waits for blocks that are on their way, and a jump would download these twice
            if offset is not None and not 0 < position <= offset < position + STEP:
                position = offset
            segment = next(_offline(volume, inode, position), None) or next(_offline(volume, inode, 0), None)
            if segment is None:
                return
            try:
                for start, end in packs.pieces([(segment[0], min(segment[1], segment[0] // STEP * STEP + STEP))]):
                    volume.stage(inode.ino, start, copy.read(start, min(end, inode.size)), inode.data_version)
                    progress((position := end) - start)
            except ScoutfsError as error:
                if error.errno != errno.ENOSPC:
                    raise
                if not has_lock:
                    stack.enter_context(volume.locked(SPACE))
                    if space.make_room(volume, {inode.ino}, spares_recalls=True):
                        stack.close()
                        continue
                    # Only other recalls have room.  The lock now stays, or two would release each other for ever.
                    has_lock = True
                if not space.make_room(volume, {inode.ino}):
                    text = "it does not fit: the volume is full, and no other file can be released"
                    raise ScoutfsError(text, errno.ENOSPC) from error


def _offline(volume: ArchivedVolume, inode: Inode, offset: int) -> Iterator[Segment]:
    """Yield the offline blocks of a file from `offset` to its end."""
    for extent in volume.extents(inode.ino, offset) if offset < inode.size else ():
        if extent.offline and extent.start * BLOCK_SIZE < inode.size:
            yield max(extent.start * BLOCK_SIZE, offset), min(extent.end * BLOCK_SIZE, packs.whole_blocks(inode.size))
