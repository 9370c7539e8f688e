"""Choice of the files to copy and to release: by the policy, and for programs that wait on a full volume."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterator

from scoutfs.api import Inode
from scoutfs.archive import copier, releaser
from scoutfs.archive.contents import BadCopy, FileChanged
from scoutfs.archive.marks import SECOND, WorkQueue
from scoutfs.archive.packs import BLOCK_SIZE
from scoutfs.archive.scanner import Scanner, skipping_damage
from scoutfs.archive.targets import TargetError
from scoutfs.archive.volume import ArchivedVolume

URGENT_PERCENT = 90
"""Used space down to which a waiter has files released that are not at rest yet."""
ROOM_MIN = 4 << 20
"""Free bytes with which a waiter can go on: other nodes keep a few blocks."""

_log = logging.getLogger(__name__)


def copy_resting(volume: ArchivedVolume, queue: WorkQueue) -> None:
    """Copy the files of a queue that have not changed for `copy-after`."""
    rest = volume.policy.copy_after
    # a ctime in the future is that of a wrong clock
    inodes = (it for it in _queued(volume, queue, rest) if abs(time.time() - it.ctime / SECOND) >= rest)
    for _ in copier.copy(volume, (inode.ino for inode in inodes)):
        pass


def keep_marks(volume: ArchivedVolume) -> None:
    """Release the oldest files down to `release-to` if more than `release-above` is used."""
    policy = volume.policy
    if _excess(volume, policy.release_above) > 0:
        resting = _queued(volume, WorkQueue.RELEASABLE, policy.copy_after)
        _release_down_to(volume, policy.release_to, (inode for inode in resting if not inode.offline_blocks))


def make_room(volume: ArchivedVolume, kept: Collection[int]) -> bool:
    """Free blocks of any files but `kept`; return False if that is impossible.  The caller holds `SPACE`.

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
            candidates(WorkQueue.RELEASABLE, lambda inode: True),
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


def copy_and_release(volume: ArchivedVolume, inos: list[int], progress: copier.Progress = int) -> list[copier.Outcome]:
    """Release files, after a copy of those that have none, or a bad one."""
    outcomes = dict(releaser.release(volume, inos, progress))
    again = [ino for ino, error in outcomes.items() if isinstance(error, BadCopy | FileChanged)]
    for copied in copier.copy(volume, again):
        outcomes.update(copied)
        outcomes.update(releaser.release(volume, (ino for ino, error in copied if not error), progress))
    return list(outcomes.items())


def _release_down_to(volume: ArchivedVolume, percent: int, inodes: Iterator[Inode], *, copies: bool = False) -> int:
    """Return the number of bytes freed; with `copies`, files that lack a copy get one first."""
    freed = 0
    while (excess := min(_excess(volume, percent), copier.PACK_SIZE)) > 0:
        batch, sizes = list[int](), list[int]()
        while excess > 0 and len(batch) < copier.FILES_MAX and (inode := next(inodes, None)):
            batch.append(inode.ino)
            excess -= inode.online_blocks * BLOCK_SIZE or inode.size  # it may be preallocated
        if not batch:
            break
        list((copy_and_release if copies else releaser.release)(volume, batch, sizes.append))
        freed += sum(sizes)
    return freed


def _excess(volume: ArchivedVolume, percent: int) -> int:
    free, total = volume.data_space()
    return total - free - total * percent // 100


def _queued(volume: ArchivedVolume, queue: WorkQueue, seconds: int = 0) -> Iterator[Inode]:
    """Yield the files that have been in a queue for some time, the oldest first."""
    for _, ino in volume.indexed(queue, max(int(time.time()) - seconds, 0)) if seconds else volume.indexed(queue):
        with skipping_damage(volume, ino):
            if (file := volume.describe(ino, committed=True)) and file.inode.nlink:
                yield file.inode
