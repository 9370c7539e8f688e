"""The releaser, which enforces the watermarks and frees space for the cluster's queue (spec 08 §4.2).

Every service offers to be the releaser, and so does a command that recalls files.  The server chooses one, if possible
the service that runs the background jobs.  For a waiting program, the releaser tries these steps in turn:

1. It releases closed files, least recently used first, and copies those that need it.
2. It releases open files that have a copy.
3. It holds and releases the smallest files that are being written or recalled; see `holds`.
4. It refuses the largest waiting file, whose calls fail with ENOSPC.
"""

import errno
import logging
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from scoutfs.api import ReleaserRank, ScoutfsError, SpacePlan, SpaceReport, SpaceRequest
from scoutfs.archive.files import decisions
from scoutfs.archive.files.scanner import Scanner
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs.holds import Holds
from scoutfs.archive.jobs.pipeline import BATCH_MIN, ReleasePipeline, Start
from scoutfs.archive.jobs.space import VAIN_SHARE, ReleaseChooser
from scoutfs.archive.jobs.status import WAITING, throttled_text
from scoutfs.archive.targets.packs import BLOCK_SIZE
from scoutfs.archive.targets.targets import TargetError
from scoutfs.host.amounts import BadValue

INTERVAL, BLOCKED_INTERVAL = 0.5, 0.1
"""Seconds between two plans, usually and while programs are waiting."""
LAST_RESORT_AFTER = 1.0
"""Seconds for which programs wait before open files are touched.  Nodes are still committing and deleting meanwhile."""
ONSET = 8.0
"""Seconds over which the space above the watermark is given out before a rate is known, to let the first batch end."""
LONG_WAIT = 10.0
"""Seconds from which a wait for free space is a problem in the status."""
PAUSE_MAX = 10.0
"""Maximum seconds between two attempts at the watermarks that find no file or fail, and between two at one file."""
BLOCKED_PAUSE_MAX = 2.0
"""The same while programs are waiting for a failing target."""

_log = logging.getLogger(__name__)


@contextmanager
def standing_by(volume: ArchivedVolume) -> Iterator[None]:
    """Offer to be the releaser for the duration of a command, so that it can recall without any service."""

    def start(work: Callable[[], None]) -> None:
        threading.Thread(target=quietly, args=(work,), daemon=True).start()

    def quietly(work: Callable[[], None]) -> None:
        with suppress(ScoutfsError, OSError):  # the command runs into the same failure of the volume
            work()

    releaser = QueueReleaser(volume, start)
    start(releaser.keep_in_touch)
    start(releaser.run)
    try:
        yield
    finally:
        releaser.stop()


