"""Running blocking functions in worker threads.

A task has two options, which differ on cancellation: `run_in_thread` waits for the function to finish, whereas
`offload` abandons it.  Both are built on `start_in_thread` and `start_job`, which also serve callers that cannot await.
We do not use `trio.to_thread`, because it fails if the host cannot start a thread.

While no new threads can be started, jobs run on reserved threads.  A single reserve could deadlock the node: a CREATE
holds its directory's lock and waits for a commit; notifications for that directory block on the lock and occupy every
thread; and the commit never leaves the queue.  Each `Tier` therefore has its own reserve (kernel-caches §7).
"""

import contextlib
import enum
import errno
import logging
import signal
import threading
import time
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from functools import partial
from queue import SimpleQueue
from typing import Any, ClassVar

import outcome
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host import linux
from scoutfs.host.threads import NoThread, start_thread
from scoutfs.log import Log

IDLE_TIMEOUT = 10.0
"""Seconds after which an idle thread exits, unless it belongs to the reserve."""
RETRY_PAUSE = 0.1
"""Interval in seconds between attempts to start threads for queued jobs."""
LOG_INTERVAL = 60.0
"""Minimum interval in seconds between warnings that threads cannot be started."""
THREADS_MAX = 40
"""Maximum number of concurrent `offload` calls of the same function."""

_Deliver = Callable[[Any], object]
_Job = tuple[Callable[[], object], _Deliver]

_limiters = trio.lowlevel.RunVar[defaultdict[str, trio.CapacityLimiter]]("limiters")
"""The default limiters for `offload` in the current event loop, by function name."""
_thread = threading.local()
"""State of a worker: `is_isolated`, and for a `start_in_thread` function the trio `token` and the `cancelled` list."""


class Tier(enum.Enum):
    """A class of jobs with its own reserve of threads.  A job may block on the jobs of earlier tiers."""

    STORAGE = enum.auto()
    """Jobs that never block on the node itself, such as commits and device I/O."""
    INVALIDATION = enum.auto()
    """Page cache invalidations.  They block on pending requests, and the release of a cluster lock waits for them."""
    REQUEST = enum.auto()
    """Steps of a request that can block on other requests, such as a read of /proc during a page fault."""
    BACKGROUND = enum.auto()
    """Jobs that can block on any request, and that neither requests nor cluster locks depend on."""
    REQUEST_CALL = enum.auto()
    """Like REQUEST, for system calls on the node's own mount.  The limits of an `IsolatedPool` apply."""
    BACKGROUND_CALL = enum.auto()
    """Like BACKGROUND, for system calls on the node's own mount.  The limits of an `IsolatedPool` apply."""


