"""Selection of files to copy and release, both by the policy and for programs that are blocked on a full volume."""

import logging
import sys
from collections.abc import Callable, Collection, Iterator
from functools import partial
from itertools import chain, takewhile

from scoutfs.api import Inode
from scoutfs.archive.files import decisions, recency
from scoutfs.archive.files.contents import BadCopy, FileChanged
from scoutfs.archive.files.decisions import CopyPurpose, IdleFileTracker
from scoutfs.archive.files.marks import RECENT, WorkQueue
from scoutfs.archive.files.recency import Candidate, UseTier
from scoutfs.archive.files.scanner import Scanner
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import copier, queues, releaser
from scoutfs.archive.jobs.copier import Outcome, Progress, no_progress
from scoutfs.archive.jobs.releaser import Spared, none_spared
from scoutfs.archive.targets.packs import BLOCK_SIZE
from scoutfs.archive.targets.targets import TargetError, UnreadableObject

URGENT_PERCENT = 90
"""Target usage in percent when freeing space for a blocked program.  Even recently changed files are then released."""
ROOM_MIN = 4 << 20
"""Free bytes needed before a blocked program can continue, allowing for free blocks that other nodes have reserved."""
SCAN_PATIENCE = 20
"""Seconds after a recall for which the watermarks expect that the reader is a scan, and will close the file."""

_log = logging.getLogger(__name__)


def resting(volume: ArchivedVolume, queue: WorkQueue, watch: IdleFileTracker) -> Iterator[Inode]:
    """Yield the files of a queue whose data has not changed for `copy-after`."""
    rest = volume.policy.copy_after
    watch.begin_pass()
    for _, file in chain.from_iterable(queues.queued(volume, queue, rest)):
        if watch.is_at_rest(file.inode, rest, volume.clock.now(), volume.clock.uptime()):
            yield file.inode


def enforce_watermarks(volume: ArchivedVolume) -> None:
    """Enforce the watermarks: if usage exceeds `release-above`, release files by last use down to `release-to`."""
    if _excess(volume, volume.policy.release_above) > 0:
        while _release_excess(volume):
            pass


def _release_excess(volume: ArchivedVolume) -> bool:
    """Release what is above `release-to` now.  Return True if another pass may be needed for what has been added."""
    policy = volume.policy
    rest = min(policy.copy_after, RECENT)
    # A scan may be recalling more all the while.  That must not count against the working set, so measure only once.
    space = volume.data_space()
    wanted = decisions.excess(*space, policy.release_to)
    volume.sync()
    volume.refresh()
    has_scan = False
    still_read = 0

    def idle() -> Iterator[Candidate]:
        nonlocal has_scan, still_read
        for it in _idle(volume, rest):
            if it.tier is UseTier.ORDINARY:
                has_scan |= it.is_on_probation
                yield it
            elif it.is_on_probation and volume.clock.now() - (it.time + RECENT) < SCAN_PATIENCE:
                has_scan = True
                still_read += it.inode.online_blocks * BLOCK_SIZE

    def of_tier(tier: UseTier) -> Iterator[Candidate]:
        return (it for it in queues.by_last_use(volume, rest) if it.tier is tier)

    freed = _release_down_to(volume, policy.release_to, idle())
    needed = decisions.excess(*space, policy.release_above) - still_read
    if has_scan and freed >= needed:
        return False
    closed = chain(of_tier(UseTier.ORDINARY), of_tier(UseTier.REPEATED))
    freed += _release_down_to(volume, policy.release_to, closed, limit=wanted - still_read - freed)
    # An open file would be recalled at once, so it even waits for the files that are not ready to be released yet.
    if not freed and needed > 0 and not _has_other_files(volume):
        _release_down_to(volume, policy.release_above, of_tier(UseTier.OPEN), limit=needed, even_if_used=True)
    return freed > 0


