"""Selection of files to copy and release, both by the policy and for programs that are blocked on a full volume."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator

from scoutfs.api import Inode
from scoutfs.archive.catalog import catalog
from scoutfs.archive.files import decisions
from scoutfs.archive.files.contents import BadCopy, FileChanged
from scoutfs.archive.files.decisions import CopyPurpose, IdleFileTracker
from scoutfs.archive.files.marks import WorkQueue
from scoutfs.archive.files.scanner import FileMarker, Scanner, readable_files
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import copier, releaser
from scoutfs.archive.jobs.copier import Outcome, Progress, no_progress
from scoutfs.archive.targets.targets import TargetError, UnreadableObject

URGENT_PERCENT = 90
"""Target usage in percent when freeing space for a blocked program.  Even recently changed files are then released."""
ROOM_MIN = 4 << 20
"""Free bytes needed before a blocked program can continue, allowing for free blocks that other nodes have reserved."""
_QUEUED_AT_ONCE = 256
"""Number of queued files to read per batch.  It is small because a release often needs only the first few."""

_log = logging.getLogger(__name__)


def resting(volume: ArchivedVolume, queue: WorkQueue, watch: IdleFileTracker) -> Iterator[Inode]:
    """Yield the files of a queue whose data has not changed for `copy-after`."""
    rest = volume.policy.copy_after
    watch.begin_pass()
    for inode in _queued(volume, queue, rest):
        if watch.is_at_rest(inode, rest, volume.clock.now(), volume.clock.uptime()):
            yield inode


def enforce_watermarks(volume: ArchivedVolume) -> None:
    """Enforce the watermarks: if usage exceeds `release-above`, release the oldest files down to `release-to`."""
    policy = volume.policy
    if _excess(volume, policy.release_above) > 0:
        resting = _queued(volume, WorkQueue.RELEASABLE, policy.copy_after)
        _release_down_to(volume, policy.release_to, (inode for inode in resting if not inode.offline_blocks))


def make_room(volume: ArchivedVolume, kept: Collection[int], *, spares_recalls: bool = False) -> bool:
    """Free space by releasing files other than `kept`.  Return False if that is impossible.  The caller holds `SPACE`.

    spares_recalls: do not release partly offline files, which may be in the middle of a recall

    Raises TargetError if the target is unavailable, in which case the caller can retry later.
    """
    policy = volume.policy
    refusal = ""

    def candidates(queue: WorkQueue, is_wanted: Callable[[Inode], object]) -> Iterator[Inode]:
        return (inode for inode in _queued(volume, queue) if inode.ino not in kept and is_wanted(inode))

    def after_scan() -> Iterator[Inode]:
        Scanner(volume).run()
        yield from candidates(WorkQueue.NEW, lambda inode: inode.size >= policy.release_min_size)

    # An attempt can fail because files change or another host is copying them, so try several times.
    for _ in range(3):
        volume.sync()
        freed = 0
        # Prefer files that have a copy, then files that need one first, and only then files that are being recalled.
        for inodes in (
            candidates(WorkQueue.RELEASABLE, lambda inode: not inode.offline_blocks),
            after_scan(),
            candidates(WorkQueue.RELEASABLE, lambda inode: not spares_recalls),
        ):
            try:
                freed += _release_down_to(volume, URGENT_PERCENT, inodes, copies=True)
            except TargetError as error:
                if not error.refuses_writes:
                    raise
                refusal = str(error)
            if freed >= ROOM_MIN:
                return True
        if freed or volume.data_space()[0] >= ROOM_MIN:
            return True
    if refusal:
        _log.error("%s: files cannot be copied to make room: %s", volume.name, refusal)
    return False


def copy_and_release(volume: ArchivedVolume, inos: list[int], progress: Progress = no_progress) -> list[Outcome]:
    """Release files, first making a new copy of any file whose copy is missing, bad or currently unreadable."""
    outcomes = dict(releaser.release(volume, inos, progress))
    missing = [ino for ino, error in outcomes.items() if isinstance(error, BadCopy | FileChanged)]
    unreadable = [ino for ino, error in outcomes.items() if isinstance(error, UnreadableObject)]
    for again, purpose in (missing, CopyPurpose.MISSING), (unreadable, CopyPurpose.SPARE):
        for copied in copier.copy(volume, again, purpose=purpose):
            outcomes.update(copied)
            outcomes.update(releaser.release(volume, (ino for ino, error in copied if not error), progress))
    return list(outcomes.items())


def _release_down_to(volume: ArchivedVolume, percent: int, inodes: Iterator[Inode], *, copies: bool = False) -> int:
    """Release files until usage falls to `percent`, and return the number of bytes freed.

    copies: first archive any file that has no usable copy
    """
    release = copy_and_release if copies else releaser.release
    freed = 0

    def count_freed(size: int) -> None:
        nonlocal freed
        freed += size

    while True:
        wanted = min(_excess(volume, percent), copier.PACK_SIZE)
        batch = decisions.release_batch(inodes, wanted, copier.FILES_MAX)
        if not batch:
            return freed
        list(release(volume, batch, count_freed))


def _excess(volume: ArchivedVolume, percent: int) -> int:
    return decisions.excess(*volume.data_space(), percent)


def _queued(volume: ArchivedVolume, queue: WorkQueue, seconds: int = 0) -> Iterator[Inode]:
    """Yield the files that have been in a queue for at least `seconds`, oldest first.

    An entry time in the future is reset to the present, so that the file starts to age.
    """
    now = volume.clock.now()
    due = ((since, ino) for since, ino in volume.indexed(queue) if decisions.has_waited(since, now, seconds))
    for batch in catalog.batches(due, _QUEUED_AT_ONCE):
        from_future = {ino for since, ino in batch if since > now + seconds}
        for file in readable_files(volume, [ino for _, ino in batch]):
            if file.inode.ino in from_future:
                FileMarker(volume).mark(file)
            if file.inode.nlink:
                yield file.inode
