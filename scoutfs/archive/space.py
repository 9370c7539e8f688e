"""Choice of the files to copy and to release: by the policy, and for programs that wait on a full volume."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator

from scoutfs.api import Inode
from scoutfs.archive import catalog, copier, decisions, releaser
from scoutfs.archive.contents import BadCopy, FileChanged
from scoutfs.archive.copier import Outcome, Progress, no_progress
from scoutfs.archive.decisions import CopyPurpose, RestWatch
from scoutfs.archive.marks import WorkQueue
from scoutfs.archive.scanner import FileMarker, Scanner, readable_files
from scoutfs.archive.targets import TargetError, UnreadableObject
from scoutfs.archive.volume import ArchivedVolume

URGENT_PERCENT = 90
"""Used space down to which a waiter has files released that are not at rest yet."""
ROOM_MIN = 4 << 20
"""Free bytes with which a waiter can go on: other nodes keep a few blocks."""
_QUEUED_AT_ONCE = 256
"""Number of files of a queue that are read together; a release often needs only the first few."""

_log = logging.getLogger(__name__)


def resting(volume: ArchivedVolume, queue: WorkQueue, watch: RestWatch) -> Iterator[Inode]:
    """Yield the files of a queue whose data has not changed for `copy-after`."""
    rest = volume.policy.copy_after
    watch.begin_pass()
    for inode in _queued(volume, queue, rest):
        if watch.is_at_rest(inode, rest, volume.clock.now(), volume.clock.uptime()):
            yield inode


def keep_marks(volume: ArchivedVolume) -> None:
    """Release the oldest files down to `release-to` if more than `release-above` is used."""
    policy = volume.policy
    if _excess(volume, policy.release_above) > 0:
        resting = _queued(volume, WorkQueue.RELEASABLE, policy.copy_after)
        _release_down_to(volume, policy.release_to, (inode for inode in resting if not inode.offline_blocks))


def make_room(volume: ArchivedVolume, kept: Collection[int], *, spares_recalls: bool = False) -> bool:
    """Free blocks of any files but `kept`; return False if that is impossible.  The caller holds `SPACE`.

    spares_recalls: leave alone the files that are partly offline

    Raises a TargetError that may pass.
    """
    policy, refusal = volume.policy, ""

    def candidates(queue: WorkQueue, is_wanted: Callable[[Inode], object]) -> Iterator[Inode]:
        return (inode for inode in _queued(volume, queue) if inode.ino not in kept and is_wanted(inode))

    def after_scan() -> Iterator[Inode]:
        Scanner(volume).run()
        yield from candidates(WorkQueue.NEW, lambda inode: inode.size >= policy.release_min_size)

    # files that change, or that another host is just copying, make an attempt fail
    for _ in range(3):
        volume.sync()
        freed = 0
        # last come the files whose recall has not ended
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
    """Release files, after a copy of those that have none, a bad one, or one that cannot be read now."""
    outcomes = dict(releaser.release(volume, inos, progress))
    missing = [ino for ino, error in outcomes.items() if isinstance(error, BadCopy | FileChanged)]
    unreadable = [ino for ino, error in outcomes.items() if isinstance(error, UnreadableObject)]
    for again, purpose in (missing, CopyPurpose.MISSING), (unreadable, CopyPurpose.SPARE):
        for copied in copier.copy(volume, again, purpose=purpose):
            outcomes.update(copied)
            outcomes.update(releaser.release(volume, (ino for ino, error in copied if not error), progress))
    return list(outcomes.items())


def _release_down_to(volume: ArchivedVolume, percent: int, inodes: Iterator[Inode], *, copies: bool = False) -> int:
    """Return the number of bytes freed; with `copies`, files that lack a copy get one first."""
    release = copy_and_release if copies else releaser.release
    freed: list[int] = []
    while batch := decisions.release_batch(inodes, min(_excess(volume, percent), copier.PACK_SIZE), copier.FILES_MAX):
        list(release(volume, batch, freed.append))
        freed[:] = [sum(freed)]
    return sum(freed)


def _excess(volume: ArchivedVolume, percent: int) -> int:
    return decisions.excess(*volume.data_space(), percent)


def _queued(volume: ArchivedVolume, queue: WorkQueue, seconds: int = 0) -> Iterator[Inode]:
    """Yield the files that have been in a queue for some time, the oldest first.

    A file whose time is in the future gets the present one, so that its age grows from now on.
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
