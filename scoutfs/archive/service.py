"""The archive service: one process per writable mount, with threads for recalls and for the background jobs.

Every step can be interrupted safely, so there is no orderly shutdown.  A process is killed when its mount disappears.
After a fence it exits and is restarted.
"""

import json
import logging
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NoReturn

from scoutfs.api import MountedVolume, ScoutfsError
from scoutfs.archive.catalog import catalog, index
from scoutfs.archive.catalog.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.files import marks, quotas
from scoutfs.archive.files.decisions import IdleFileTracker, has_waited
from scoutfs.archive.files.lock_files import SERVICE
from scoutfs.archive.files.marks import WorkQueue
from scoutfs.archive.files.policy import DAY
from scoutfs.archive.files.scanner import FileMarker, Scanner, readable_files, skipping_damage
from scoutfs.archive.files.volume import MODULE_LEADS, ArchivedVolume, read_fsid, read_policy
from scoutfs.archive.jobs import collector, holdings, recall, space, status
from scoutfs.archive.jobs.copier import FILES_MAX
from scoutfs.archive.jobs.expiry import round_interval
from scoutfs.archive.jobs.heartbeat import Beat, Heartbeat
from scoutfs.archive.jobs.lanes import SizeLanes
from scoutfs.archive.jobs.pipeline import copy_and_release
from scoutfs.archive.jobs.probe import TargetProbe
from scoutfs.archive.jobs.queue_releaser import QueueReleaser
from scoutfs.archive.jobs.recall_meter import RecallMeter
from scoutfs.archive.jobs.reconcile import reconcile
from scoutfs.archive.jobs.waiters import RECALLS_MAX, WaiterService
from scoutfs.archive.targets.targets import TargetError
from scoutfs.host import linux, mount_table

TICK = 1.0
"""Polling interval in seconds."""
RETRY_MIN, RETRY_MAX = 1.0, 30.0
"""Bounds in seconds on the backoff after a job fails.  That of a job with a longer interval grows up to that."""
ABORT_INTERVAL = 10.0
"""Seconds between searches for abandoned uploads.  Unless there is one, a search makes no request to the target."""
REVIEW_INTERVAL = 3600.0
"""Maximum time in seconds between reviews of failed, pinned and skipped files."""

_PR_SET_PDEATHSIG = 1
_log = logging.getLogger(__name__)


def serve(directories: Collection[str]) -> NoReturn:
    """Run a child process for each ScoutFS mount at `directories` (for all if empty), as mounts come and go."""
    children: dict[mount_table.MountEntry, int] = {}
    with mount_table.PATH.open() as table:
        changes = select.poll()
        changes.register(table, select.POLLPRI)
        while True:
            mounts = {it.device: it for it in reversed(mount_table.mount_table()) if _is_served(it, directories)}
            for mount in children.keys() - mounts.values():
                os.kill(children.pop(mount), signal.SIGKILL)
            with suppress(ChildProcessError):
                while ended := os.waitpid(-1, os.WNOHANG)[0]:
                    children = {mount: pid for mount, pid in children.items() if pid != ended}
            for mount in mounts.values() - children.keys():
                pid = os.fork()
                if pid == 0:
                    _fatally(mount.target, partial(_serve_mount, mount.target))
                children[mount] = pid
            changes.poll(1000 * TICK)


def _is_served(mount: mount_table.MountEntry, directories: Collection[str]) -> bool:
    # Serve only root's mounts.  Otherwise a user could supply a policy that we would execute as root.
    is_writable = mount.is_scoutfs and mount.root == "/" and {"rw", "user_id=0"} <= set(mount.options.split(","))
    return is_writable and (not directories or mount.target in directories)


