"""Recall: bringing an offline file, or the part that a reader needs, back online from its copy."""

import errno
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial

from scoutfs.api import BlockedCall, Description, Inode, MountedVolume, ScoutfsError
from scoutfs.archive.catalog import catalog
from scoutfs.archive.files import marks
from scoutfs.archive.files.contents import NO_COPY, BadCopy, FileChanged, PackReader, StoredCopy
from scoutfs.archive.files.ranges import RecallRange
from scoutfs.archive.files.scanner import FileMarker
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs.copier import Outcome, Progress, no_progress
from scoutfs.archive.jobs.releaser import SORTED_MAX, give_back, in_pack_order, outcome_of
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.packs import BLOCK_SIZE, PIECE_SIZE, Segment
from scoutfs.archive.targets.targets import ColdObject

STEP = 8 * PIECE_SIZE
"""Number of bytes to stage before checking again which block a program is waiting for."""
BURST = 4 * PIECE_SIZE
"""Number of bytes of a range to stage without a pause."""
SLICE = 32 << 10
"""Number of bytes to stage at a time when a whole piece does not fit."""
UNATTENDED_MAX = 4 * PIECE_SIZE
"""Number of bytes to read ahead, without a sign of the reader, before checking that the file is still open."""

_Load = tuple[list[tuple[int, bytes]], int]
"""Offsets and verified data of the pieces that one request stages, and the end of their range (0: the whole file)."""


class _NoRoom(ScoutfsError):
    def __init__(self) -> None:
        super().__init__("it does not fit: the volume is full, and no other file can be released", errno.ENOSPC)


def recall_all(volume: ArchivedVolume, inos: Iterable[int], progress: Progress = no_progress) -> Iterator[Outcome]:
    """Recall files in the order in which they are stored in packs, and yield the outcomes.  Raises TargetError."""
    reader = PackReader(volume)
    for batch in catalog.batches(inos, SORTED_MAX):
        marker = FileMarker(volume)
        for ino in in_pack_order(volume, batch):
            yield outcome_of(ino, partial(recall, volume, reader, ino, progress=progress, marker=marker))


def recall(
    volume: ArchivedVolume,
    reader: PackReader,
    ino: int,
    wanted: Callable[[], int | None] = lambda: None,
    progress: Progress = no_progress,
    marker: FileMarker | None = None,
) -> None:
    """Bring a file online.

    wanted: called before each step; returns the offset that a program is waiting for, or None
    marker: shared by many files, so that their directories are read once

    Raises BadCopy, ColdObject (after starting a thaw), TargetError, and ScoutfsError (ENOSPC if the file does not fit).
    """
    file = volume.describe(ino)
    if file is None:
        return
    if marks.FETCHED in file.xattrs:  # otherwise the file would be the first to be released, even during this recall
        FileMarker(volume).mark(file, marks.used_at(file, int(volume.clock.now())) | {marks.FETCHED: None})
    if not file.inode.offline_blocks:
        return
    try:
        with _opened_copy(volume, reader, file) as copy:
            _stage(volume, file.inode, _all_pieces(volume, file.inode, copy, wanted), progress)
    except _NoRoom:
        if FileMarker(volume).rule(file):  # no job releases such a file, so its part would keep the volume full
            give_back(volume, ino)
        raise
    # Remove the RELEASED mark now rather than leave it to the service, because the next write makes the record stale.
    marker = marker or FileMarker(volume)
    marker.mark(volume.describe(ino) or file, {marks.FAILURE: None} if marks.failure(file) else {})


def recall_range(
    volume: ArchivedVolume,
    reader: PackReader,
    call: BlockedCall,
    run: int = 0,
    calls: Callable[[], Sequence[BlockedCall]] = tuple,
    progress: Progress = no_progress,
    squeezed: set[int] | None = None,
    marker: FileMarker | None = None,
) -> tuple[int, int] | None:
    """Bring online the range that a reader is waiting for, and read ahead.  Raises the errors of `recall`.

    run: length in bytes of the reader's sequential run up to here; see `ranges`
    calls: returns the calls that are waiting for the file now
    squeezed: the offsets for which the file itself has been released lately; this call may add its own
    marker: see `recall`

    Returns the offset at which the reader will wait next if it goes on, and the length of its run by then.  Returns
    None if no offline data follows, or if the reader has left or has already been served.
    """
    squeezed = set() if squeezed is None else squeezed
    marker = marker or FileMarker(volume)
    try:
        return _recall_range(volume, reader, call, partial(RecallRange, call.offset, run), calls, progress, marker)
    except (BadCopy, _NoRoom) as error:
        inode = _if_offline(volume, call)
        if inode is None:
            _note_fetch(volume, call.ino)  # only the read-ahead has failed
            return None
        if isinstance(error, BadCopy):
            if inode.size <= PIECE_SIZE:
                raise  # otherwise the damage may be in another piece of the range
        elif call.offset in squeezed:
            raise  # one read needs more than fits, and would forever displace its own beginning
        else:
            # Nothing else can be released, but a reader does not need the other parts of its own file.
            squeezed.add(call.offset)
            give_back(volume, call.ino)
    try:
        return _recall_range(volume, reader, call, partial(RecallRange.least, call.offset), tuple, progress, marker)
    except BadCopy, _NoRoom:
        if _if_offline(volume, call):
            raise
    _note_fetch(volume, call.ino)
    return None