def make_room(volume: ArchivedVolume, kept: Collection[int], *, spares_recalls: bool = False) -> bool:
    """Free space by releasing files other than `kept`.  Return False if that is impossible.  The caller holds `SPACE`.

    spares_recalls: do not release files that may be in the middle of a recall

    Raises TargetError if the target is unavailable, in which case the caller can retry later.
    """
    refusal = ""

    def copied(is_wanted: Callable[[UseTier], bool]) -> Iterator[Candidate]:
        return (it for it in queues.by_last_use(volume) if is_wanted(it.tier))

    def after_scan(last: UseTier) -> Iterator[Candidate]:
        Scanner(volume).run()
        yield from (it for it in _uncopied(volume) if it.tier <= last)

    # An attempt can fail because files change or another host is copying them, so try several times.
    for _ in range(3):
        volume.sync()
        freed = 0
        # In each tier, files that have a copy go before those that need one first.
        for candidates, even_if_used in (
            ((it for it in _idle(volume) if it.tier is UseTier.ORDINARY), False),
            (copied(lambda tier: tier is UseTier.ORDINARY), False),
            (after_scan(UseTier.ORDINARY), False),
            (copied(lambda tier: tier is UseTier.REPEATED), False),
            (after_scan(UseTier.REPEATED), False),
            (copied(lambda tier: tier <= UseTier.OPEN), True),
            (after_scan(UseTier.OPEN), True),
            (copied(lambda tier: tier <= UseTier.OPEN or not spares_recalls), True),
        ):
            others = (it for it in candidates if it.inode.ino not in kept)
            try:
                freed += _release_down_to(volume, URGENT_PERCENT, others, copies=True, even_if_used=even_if_used)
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


def copy_and_release(
    volume: ArchivedVolume,
    inos: list[int],
    progress: Progress = no_progress,
    spared: Spared = none_spared,
    *,
    is_urgent: bool = False,
) -> list[Outcome]:
    """Release files, first making a new copy of any file whose copy is missing, bad or currently unreadable.

    is_urgent: see `copier.copy`
    """
    outcomes = dict(releaser.release(volume, inos, progress, spared))
    missing = [ino for ino, error in outcomes.items() if isinstance(error, BadCopy | FileChanged)]
    unreadable = [ino for ino, error in outcomes.items() if isinstance(error, UnreadableObject)]
    for again, purpose in (missing, CopyPurpose.MISSING), (unreadable, CopyPurpose.SPARE):
        for copied in copier.copy(volume, again, purpose=purpose, is_urgent=is_urgent):
            outcomes.update(copied)
            outcomes.update(releaser.release(volume, (ino for ino, error in copied if not error), progress, spared))
    return list(outcomes.items())


def _release_down_to(
    volume: ArchivedVolume,
    percent: int,
    candidates: Iterator[Candidate],
    *,
    limit: int = sys.maxsize,
    copies: bool = False,
    even_if_used: bool = False,
) -> int:
    """Release files until usage falls to `percent` or `limit` bytes are freed, and return the number of bytes freed.

    copies: first archive any file that has no usable copy
    even_if_used: also release files that have been opened since they were ranked
    """
    release = partial(copy_and_release, is_urgent=True) if copies else releaser.release
    freed = 0

    def count_freed(size: int) -> None:
        nonlocal freed
        freed += size

    while True:
        wanted = min(_excess(volume, percent), limit - freed, copier.PACK_SIZE)
        batch = decisions.release_batch(candidates, wanted, copier.FILES_MAX)
        if not batch:
            return freed
        spared = none_spared if even_if_used else partial(_used_since, volume, batch)
        list(release(volume, list(batch.keys() - spared(list(batch))), count_freed, spared))


def _used_since(volume: ArchivedVolume, ranked: dict[int, Candidate], inos: list[int]) -> set[int]:
    return {ino for ino, use in volume.uses(inos).items() if recency.is_used_since(ranked[ino], use)}


def _excess(volume: ArchivedVolume, percent: int) -> int:
    return decisions.excess(*volume.data_space(), percent)


def _idle(volume: ArchivedVolume, seconds: int = 0) -> Iterator[Candidate]:
    """Yield the releasable files outside the working set: those on probation, and those not used for `RECENT`."""
    return takewhile(lambda it: it.time <= volume.clock.now() - RECENT, queues.by_last_use(volume, seconds))


def _uncopied(volume: ArchivedVolume) -> Iterator[Candidate]:
    """Yield the files that could be released once they have a copy."""
    new = queues.ranked(volume, WorkQueue.NEW, int(volume.clock.now()))
    return (it for _, it in new if it.inode.size >= volume.policy.release_min_size)


def _has_other_files(volume: ArchivedVolume) -> bool:
    """Return True if a closed file is releasable, or if any file is waiting for the copy that would make it so."""
    return any(_uncopied(volume)) or any(it.tier < UseTier.OPEN for it in queues.by_last_use(volume))
