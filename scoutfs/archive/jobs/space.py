"""Selection of files to copy and release, both by the policy and for programs that are waiting for free space."""

import heapq
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import chain, takewhile

from scoutfs.api import Inode
from scoutfs.archive.files import decisions, marks
from scoutfs.archive.files.decisions import IdleFileTracker, online_bytes
from scoutfs.archive.files.marks import RECENT, SECOND, WorkQueue
from scoutfs.archive.files.recency import Candidate, UseTier
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import copier, queues
from scoutfs.archive.jobs.pipeline import ReleasePipeline, is_large
from scoutfs.archive.targets.packs import BLOCK_SIZE

SCAN_PATIENCE = 20
"""Seconds after a recall for which the watermarks expect that the reader is a scan, and will close the file."""
VAIN_SHARE = 10
"""Divisor: searches that find no file get at most this share of the time, because each reads all queued files."""
ATTEMPTS = 3
"""Number of times that a file is tried for waiting programs.  It may change, or another host may be copying it."""


def resting(volume: ArchivedVolume, queue: WorkQueue, watch: IdleFileTracker) -> Iterator[Inode]:
    """Yield the files of a queue whose data has not changed for `copy-after`."""
    rest = volume.policy.copy_after
    watch.begin_pass()
    for _, file in chain.from_iterable(queues.queued(volume, queue, rest)):
        if watch.is_at_rest(file.inode, rest, volume.clock.now(), volume.clock.uptime()):
            yield file.inode