async def run_in_thread[Result](function: Callable[..., Result], *arguments: Any) -> Result:
    """Run a blocking function in a thread and return its result, waiting for it even if the caller is cancelled.

    The job is started before any other task runs.  The function may poll `is_cancelled` and give up by raising
    ScoutfsError with EINTR; the caller then sees Cancelled.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    cancelled: list[object] = []

    def abort(raise_cancel: object) -> trio.lowlevel.Abort:
        cancelled.append(raise_cancel)
        return trio.lowlevel.Abort.FAILED

    ended = partial(trio.lowlevel.reschedule, trio.lowlevel.current_task())
    start_in_thread(partial(function, *arguments), ended, cancelled)
    try:
        return await trio.lowlevel.wait_task_rescheduled(abort)
    except ScoutfsError as error:
        if error.errno == errno.EINTR:
            await trio.lowlevel.checkpoint_if_cancelled()
        raise


async def offload[Result](
    function: Callable[..., Result],
    *arguments: Any,
    limiter: trio.CapacityLimiter | None = None,
    tier: Tier = Tier.STORAGE,
) -> Result:
    """Run a blocking function in a thread, and return its result.  If the caller is cancelled, the function continues.

    limiter: limits concurrent calls; a token is held until the function returns.  By default each function has its own
        limiter, so that hung calls cannot hold up others, such as the reads that renew a lease.
    tier: must be given for a function that can block on a FUSE request of this node
    """
    limiter = _limiter_of(function) if limiter is None else limiter
    task = trio.lowlevel.current_task()
    borrower = object()
    cancelled: list[object] = []

    def abort(raise_cancel: object) -> trio.lowlevel.Abort:
        cancelled.append(raise_cancel)
        return trio.lowlevel.Abort.SUCCEEDED

    def ended(result: Any) -> None:
        limiter.release_on_behalf_of(borrower)
        if not cancelled:
            trio.lowlevel.reschedule(task, result)

    await limiter.acquire_on_behalf_of(borrower)
    start_in_thread(partial(function, *arguments), ended, cancelled, tier)
    return await trio.lowlevel.wait_task_rescheduled(abort)


def start_in_thread(
    function: Callable[[], object], ended: _Deliver, cancelled: list[object], tier: Tier = Tier.STORAGE
) -> None:
    """Start a blocking function in a thread, and later call `ended` with its outcome in the event loop.

    cancelled: a list to which the caller appends anything to make `is_cancelled` return True in the thread
    """
    token = trio.lowlevel.current_trio_token()

    def deliver(result: Any) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            token.run_sync_soon(ended, result)

    def run() -> object:
        _thread.token = token
        _thread.cancelled = cancelled
        try:
            return function()
        finally:
            _thread.cancelled = ()

    start_job(run, deliver, tier)


def start_job(function: Callable[[], object], deliver: _Deliver, tier: Tier = Tier.STORAGE) -> None:
    """Start a blocking function in a thread, and call `deliver` with its outcome in that same thread."""
    pool = WorkerPool.installed.get(tier)
    if pool is None:
        trio.lowlevel.start_thread_soon(function, deliver)
    else:
        pool.start(function, deliver)


def reserve_threads(reserves: Mapping[Tier, int], log: Log, isolated: Collection[Tier] = ()) -> None:
    """Start a pool for each tier with the given number of reserved threads.  All later jobs run in these pools.

    Raises NoThread.  A forked child must call this again, because it does not inherit the threads.

    isolated: tiers that get an `IsolatedPool`
    """
    WorkerPool.installed = {
        tier: (IsolatedPool if tier in isolated else WorkerPool)(count, log) for tier, count in reserves.items()
    }


def is_cancelled() -> bool:
    """Return True if this is a worker thread and the task that started its job has been cancelled."""
    return bool(getattr(_thread, "cancelled", ()))


def event_loop() -> trio.lowlevel.TrioToken:
    """Return the trio token for use with `trio.from_thread`.  Valid only in a `start_in_thread` function."""
    return _thread.token


class WorkerPool:
    """A thread pool that grows on demand, with a permanent reserve of threads and a job queue.  Thread-safe.

    While no new threads can be started, the reserve works through the queue.  Every reserved thread could end up
    blocked on a job that is still queued, so one extra thread does nothing but keep trying to start more.

    reserve: number of permanent threads, which are started immediately; raises NoThread if that fails
    """

    installed: ClassVar[Mapping[Tier, WorkerPool]] = {}
    """The pools of this process, by tier.  A tier without a pool uses trio's threads."""
    _is_isolated = False

    def __init__(self, reserve: int, log: Log) -> None:
        self._log = log
        self._logged_at = float("-inf")
        self._lock = threading.Lock()
        self._jobs: deque[_Job] = deque()
        self._idle: list[threading.Lock] = []
        """A held lock per idle thread; releasing it wakes the thread.  Used as a stack, to keep CPU caches warm."""
        self._lacks_threads = threading.Event()
        """Set while it is left to `_retry` to start threads, as after a failure to start one."""
        for _ in range(reserve):
            start_thread(lambda: self._work(-1))
        start_thread(self._retry)

    def start(self, function: Callable[[], object], deliver: _Deliver) -> None:
        """Run `function` in a thread, and pass its outcome to `deliver` there.  Never blocks on other jobs."""
        with self._lock:
            self._jobs.append((function, deliver))
            if self._idle:
                self._idle.pop().release()
                return
        self._grow()

    def _grow(self) -> None:
        # A thread shares the descriptor table of the thread that starts it.  That of `_retry` is always the right one.
        has_other_table = self._is_isolated or getattr(_thread, "is_isolated", False)
        if not self._lacks_threads.is_set() and (has_other_table or not self._add_thread()):
            self._lacks_threads.set()

    def _add_thread(self) -> bool:
        try:
            start_thread(lambda: self._work(IDLE_TIMEOUT))
        except NoThread as error:
            if time.monotonic() >= self._logged_at + LOG_INTERVAL:
                self._logged_at = time.monotonic()
                self._log(logging.WARNING, f"{error}; requests may be slower in the meantime")
            return False
        return True

    def _retry(self) -> None:
        while self._lacks_threads.wait():
            # Clear the flag before counting the jobs.  Otherwise `start` could queue a job after the count, still see
            # the flag set, and leave that job without a thread.
            self._lacks_threads.clear()
            if not all(self._add_thread() for _ in range(len(self._jobs))):
                self._lacks_threads.set()
                time.sleep(RETRY_PAUSE)

    def _work(self, timeout: float) -> None:
        """Run jobs until the thread has been idle for `timeout` seconds, or forever if `timeout` is -1."""
        _thread.is_isolated = self._is_isolated
        wake = threading.Lock()
        wake.acquire()
        job = self._next(wake)
        while True:
            if job is not None:
                job = self._run(job, wake)
                continue
            if not wake.acquire(timeout=timeout):
                with self._lock:
                    if wake in self._idle:
                        self._idle.remove(wake)
                        return
                # `start` woke this thread just as it timed out.  Consume that wakeup, and look for the job.
                wake.acquire()
            job = self._next(wake)

    def _run(self, job: _Job, wake: threading.Lock) -> _Job | None:
        """Run a job and deliver its outcome.  Return the next job, or None if the thread is now idle."""
        function, deliver = job
        result = outcome.capture(function)
        # Become available before delivering, so that a caller who submits jobs one after another reuses this thread.
        following = self._next(wake)
        try:
            deliver(result)
        except Exception:  # noqa: BLE001 - the thread must survive to run other jobs
            traceback.print_exc()
        # The traceback of an error leads back to this frame.  That cycle would keep the job's buffers in memory.
        del result
        return following

    def _next(self, wake: threading.Lock) -> _Job | None:
        """Dequeue the oldest job.  If there is none, register the thread as idle and return None."""
        with self._lock:
            if self._jobs:
                return self._jobs.popleft()
            self._idle.append(wake)
            return None