def _serve_mount(directory: str) -> NoReturn:
    linux.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    linux.use_one_heap()  # halves the memory of parallel recalls
    sys.setswitchinterval(0.001)  # after each of its system calls, a recall may wait this long for the GIL
    volume = _open_when_needed(directory)
    probe = TargetProbe(volume)
    meter = RecallMeter(volume)
    waiters = WaiterService(volume, meter, probe.doubt)
    releaser = QueueReleaser(volume, partial(_start_batch, volume), waiters.writers, probe.doubt)
    if volume.has_cluster_locks:
        _start(volume, _Background(volume, probe, meter, releaser).run)
    _start(volume, partial(_refresh, volume))
    _start(volume, partial(_publish, volume, waiters, probe))
    while volume.stored_policy is None:
        time.sleep(TICK)
    _start(volume, partial(probe.run, partial(_recover, volume, waiters, releaser)))
    _start(volume, partial(_publish_recalls, meter))
    for work in [releaser.keep_in_touch, releaser.run, *[waiters.recall_files] * RECALLS_MAX]:
        _start(volume, work)
    while True:
        waiters.listen()


def _open_when_needed(directory: str) -> ArchivedVolume:
    """Wait until the volume has an archive policy or a quota limit, then open it."""
    clone = linux.clone_mount(directory)
    with suppress(OSError):  # this mount point may be a read-only view, while programs write through another
        linux.make_clone_writable(clone)
    root = f"/proc/self/fd/{clone}"
    reported = ""
    while True:
        try:
            with MountedVolume(root, directory) as volume:
                if read_policy(volume, read_fsid(root)) or quotas.own_rules(volume):
                    return ArchivedVolume(root, directory)
        except (ScoutfsError, OSError) as error:
            if str(error) != reported:
                reported = str(error)
                _log.warning("%s", error)
        time.sleep(TICK)


def _recover(volume: ArchivedVolume, waiters: WaiterService, releaser: QueueReleaser) -> None:
    releaser.recover()
    volume.target.recover()
    waiters.recover()


def _refresh(volume: ArchivedVolume) -> NoReturn:
    while True:
        time.sleep(TICK)
        volume.refresh()


def _publish_recalls(meter: RecallMeter) -> NoReturn:
    while True:
        time.sleep(TICK)
        meter.publish_if_due()


def _publish(volume: ArchivedVolume, waiters: WaiterService, probe: TargetProbe) -> NoReturn:
    path = status.local_file(os.fstat(volume.fileno()).st_dev)
    while True:
        found = {"waiters": waiters.waiting(), "requests": {}, "error": probe.error}
        with suppress(ScoutfsError):  # there may be no target, and the probe reports one that cannot be opened
            found["requests"] = dict(volume.target.requests)
        with suppress(OSError):  # a full /run must not stop recalls
            if path.exists() and path.read_text() == json.dumps(found):
                os.utime(path)
            else:
                path.parent.mkdir(0o700, parents=True, exist_ok=True)
                path.with_suffix(".new").write_text(json.dumps(found))
                path.with_suffix(".new").replace(path)
        time.sleep(TICK)