class ReleaseChooser:
    """The choice of the files that go into a pipeline.  Its methods raise the errors of the pipeline's batches.

    is_blocked: returns True while a program is waiting for free space
    """

    def __init__(
        self, volume: ArchivedVolume, pipeline: ReleasePipeline, is_blocked: Callable[[], bool] = lambda: False
    ) -> None:
        self._volume = volume
        self._pipeline = pipeline
        self._is_blocked = is_blocked
        self._ordinary_after = float("-inf")

    def enforce_watermarks(self) -> bool:
        """If usage exceeds `release-above`, release files down to `release-to`.  Return True if any was chosen."""
        has_chosen = False
        if decisions.excess(*self._volume.data_space(), self._volume.policy.release_above) > 0:
            while self._release_excess():
                has_chosen = True
        return has_chosen

    def make_room(self, missing: int, kept: Collection[int], *, is_thorough: bool = False) -> bool:
        """Release closed files other than `kept` for waiting programs.  Return False if they lack `missing` bytes.

        is_thorough: search even where a recent search has found nothing
        """
        pipeline = self._pipeline
        volume = self._volume
        freed = pipeline.freed
        wanted = max(missing, pipeline.batch_size(volume.data_space()[1])) - pipeline.pending(is_soon=True)
        if wanted <= 0:
            return True
        volume.sync()
        volume.refresh()
        idle = (it for it in _idle(volume) if it.tier is UseTier.ORDINARY)
        closed = self._usable(chain(idle, self._closed(0, is_thorough=is_thorough)), ATTEMPTS)
        others = (it for it in closed if it.inode.ino not in kept)
        self._submit(others, wanted, is_urgent=True)
        return self._is_coming(missing, freed) or pipeline.is_copying()

    def _is_coming(self, missing: int, freed: int) -> bool:
        """Return True if the batches free `missing` bytes, counted from when the pipeline had `freed` so many."""
        with self._pipeline.changed:
            return self._pipeline.freed - freed + self._pipeline.expected >= missing

    def release_open(self, missing: int, kept: Collection[int]) -> bool:
        """Do the same as `make_room` with open files that have a copy, unless a whole-file recall is filling them."""
        freed = self._pipeline.freed
        volume = self._volume
        readable = (it for it in queues.by_last_use(volume) if it.tier <= UseTier.OPEN or self._has_ranges(it))
        others = (it for it in self._usable(readable, ATTEMPTS) if it.inode.ino not in kept)
        self._submit(others, missing, is_urgent=True, even_if_used=True)
        return self._is_coming(missing, freed)

    def victims(self, wanted: int, kept: int) -> list[Candidate]:
        """Return the smallest files other than `kept` that are being written or recalled, enough to free `wanted`."""
        left = self._usable(chain(queues.by_last_use(self._volume), self._uncopied()), ATTEMPTS)
        others = (it for it in left if it.inode.ino != kept)
        return list(decisions.enough(sorted(others, key=lambda it: online_bytes(it.inode)), wanted))

    def release_victims(self, victims: list[Candidate]) -> None:
        """Release the result of `victims`."""
        self._submit(victims, sum(online_bytes(it.inode) for it in victims), is_urgent=True, even_if_used=True)

    def _release_excess(self) -> bool:
        """Release what is above `release-to` now.  Return True if another pass may be needed for what is added."""
        volume = self._volume
        policy = volume.policy
        rest = min(policy.copy_after, RECENT)
        # A scan may be recalling all the while.  That must not count against the working set, so measure only once.
        pending = self._pipeline.pending()
        space = volume.data_space()
        wanted = decisions.excess(*space, policy.release_to) - pending
        # While batches are in flight, more is about to be written, so wait until a whole one is needed.
        if wanted <= 0 or (pending and wanted < self._pipeline.batch_size(space[1])):
            return False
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

        def needed() -> int:
            return decisions.excess(*space, policy.release_above) - pending - still_read

        is_scan_enough = False

        def chosen() -> Iterator[Candidate]:
            nonlocal is_scan_enough
            taken = 0
            for it in self._usable(idle(), seen=seen):
                taken += online_bytes(it.inode)
                yield it
            is_scan_enough = has_scan and taken >= needed()
            if not is_scan_enough:
                yield from decisions.enough(self._usable(self._closed(rest), seen=seen), wanted - still_read - taken)

        seen = set[int]()
        freed = self._submit(chosen(), wanted)
        if is_scan_enough:
            return False
        # An open file would be recalled at once, so it even waits for the files that are not ready to be released yet.
        if not freed and needed() > 0 and not _has_other_files(volume):
            opened = (it for it in queues.by_last_use(volume, rest) if it.tier is UseTier.OPEN)
            self._submit(self._usable(opened), needed(), even_if_used=True)
        return freed > 0 and not self._is_stuck()

    def _closed(self, rest: int, *, is_thorough: bool = False) -> Iterator[Candidate]:
        """Yield the closed files with and without a copy, tier by tier, that are finished or have rested for `rest`."""
        volume = self._volume

        def of_tier(tier: UseTier) -> Iterator[Candidate]:
            now = volume.clock.now()
            copied = (it for it in queues.by_last_use(volume) if it.tier is tier and _is_due(it, now, rest))
            new = (it for it in self._uncopied() if it.tier is tier and decisions.is_finished(it.inode, now, rest))
            return heapq.merge(copied, new, key=lambda it: it.time)

        # During an ingest the first tier is empty, and only a walk of both queues to their ends shows that.
        begun = volume.clock.uptime()
        if is_thorough or begun >= self._ordinary_after:
            ordinary = of_tier(UseTier.ORDINARY)
            if first := next(ordinary, None):
                yield from chain([first], ordinary)
            else:
                self._ordinary_after = begun + VAIN_SHARE * (volume.clock.uptime() - begun)
        yield from of_tier(UseTier.REPEATED)

    def _uncopied(self) -> Iterator[Candidate]:
        return takewhile(lambda _: not self._pipeline.refusal, _uncopied(self._volume))

    def _usable(
        self, candidates: Iterable[Candidate], attempts: int = 1, seen: set[int] | None = None
    ) -> Iterator[Candidate]:
        """Yield each candidate once, unless it is in flight, has failed `attempts` times, or is in `seen`."""
        pipeline = self._pipeline
        seen = set() if seen is None else seen
        for it in candidates:
            ino = it.inode.ino
            if ino not in seen and not pipeline.is_in_flight(ino) and pipeline.failures[ino] < attempts:
                seen.add(ino)
                yield it

    def _submit(
        self, candidates: Iterable[Candidate], wanted: int, *, is_urgent: bool = False, even_if_used: bool = False
    ) -> int:
        """Start batches for `wanted` bytes, each once the pipeline has a slot.  Return the bytes that they should free.

        is_urgent: programs are waiting, so pass over the large files that would have to wait themselves
        """
        pipeline = self._pipeline
        size = partial(pipeline.batch_size, self._volume.data_space()[1])

        def is_free(it: Candidate) -> bool:
            if is_urgent and online_bytes(it.inode) <= size():
                return True  # another job's pack can take long, so a small file is worth a second upload
            return not pipeline.is_copying(it.inode.ino) and (not is_urgent or pipeline.has_slot(is_large=True))

        submitted = 0
        chosen = decisions.enough(filter(is_free, candidates), wanted)
        for batch in decisions.release_batches(chosen, size, copier.FILES_MAX):
            with pipeline.changed:
                while not pipeline.has_slot(is_large=is_large(batch, size())):
                    if self._is_stuck():
                        return submitted
                    pipeline.changed.wait()
            pipeline.check()
            submitted += pipeline.submit(batch, size(), even_if_used=even_if_used)
        pipeline.check()
        return submitted

    def _is_stuck(self) -> bool:
        """Return True if programs are waiting, and no batch will end soon although a small one could start."""
        pipeline = self._pipeline
        return self._is_blocked() and not pipeline.pending(is_soon=True) and pipeline.has_slot(is_large=False)

    def _has_ranges(self, candidate: Candidate) -> bool:
        file = self._volume.describe(candidate.inode.ino, committed=True)
        return file is not None and marks.FETCHED in file.xattrs


def _is_due(copied: Candidate, now: float, rest: int) -> bool:
    """Return True if a file with a copy has rested, or is waiting only because it was written a short while ago."""
    if decisions.has_waited(copied.resting_since, now, rest):
        return True
    inode = copied.inode
    return not decisions.has_waited(inode.mtime / SECOND, now, rest) and decisions.is_finished(inode, now, rest)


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
