"""Batches of files on their way to the archive, several at once, so that copying, checking and releasing overlap."""

import threading
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from scoutfs.api import ScoutfsError
from scoutfs.archive.files import decisions, marks, recency
from scoutfs.archive.files.contents import BadCopy, FileChanged
from scoutfs.archive.files.decisions import CopyPurpose
from scoutfs.archive.files.recency import Candidate
from scoutfs.archive.files.scanner import readable_files
from scoutfs.archive.files.throttle import Pace
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import copier, releaser
from scoutfs.archive.jobs.copier import Outcome, Progress, no_progress
from scoutfs.archive.jobs.releaser import Spared, none_spared
from scoutfs.archive.targets.targets import TargetError, UnreadableObject

BATCHES_MAX = 4
"""Maximum number of batches in flight."""
BATCH_SECONDS = 2.0
"""Time between the ends of two batches.  Each has fixed costs under a lock, but frees its blocks only at its end."""
BATCH_MIN = 8 << 20
"""Bytes below which a batch takes no less time, because of its requests and commits."""
BATCH_SHARE = 12
"""Divisor: on a small volume, a batch has at most this share of the blocks."""
RATE_SECONDS = 5.0
"""Least working time over which the rate is measured, once there is that much."""
TENURE_AGE = 3.0
"""Seconds for which a batch begins on another batch's proof that the volume owns the archive.  It ends with its own."""
IDLE_AFTER = 2.0
"""Seconds after the last full batch at which the pipeline no longer reports a rate."""

Start = Callable[[Callable[[], None]], object]
"""Function that runs a batch, usually in a new thread."""


def copy_and_release(
    volume: ArchivedVolume,
    inos: list[int],
    progress: Progress = no_progress,
    spared: Spared = none_spared,
    uncopied: Collection[int] = (),
    tenure_age: float = 0.0,
    pace: Pace | None = None,
) -> list[Outcome]:
    """Release files, first making a new copy of any file whose copy is missing, bad or currently unreadable.

    uncopied: files that are known to lack a copy, which saves an attempt
    tenure_age: see `catalog.proven_tenure`
    pace: by default the volume's throttle
    """
    release = partial(releaser.release, volume, progress=progress, spared=spared, tenure_age=tenure_age, pace=pace)
    outcomes: dict[int, ScoutfsError | None] = {ino: FileChanged() for ino in inos if ino in uncopied}
    outcomes.update(release(ino for ino in inos if ino not in uncopied))
    missing = [ino for ino, error in outcomes.items() if isinstance(error, BadCopy | FileChanged)]
    unreadable = [ino for ino, error in outcomes.items() if isinstance(error, UnreadableObject)]
    for again, purpose in (missing, CopyPurpose.MISSING), (unreadable, CopyPurpose.SPARE):
        for copied in copier.copy(volume, again, purpose=purpose, tenure_age=tenure_age, pace=pace):
            outcomes.update(copied)
            outcomes.update(release(ino for ino, error in copied if not error))
    return list(outcomes.items())


def is_large(files: dict[int, Candidate], size: int) -> bool:
    """Return True if a batch would take much longer than one of the usual `size`."""
    return any(decisions.online_bytes(it.inode) > 2 * size for it in files.values())


@dataclass(slots=True, eq=False)
class _Batch:
    """Files in flight, with the bytes that they should free and those that they have freed.

    is_full: its size was not limited by a lack of files.  Only such batches show how fast the target is.
    is_large: it is one file, which takes as long as several batches
    """

    files: dict[int, Candidate]
    size: int
    is_full: bool
    is_large: bool
    freed: int = 0