class QueueReleaser:
    """One candidate for the releaser.  One thread calls `keep_in_touch`, and another `run`.

    start: runs a batch in a new thread
    local_writers: returns the files for which calls on this mount are waiting, which matters only without the queue
    doubt: called when the target has failed
    is_leading: the process runs the background jobs, and so enforces the watermarks
    """

    def __init__(
        self,
        volume: ArchivedVolume,
        start: Start,
        local_writers: Callable[[], list[int]] = list,
        doubt: Callable[[], None] = lambda: None,
    ) -> None:
        self.is_leading = False
        self.pipeline = ReleasePipeline(volume, start)
        self._volume = volume
        self._local_writers = local_writers
        self._doubt = doubt
        self._releases = ReleaseChooser(volume, self.pipeline, lambda: bool(self._blocked))
        self._holds = Holds()
        self._token = secrets.randbits(63) + 1
        self._talking = threading.Lock()
        """Lock that keeps the plans in order."""
        self._report = SpaceReport()
        self._has_queue = False
        self._total = 0
        self._served: tuple[object, float] = None, 0.0
        """The situation for which it last looked for files, and when."""
        self._refused_at = float("-inf")
        self._error = ""
        self._freed_at_error = 0
        self._is_in_vain = False
        """True if the volume is above the watermark, and no file can be released."""
        self._is_stopped = False
        self._paused_at = float("-inf")

        self._bandwidth: int | None = None
        self._throttled_at = float("-inf")
        """When a program was last waiting for space while the throttle held up a batch."""

    def problems(self) -> dict[str, str]:
        """Return what the status should show, by the name of the job."""
        errors = {"copying": self.pipeline.refusal, "releasing": self._error}
        found = {name: text[:400] for name, text in errors.items() if text}
        if self._bandwidth is not None and time.monotonic() - self._throttled_at < LONG_WAIT:
            found[WAITING] = throttled_text(self._bandwidth)
        elif self._report.longest_ms > 1000 * LONG_WAIT:
            found[WAITING] = f"programs have been waiting for free space for over {LONG_WAIT:.0f} s"
        return found

    def stop(self) -> None:
        """Make both threads return soon.  Batches in flight go on."""
        self._is_stopped = True

    def recover(self) -> None:
        """End the backoff, because the target is back."""
        self._paused_at = float("-inf")
        self.pipeline.forget_rate()

    def keep_in_touch(self) -> None:
        """Tell the server the rate and the holds, and wake `run` when programs are waiting.  Raises ScoutfsError."""
        counted_at = float("-inf")
        while not self._is_stopped:
            if time.monotonic() - counted_at > PAUSE_MAX:  # the volume may have grown
                self._total = self._volume.data_space()[1]
                counted_at = time.monotonic()
            self._exchange()
            self._watch_throttle()
            with self.pipeline.changed:
                self.pipeline.changed.notify_all()
            if self._report.blocked:
                time.sleep(BLOCKED_INTERVAL)
            elif self._has_queue:
                self._volume.await_shortage(INTERVAL)
            else:
                time.sleep(INTERVAL)

    def run(self) -> None:
        """Release files whenever there is a reason to.  Raises ScoutfsError if the node was fenced."""
        volume = self._volume
        pause = 0.0  # the backoff after an error, or after a vain attempt at the watermarks
        forgiven_at = time.monotonic()
        while not self._is_stopped:
            with self.pipeline.changed:
                self.pipeline.changed.wait(INTERVAL)
            now = time.monotonic()
            if not self._blocked and now - forgiven_at > PAUSE_MAX:
                self._forgive()
                forgiven_at = now
            has_waiters = self._blocked or self._holds.held
            limit = PAUSE_MAX if not has_waiters else BLOCKED_PAUSE_MAX if self._error else 0.0
            if now - self._paused_at < min(pause, limit):
                continue
            has_failed = False
            try:
                self._is_in_vain = self._step()
                self.pipeline.check()
                is_idle = not self.pipeline.is_busy and not self._blocked
                if self._error and (self.pipeline.freed > self._freed_at_error or is_idle):
                    _log.info("%s: releasing is working again", volume.name)
                    self._error = ""
            except (ScoutfsError, OSError) as error:
                volume.refresh()  # fails after a fence
                self._failed(error)
                has_failed = True
            self._paused_at = time.monotonic()
            if has_failed or self._is_in_vain:
                pause = min(max(2 * pause, INTERVAL, VAIN_SHARE * (self._paused_at - now)), PAUSE_MAX)
            elif not self._error:
                pause = 0.0

    @property
    def _blocked(self) -> tuple[SpaceRequest, ...]:
        report = self._report
        return report.blocked if report.is_releaser else ()

    def _watch_throttle(self) -> None:
        volume = self._volume
        with suppress(BadValue):  # the copies report an unknown time zone, and recalls must go on
            bandwidth = volume.bandwidth()
            if bandwidth != self._bandwidth:
                self._bandwidth = bandwidth
                self._throttled_at = float("-inf")
                self.pipeline.forget_rate()
        is_held = volume.clock.uptime() - volume.throttle.held_at < 2 * INTERVAL
        if is_held and self._report.longest_ms and (self.pipeline.is_busy or self.pipeline.is_copying()):
            self._throttled_at = time.monotonic()

    def _step(self) -> bool:
        """Do what is due.  Return True if the volume is above the watermark, and no file can be released."""
        self._advance_holds()
        if self._blocked:
            self._exchange()  # the latest batches may have served them
        if self._blocked:
            self._serve(self._report)
        if not self.is_leading or self._report.free * BLOCK_SIZE >= self._watermark():
            return False
        if self._volume.is_leaving:
            return True
        return not self._releases.enforce_watermarks() and not self.pipeline.is_busy

    def _serve(self, report: SpaceReport) -> None:
        releases = self._releases
        now = time.monotonic()
        situation = report.blocked[0], report.missing
        if situation == self._served[0] and now - self._served[1] < INTERVAL:
            return
        self._served = situation, now
        inos = {request.ino for request in report.blocked}
        missing = report.missing * BLOCK_SIZE
        kept = inos.union(self._holds.held)
        is_leaving = self._volume.is_leaving
        if not is_leaving and releases.make_room(missing, kept):
            return
        if report.stalled_ms < 1000 * LAST_RESORT_AFTER and now - self._refused_at > LAST_RESORT_AFTER:
            return
        if is_leaving:
            self._refuse(self._largest(report.blocked))
            return
        Scanner(self._volume).run()  # the newest files may not be in the work queues yet
        if releases.make_room(missing, kept, is_thorough=True) or releases.release_open(missing, kept):
            return
        largest = self._largest(report.blocked)
        victims = releases.victims(missing, largest.ino)[: self._holds.room] if self._has_queue else []
        if sum(decisions.online_bytes(it.inode) for it in victims) < missing:
            self._refuse(largest)
            return
        self._holds.add([it.inode.ino for it in victims], inos, now)
        self._exchange()
        releases.release_victims(victims)

    def _largest(self, requests: tuple[SpaceRequest, ...]) -> SpaceRequest:
        def size(request: SpaceRequest) -> int:
            file = self._volume.describe(request.ino)
            return request.blocks * BLOCK_SIZE + (decisions.online_bytes(file.inode) if file else 0)

        return max(requests, key=size)

    def _refuse(self, request: SpaceRequest) -> None:
        """Fail a call that is waiting for space.  Once its file has been released, the others may fit."""
        volume = self._volume
        if self.pipeline.refusal:
            _log.error("%s: files cannot be copied to make room: %s", volume.name, self.pipeline.refusal)
        _log.warning("%s is full, and no file can be released: see scoutfs archive status DIR", volume.name)
        self._refused_at = time.monotonic()
        self._served = None, 0.0
        self._holds.advance([request.ino], self._refused_at)
        self._forgive()
        self._exchange(request.ino, request.id)
        if not self._has_queue:
            volume.fail_waiters(request.ino, errno.ENOSPC, for_space=True)

    def _advance_holds(self) -> None:
        holds = self._holds
        if not holds.held:
            return
        closed = (ino for ino, use in self._volume.uses(holds.rivals).items() if not use.is_open)
        finished = [ino for ino in closed if not ((file := self._volume.describe(ino)) and file.inode.offline_blocks)]
        # A file that is still on its way out would change under its copy.
        if not any(map(self.pipeline.is_in_flight, holds.held)):
            holds.advance(finished, time.monotonic())

    def _forgive(self) -> None:
        with self.pipeline.changed:
            self.pipeline.failures.clear()
            self.pipeline.refusal = ""

    def _failed(self, error: ScoutfsError | OSError) -> None:
        if not self._error:
            _log.error("%s: releasing is failing: %s", self._volume.name, error)
        self._error = str(error)
        self._freed_at_error = self.pipeline.freed
        if isinstance(error, TargetError):
            self._doubt()
        elif blocked := self._blocked:  # unlike an outage, this may never end
            self._refuse(self._largest(blocked))

    def _watermark(self) -> int:
        """Return the free bytes at `release-above`."""
        return decisions.excess(0, self._total, self._volume.policy.release_above)

    def _rank(self) -> ReleaserRank:
        if self.is_leading:
            return ReleaserRank.LEADING
        return ReleaserRank.ABLE if self._volume.has_cluster_locks else ReleaserRank.WITHOUT_LOCKS

    def _exchange(self, refused: int = 0, refused_id: int = 0) -> None:
        volume = self._volume
        with self._talking:
            watermark = self._watermark() // BLOCK_SIZE
            rate = self.pipeline.rate // BLOCK_SIZE or int(watermark / ONSET)
            if self._error or self._is_in_vain or not self.is_leading:
                rate = 0
            report = volume.serve_space(
                SpacePlan(self._token, watermark, rate, refused, refused_id, self._rank(), self._holds.held)
            )
            self._has_queue = report is not None
            self._report = report or self._local_report()
            self.pipeline.has_waiting_recall = any(it.is_recall for it in self._blocked)

    def _local_report(self) -> SpaceReport:
        """Return a report on this mount alone, for a node or a leader of version 0.4.0.  Its writers poll."""
        free = self._volume.data_space()[0]
        inos = self._local_writers() if free < BATCH_MIN else []
        requests = tuple(SpaceRequest(0, ino, 1) for ino in inos)
        return SpaceReport(free // BLOCK_SIZE, 0, int(1000 * LAST_RESORT_AFTER), 1, True, requests)