class _Background:
    """Background jobs, which one host runs for the whole cluster.  Each has a thread, so none delays the others."""

    def __init__(self, volume: ArchivedVolume, probe: TargetProbe, meter: RecallMeter, releaser: QueueReleaser) -> None:
        self._volume = volume
        self._releaser = releaser
        self._probe = probe
        self._meter = meter
        self._errors: dict[str, str] = {}
        """{job name: error message} for the jobs that are currently failing."""
        self._scanner: Scanner | None = None
        self._keeper: CatalogKeeper | None = None
        self._scanned_at = 0.0
        self._cataloged_at = 0.0
        self._watches = {queue: IdleFileTracker() for queue in (WorkQueue.NEW, WorkQueue.FAILED)}
        self._lanes = SizeLanes()

    def run(self) -> NoReturn:
        """Wait for the `SERVICE` lock, then run the jobs for the life of the process."""
        volume = self._volume
        reported = ""
        while True:
            try:
                with volume.locked(SERVICE):
                    _fatally(volume.name, self._lead)
            except OSError as error:
                if str(error) != reported:
                    reported = str(error)
                    # After any other error, such as that of an unmount, another host may be running the jobs.
                    effect = status.STOPPED if error.strerror == MODULE_LEADS else "this host cannot take over the jobs"
                    _log.warning("%s: %s: %s", volume.name, effect, error.strerror or error)
            time.sleep(TICK)

    def _lead(self) -> NoReturn:
        """Start the jobs, and keep publishing a heartbeat and their errors.

        Raises ScoutfsError to end the process if another host is better placed to run them.
        """
        volume = self._volume
        heartbeat = Heartbeat(volume)
        self._releaser.is_leading = True
        _log.info("%s: this host is running the background jobs", volume.name)
        _start(volume, partial(self._repeat, "counting", self._scan, lambda: TICK, needs_archive=False))
        jobs: dict[str, tuple[Callable[[], None], Callable[[], float]]] = {
            "copying": (partial(self._copy, WorkQueue.NEW), lambda: volume.policy.copy_after / 4),
            "copying large files": (partial(self._drain, 0), lambda: TICK),
            "copying huge files": (partial(self._drain, 1), lambda: TICK),
            "releasing for users": (self._serve_requests, lambda: TICK),
            "cataloging": (self._catalog, lambda: min(volume.policy.copy_after, 60)),
            "reviewing": (self._review, lambda: min(6 * max(volume.policy.copy_after, 1), REVIEW_INTERVAL)),
            "collecting": (self._collect, lambda: REVIEW_INTERVAL),
            "measuring": (self._measure, lambda: ABORT_INTERVAL),
            "aborting uploads": (volume.abort_abandoned_uploads, lambda: ABORT_INTERVAL),
        }
        for name, (job, interval) in jobs.items():
            _start(volume, partial(self._repeat, name, job, interval))
        while True:
            errors = self._stall() | self._releaser.problems() | self._errors
            heartbeat.publish(Beat(time.time(), self._scanned_at, self._cataloged_at), errors)
            if self._probe.should_hand_over():
                raise ScoutfsError("another host can reach the target, and takes over the background jobs")
            time.sleep(TICK)

    def _stall(self) -> dict[str, str]:
        """Report an upload that is waiting out an outage, since its job fails only after minutes."""
        with suppress(ScoutfsError):  # there may be no target
            if stall := self._volume.target.stall:
                self._probe.doubt()
                return {"uploading": stall[:400]}
        return {}

    def _repeat(
        self, name: str, job: Callable[[], None], interval: Callable[[], float], *, needs_archive: bool = True
    ) -> NoReturn:
        """Run a job every `interval()` seconds, with exponential backoff after errors."""
        volume = self._volume
        pause = 0.0  # the current backoff; 0 while the job succeeds
        while needs_archive and volume.stored_policy is None:
            time.sleep(TICK)
        while True:
            begun = time.monotonic()
            setup = self._setup()
            try:
                job()
                pause = 0.0
                if self._errors.pop(name, None):
                    _log.info("%s: %s is working again", volume.name, name)
            except (ScoutfsError, OSError) as error:
                volume.refresh()  # fails after a fence
                if isinstance(error, TargetError):
                    self._probe.doubt()
                if not pause:
                    _log.error("%s: %s is failing: %s", volume.name, name, error)
                self._errors[name] = str(error)[:400]
                pause = min(2 * pause or RETRY_MIN, max(RETRY_MAX, interval()))
            ended = time.monotonic()
            time.sleep(TICK)
            while time.monotonic() < (ended + pause if pause else begun + interval()):
                if pause and self._setup() != setup:
                    break
                time.sleep(TICK)

    def _setup(self) -> object:
        """Return a value whose change makes failed jobs try again at once.

        It changes with `archive set` and `archive adopt`, and when the target comes back.
        """
        return self._volume.stored_policy, self._volume.note("head").get("volume"), self._probe.recoveries

    def _scan(self) -> None:
        self._scanner = self._scanner or Scanner(self._volume)
        self._scanner.run()
        self._scanned_at = time.time()
        quotas.prioritize(self._volume, self._volume.limits())

    def _catalog(self) -> None:
        reconcile(self._volume)
        keeper = self._keeper or CatalogKeeper(self._volume)
        self._keeper = None  # if the update fails, the keeper must not be used again
        begun = time.time()
        keeper.update()
        self._cataloged_at = begun
        self._keeper = keeper
        head = CatalogHead(**self._volume.note("head"))
        index.extend_recent(self._volume.target, head.base, head.number)
        holdings.add_catalog(self._volume)

    def _measure(self) -> None:
        if not holdings.read(self._volume).is_measured:
            holdings.measure(self._volume)

    def _copy(self, queue: WorkQueue) -> None:
        inodes = space.resting(self._volume, queue, self._watches[queue])
        self._copy_files(self._lanes.divert(inodes, self._copy_files))

    def _copy_files(self, inos: Iterable[int]) -> None:
        self._releaser.pipeline.copy(inos)

    def _drain(self, lane: int) -> None:
        for work, inos in self._lanes.take(lane):
            work(inos)

    def _serve_requests(self) -> None:
        queued = (ino for _, ino in self._volume.indexed(WorkQueue.REQUESTED))
        inodes = (file.inode for file in readable_files(self._volume, queued))
        self._release_requested(self._lanes.divert(inodes, self._release_requested))

    def _release_requested(self, inos: Iterable[int]) -> None:
        volume = self._volume
        for batch in catalog.batches(inos, FILES_MAX):
            files = filter(None, map(volume.describe, batch))
            asked = [file.inode.ino for file in files if file.inode.nlink and marks.REQUEST in file.xattrs]
            for ino, _ in copy_and_release(volume, asked):
                with suppress(ScoutfsError, OSError), open(volume.open(ino, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                    os.removexattr(file.fileno(), marks.REQUEST)

    def _review(self) -> None:
        """Retry failed files, recall pinned ones, and update files that were moved out of a pinned or skipped tree."""
        volume = self._volume
        marker = FileMarker(volume)
        for file in readable_files(volume, (ino for _, ino in volume.indexed(WorkQueue.HELD))):
            with skipping_damage(volume, file.inode.ino):
                marker.mark(file)
                if file.inode.offline_blocks and marker.rule(file) == marks.PIN:  # as after a restore
                    list(recall.recall_all(volume, [file.inode.ino], self._meter.count))
        self._copy(WorkQueue.FAILED)

    def _collect(self) -> None:
        volume = self._volume
        note = volume.note("collect")
        now = volume.clock.now()
        if not note or not volume.note("head").get("volume"):
            volume.set_note("collect", time=now)
            return
        collector.update_round_ages(volume)
        # A copy that a round has thawed must be read before it is cold again.
        interval = DAY if note.get("error") or note.get("is_in_doubt") else round_interval(volume.policy)
        if has_waited(note["time"], now, interval) and not (volume.is_paused or volume.is_leaving):
            collected = collector.collect(volume, is_scheduled=True)
            _log.info("%s: %s", volume.name, collector.summary(collected))
            for problem in collected.problems:
                _log.error("%s: %s", volume.name, problem)


def _start(volume: ArchivedVolume, work: Callable[[], object]) -> None:
    threading.Thread(target=_fatally, args=(volume.name, work), daemon=True).start()


def _start_batch(volume: ArchivedVolume, work: Callable[[], None]) -> None:
    """Run a function that should return, in a thread.  If it raises, exit the process."""

    def run() -> None:
        with _exiting_on_error(volume.name):
            work()

    threading.Thread(target=run, daemon=True).start()


def _fatally(name: str, work: Callable[[], object]) -> NoReturn:
    """Run a function that should never return.  If it returns or raises, exit the process."""
    with _exiting_on_error(name):
        work()
    os._exit(1)


@contextmanager
def _exiting_on_error(name: str) -> Iterator[None]:
    is_done = False
    try:
        yield
        is_done = True
    except (ScoutfsError, OSError) as error:
        _log.warning("%s: restarting: %s", name, str(error).removeprefix(f"{name}: "))
    except Exception:
        _log.exception("%s: internal error", name)
        raise
    finally:
        if not is_done:
            os._exit(1)