class ReleasePipeline:
    """The batches in flight.  One thread submits them, and any thread may read the state.

    changed: notified whenever a batch has ended
    failures: how often each file has come out of a batch without being released
    refusal: why the target takes no new copies; empty if it does
    has_waiting_recall: a recall is waiting for free space, so the work that frees it is exempt from the throttle
    """

    def __init__(self, volume: ArchivedVolume, start: Start) -> None:
        self.changed = threading.Condition()
        self.failures = Counter[int]()
        self.refusal = ""
        self.has_waiting_recall = False
        self._volume = volume
        self._start = start
        self._batches: list[_Batch] = []
        self._copying = set[int]()
        """The files that other jobs of this process are uploading."""
        self._error: ScoutfsError | OSError | None = None
        self.freed = 0
        """Bytes that all ended batches have freed."""
        self._history = deque([(0.0, 0)])
        """(Seconds with a full batch in flight, bytes freed) since the start, at the ends of the latest ones."""
        self._marked_at = float("-inf")
        """Uptime of the last entry of `_history`, or of the end of a pause."""

    @property
    def is_busy(self) -> bool:
        """True while a batch is in flight."""
        return bool(self._batches)

    @property
    def rate(self) -> int:
        """Bytes freed each second; 0 if that is unknown, or if the pipeline is failing or short of work."""
        with self.changed:
            is_working = self._has_full_batch() or self._volume.clock.uptime() - self._marked_at < IDLE_AFTER
        return self._measured_rate() if is_working and self._error is None else 0

    def forget_rate(self) -> None:
        """Measure anew.  The rate of a pause or an outage would hold writers back after it."""
        with self.changed:
            self._history = deque([(0.0, 0)])
            if self._has_full_batch():
                self._marked_at = self._volume.clock.uptime()

    def batch_size(self, total: int) -> int:
        """Return the bytes that a batch should have on a volume of `total` bytes."""
        size = min(max(int(self._measured_rate() * BATCH_SECONDS), BATCH_MIN), copier.PACK_SIZE)
        return min(size, max(total // BATCH_SHARE, BATCH_MIN // 8))

    @property
    def expected(self) -> int:
        """Bytes that the batches in flight should add to `freed`."""
        with self.changed:
            return sum(it.size for it in self._batches)

    def pending(self, *, is_soon: bool = False) -> int:
        """Return the bytes that the batches have yet to free.  With `is_soon`, leave out the large ones."""
        with self.changed:
            return sum(max(it.size - it.freed, 0) for it in self._batches if not (is_soon and it.is_large))

    def has_slot(self, *, is_large: bool) -> bool:
        """Return True if a batch can start.  Large ones leave a slot free, so that no waiter depends on them."""
        with self.changed:
            large = sum(it.is_large for it in self._batches)
            return len(self._batches) < BATCHES_MAX and not (is_large and large >= BATCHES_MAX - 1)

    def is_in_flight(self, ino: int) -> bool:
        """Return True if a batch has the file."""
        with self.changed:
            return any(ino in it.files for it in self._batches)

    def is_copying(self, ino: int | None = None) -> bool:
        """Return True if another job is uploading a file, or any file."""
        return bool(self._copying) if ino is None else ino in self._copying

    def copy(self, inos: Iterable[int]) -> None:
        """Copy files for another job, so that neither uploads what the other has begun.  Raises TargetError."""
        own = set[int]()

        def claim(ino: int) -> bool:
            with self.changed:
                if self.is_in_flight(ino) or (ino in self._copying and ino not in own):
                    return False
                own.add(ino)
                self._copying.add(ino)
                return True

        def end_claims() -> None:
            with self.changed:
                self._copying -= own
                own.clear()
                self.changed.notify_all()

        def is_awaited() -> bool:
            return self.has_waiting_recall and not self.pending(is_soon=True)

        try:
            pace = partial(self._volume.throttle.take, is_exempt=is_awaited)
            for _ in copier.copy(self._volume, inos, claim=claim, pace=pace):
                end_claims()
        finally:
            end_claims()

    def submit(self, files: dict[int, Candidate], size: int, *, even_if_used: bool) -> int:
        """Start a batch, and return the bytes that it should free.

        size: the result of `batch_size`
        even_if_used: also release files that have been opened since they were ranked
        """
        held = sum(decisions.online_bytes(it.inode) for it in files.values())
        batch = _Batch(files, held, 2 * held >= size or len(files) >= copier.FILES_MAX, is_large(files, size))
        with self.changed:
            if batch.is_full and not self._has_full_batch():
                self._marked_at = self._volume.clock.uptime()
            self._batches.append(batch)
        # The recall of such a file may be held until this batch has ended.
        holds_recall = even_if_used and any(it.inode.offline_blocks for it in files.values())
        pace = partial(self._volume.throttle.take, is_exempt=lambda: holds_recall or self.has_waiting_recall)
        self._start(partial(self._run, batch, none_spared if even_if_used else partial(self._used_since, files), pace))
        return batch.size

    def check(self) -> None:
        """Raise the error of a batch that has failed as a whole, once.  That is a ScoutfsError or an OSError."""
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _run(self, batch: _Batch, spared: Spared, pace: Pace) -> None:
        def count(size: int) -> None:
            batch.freed += size

        volume = self._volume
        failed = list[int]()
        try:
            inos = sorted(batch.files.keys() - spared(list(batch.files)))
            files = readable_files(volume, inos)
            uncopied = {file.inode.ino for file in files if not marks.current_record(file, volume.policy)}
            outcomes = dict(copy_and_release(volume, inos, count, spared, uncopied, TENURE_AGE, pace))
            failed = [ino for ino in batch.files if outcomes.get(ino, True) or not batch.freed]
        except (ScoutfsError, OSError) as error:
            if isinstance(error, TargetError) and error.refuses_writes:
                self.refusal = str(error)
                failed = list(batch.files)
            else:
                self._error = error
        finally:
            with self.changed:
                self.failures.update(failed)
                self.freed += batch.freed
                if batch.is_full:
                    self._record(batch.freed)
                self._batches.remove(batch)
                self.changed.notify_all()

    def _has_full_batch(self) -> bool:
        return any(it.is_full for it in self._batches)

    def _record(self, size: int) -> None:
        now = self._volume.clock.uptime()
        history = self._history
        seconds, freed = history[-1]
        if size:
            history.append((seconds + now - self._marked_at, freed + size))
        self._marked_at = now if size or self._error else self._marked_at
        while len(history) > 2 * BATCHES_MAX and history[-1][0] - history[1][0] > RATE_SECONDS:
            history.popleft()

    def _measured_rate(self) -> int:
        with self.changed, suppress(ZeroDivisionError):
            (begun, before), (ended, after) = self._history[0], self._history[-1]
            # The first batches end together, so that fewer would show only a part of the rate.
            if len(self._history) > BATCHES_MAX or ended - begun > RATE_SECONDS:
                return int((after - before) / (ended - begun))
        return 0

    def _used_since(self, ranked: dict[int, Candidate], inos: list[int]) -> set[int]:
        return {ino for ino, use in self._volume.uses(inos).items() if recency.is_used_since(ranked[ino], use)}