def _note_fetch(volume: ArchivedVolume, ino: int) -> None:
    """Mark a file whose range was cut short.  Otherwise its part would be kept like that of a whole-file recall."""
    if file := volume.describe(ino):
        is_first = marks.FETCHED not in file.xattrs
        FileMarker(volume).mark(file, marks.fetched(file, int(volume.clock.now()), was_offline=is_first))


def _if_offline(volume: ArchivedVolume, call: BlockedCall) -> Inode | None:
    """Return the inode of a call if the block that it waits for is still offline."""
    file = volume.describe(call.ino)
    return file.inode if file and _next_offline(volume, file.inode, call.offset) == call.offset else None


def _recall_range(
    volume: ArchivedVolume,
    reader: PackReader,
    call: BlockedCall,
    range_for: Callable[[int], RecallRange],
    calls: Callable[[], Sequence[BlockedCall]],
    progress: Progress,
    marker: FileMarker,
) -> tuple[int, int] | None:
    file = volume.describe(call.ino)
    if file is None or not file.inode.offline_blocks:
        return None
    inode = file.inode
    if inode.online_blocks and _next_offline(volume, inode, call.offset) != call.offset:
        return None
    wanted = range_for(inode.size)
    with _opened_copy(volume, reader, file) as copy:
        pieces = _range_pieces(volume, inode, copy, wanted, calls)
        if wanted.is_least:
            pieces = _in_slices(pieces)
        elif inode.size > BURST:
            pieces = _in_bursts(pieces)
        with closing(pieces):
            _stage(volume, inode, pieces, progress)
        if copy.is_list_damaged:  # each further range would download the whole copy, to rebuild the list
            copy.read_ahead_to(inode.size)
            _stage(volume, inode, _all_pieces(volume, inode, copy, lambda: None), progress)
        outline = copy.outline()
    now = volume.describe(inode.ino)
    if now is None or now.inode.data_version != inode.data_version:
        return None
    changes = marks.fetched(now, int(volume.clock.now()), was_offline=not inode.online_blocks)
    if now.inode.offline_blocks and outline:
        changes[marks.OUTLINE] = outline
    if not now.inode.offline_blocks and marks.failure(file):
        changes[marks.FAILURE] = None
    marker.mark(now, changes)
    following = None if wanted.is_abandoned else _next_offline(volume, inode, wanted.end)
    return None if following is None else (following, wanted.end - wanted.origin)


@contextmanager
def _opened_copy(volume: ArchivedVolume, reader: PackReader, file: Description) -> Iterator[StoredCopy]:
    """Open a file's copy.  If it turns out to be cold, start a thaw, and if it is bad, mark the file."""
    try:
        record = marks.current_record(file, volume.policy)
        if record is None:
            raise BadCopy(NO_COPY)
        try:
            with reader.open(record, file.xattrs.get(marks.OUTLINE, b"")) as copy:
                yield copy
        except ColdObject as error:
            reader.thaw(record)
            raise ColdObject("its copy is being thawed from cold storage, which can take hours", error.errno) from error
    except ScoutfsError as error:
        now = volume.describe(file.inode.ino)
        if now is None or now.inode.data_version != file.inode.data_version:
            raise FileChanged from error
        if isinstance(error, BadCopy):
            FileMarker(volume).mark(now, marks.failed(now, error))
        raise


def _all_pieces(
    volume: ArchivedVolume, inode: Inode, copy: StoredCopy, wanted: Callable[[], int | None]
) -> Iterator[_Load]:
    """Yield all offline pieces of a file, starting where a program is waiting."""
    _punch_holes(volume, inode, copy, 0, packs.whole_blocks(inode.size))
    position = 0
    while True:
        offset = wanted()
        if offset is not None:
            # Kernel read-ahead waits for blocks that are already in flight.  Seeking would download them twice.
            is_just_ahead = 0 < position <= offset < position + STEP
            if not is_just_ahead:
                position = offset
        segments = _step(_offline(volume, inode, position)) or _step(_offline(volume, inode, 0))
        if not segments:
            return
        position = segments[-1][1]
        yield from (_verified(inode, copy, pieces) for pieces in _loads(segments))