class IsolatedPool(WorkerPool):
    """A pool whose threads share a descriptor table of their own, which starts out empty.

    A thread that waits for a reply from its own node ignores SIGKILL.  If it shared the FUSE descriptor, it would keep
    the connection open, and wait forever.  Without that descriptor, the exit of the other threads ends its wait.

    Jobs can use only descriptors that jobs of this pool have opened, so they must not wake the event loop.  Their
    outcomes are delivered by a thread outside the pool.
    """

    _is_isolated = True

    def __init__(self, reserve: int, log: Log) -> None:
        self._outgoing: SimpleQueue[Callable[[], object]] = SimpleQueue()
        start_thread(self._relay)

        def start_threads() -> None:
            # Python's signal handler writes to a descriptor of the event loop.
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            with contextlib.suppress(PermissionError):  # a seccomp filter; the guardian is then the only remedy
                linux.unshare_descriptors()
            WorkerPool.__init__(self, reserve, self._relayed(log))

        started: list[outcome.Outcome[None]] = []
        start_thread(lambda: started.append(outcome.capture(start_threads))).join()
        started[0].unwrap()

    def start(self, function: Callable[[], object], deliver: _Deliver) -> None:
        super().start(function, self._relayed(deliver))

    def _relayed(self, function: Callable[..., object]) -> Callable[..., None]:
        return lambda *arguments: self._outgoing.put(partial(function, *arguments))

    def _relay(self) -> None:
        while True:
            self._outgoing.get()()


def _limiter_of(function: Callable[..., object]) -> trio.CapacityLimiter:
    while isinstance(function, partial):
        function = function.func
    try:
        limiters = _limiters.get()
    except LookupError:
        limiters = defaultdict(partial(trio.CapacityLimiter, THREADS_MAX))
        _limiters.set(limiters)
    return limiters[getattr(function, "__qualname__", type(function).__qualname__)]