def _step(segments: Iterable[Segment]) -> list[Segment]:
    """Return the first segments, with up to `STEP` bytes.  The last one is cut only at a multiple of that."""
    found: list[Segment] = []
    size = 0
    for start, end in segments:
        stop = min(end, start // STEP * STEP + STEP)
        size += stop - start
        if size > STEP:
            break
        found.append((start, stop))
        if stop < end:
            break
    return packs.joined(found)


def _loads(segments: Iterable[Segment]) -> Iterator[list[Segment]]:
    """Split segments into pieces, and group the short ones.  Each request costs more than a few blocks do."""
    load: list[Segment] = []
    size = 0
    for start, end in packs.pieces(segments):
        if size + end - start > PIECE_SIZE or len(load) == MountedVolume.RUNS_MAX:
            yield load
            load, size = [], 0
        load.append((start, end))
        size += end - start
    if load:
        yield load


def _range_pieces(
    volume: ArchivedVolume,
    inode: Inode,
    copy: StoredCopy,
    wanted: RecallRange,
    calls: Callable[[], Sequence[BlockedCall]],
) -> Generator[_Load]:
    """Yield the offline pieces of a range, which grows or shrinks meanwhile, until the file has no readers left."""
    position = wanted.start
    attended = wanted.start
    while position < min(wanted.end, inode.size):
        # Blocks are preallocated only up to `limit`, because no holes have been punched after it.
        limit = wanted.end
        _punch_holes(volume, inode, copy, position, limit)
        for pieces in _loads(packs.joined(_offline(volume, inode, position, limit))):
            start, end = pieces[0][0], pieces[-1][1]
            if start >= attended + UNATTENDED_MAX and not start % PIECE_SIZE:
                attended = start
                wanted.is_abandoned = not _is_open(volume, inode.ino)
            if wanted.is_abandoned or start >= wanted.end:
                return
            copy.read_ahead_to(wanted.end)
            yield _verified(inode, copy, pieces, min(limit, wanted.end))
            wanted.follow(calls(), end)
            attended = max(attended, wanted.reader)
        position = limit


def _is_open(volume: ArchivedVolume, ino: int) -> bool:
    return volume.uses([ino], local=True)[ino].is_open or volume.uses([ino])[ino].is_open


def _punch_holes(volume: ArchivedVolume, inode: Inode, copy: StoredCopy, first: int, limit: int) -> None:
    """Restore the holes in a range.  Do this before staging, which preallocates blocks that cannot be punched."""
    if copy.stored == inode.size:
        return
    holes = (hole for segment in _offline(volume, inode, first, limit) for hole in copy.holes(*segment))
    # A range that has preallocated blocks stays offline, and gets zeros instead.
    volume.punch_runs(inode.ino, ((start, end - start) for start, end in holes), inode.data_version)


def _stage(volume: ArchivedVolume, inode: Inode, pieces: Iterable[_Load], progress: Progress) -> None:
    """Stage pieces of a file.  On a full volume, each waits for its turn in the cluster's queue."""
    for runs, limit in pieces:
        try:
            if len(runs) == 1:
                volume.stage(inode.ino, *runs[0], inode.data_version, limit)
            else:
                volume.stage_runs(inode.ino, runs, inode.data_version)
        except ScoutfsError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise _NoRoom from error
        progress(sum(packs.whole_blocks(len(data)) for _, data in runs))


def _verified(inode: Inode, copy: StoredCopy, pieces: list[Segment], limit: int = 0) -> _Load:
    return [(start, copy.read(start, min(end, inode.size))) for start, end in pieces], limit


def _in_slices(pieces: Iterable[_Load]) -> Generator[_Load]:
    """Cut pieces into slices, because a request gets its space only as a whole."""
    for runs, _ in pieces:
        for start, data in runs:
            for at in range(0, len(data), SLICE):
                yield [(start + at, data[at : at + SLICE])], start + at + SLICE


def _in_bursts(pieces: Iterator[_Load]) -> Generator[_Load]:
    """Yield pieces `BURST` bytes at a time, while a thread downloads and verifies the next ones.

    In each pause between two pieces, a reader on another node would take the cluster lock for a whole tenure.
    """

    def fill(burst: list[_Load]) -> None:
        for runs, limit in pieces:
            burst.append((runs, limit))
            (offset, data), first = runs[-1], burst[0][0][0][0]
            if offset + len(data) >= min(limit, first + BURST):
                return

    with ThreadPoolExecutor(1) as pool:
        burst: list[_Load] = []
        while True:
            following: list[_Load] = []
            filled = pool.submit(fill, following)
            yield from burst
            burst = following
            if error := filled.exception():
                yield from burst  # the reader may need no more than these
                raise error
            if not burst:
                return


def _next_offline(volume: ArchivedVolume, inode: Inode, offset: int) -> int | None:
    return next((start for start, _ in _offline(volume, inode, offset)), None)


def _offline(volume: ArchivedVolume, inode: Inode, offset: int, limit: int = sys.maxsize) -> Iterator[Segment]:
    """Yield the offline byte ranges of a file from `offset` to `limit` or EOF."""
    limit = min(limit, packs.whole_blocks(inode.size))
    if offset >= limit:
        return
    for extent in volume.extents(inode.ino, offset):
        if extent.start * BLOCK_SIZE >= limit:
            return
        if extent.offline:
            yield max(extent.start * BLOCK_SIZE, offset), min(extent.end * BLOCK_SIZE, limit)
