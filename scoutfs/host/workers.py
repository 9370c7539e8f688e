"""Blocking functions in worker threads.

A task has two ways to run one, which differ in what a cancellation does: `run_in_thread` waits for the end of the
function, `offload` leaves it behind.  Both are built on `start_in_thread` and `start_job`, which also serve callers
that cannot await.  `trio.to_thread` is not used: it fails if the host refuses a thread.

While the host refuses threads, jobs run on a reserve.  With a single reserve the node could deadlock: a CREATE holds
its directory and waits for a commit, notifications for that directory block on it and take every thread, and the commit
stays in the queue.  So each `Tier` has a reserve of its own (spec 05 §10.7).
"""

from __future__ import annotations

import contextlib
import enum
import errno
import logging
import threading
import time
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, ClassVar, TypeVar

import outcome
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.threads import NoThread, start_thread
from scoutfs.log import Log

IDLE_TIMEOUT = 10.0
"""Seconds after which an idle thread ends, unless it belongs to the reserve."""
RETRY_PAUSE = 0.1
"""Seconds between attempts to start a thread for jobs that wait."""
LOG_INTERVAL = 60.0
"""Minimum seconds between two warnings."""
THREADS_MAX = 40
"""Maximum number of threads in which `offload` runs one function."""

_Deliver = Callable[[Any], object]
_Job = tuple[Callable[[], object], _Deliver]
_Result = TypeVar("_Result")

_limiters = trio.lowlevel.RunVar[defaultdict[str, trio.CapacityLimiter]]("limiters")
"""Limiters of `offload` in an event loop, by the name of the function."""
_thread = threading.local()
"""State of a thread during a function of `start_in_thread`: `token` and `cancelled`."""


class Tier(enum.Enum):
    """Class of jobs that share a reserve of threads.  Jobs can block on those of the tiers before their own."""

    STORAGE = enum.auto()
    """Jobs that never block on the node itself, such as commits and device I/O."""
    INVALIDATION = enum.auto()
    """Invalidations of pages.  They block on pending requests, and the release of a cluster lock waits for them."""
    REQUEST = enum.auto()
    """Steps of a request that can block on other requests, such as a read of /proc during a page fault."""
    BACKGROUND = enum.auto()
    """Jobs that can block on any request, and that neither requests nor cluster locks depend on."""


async def run_in_thread(function: Callable[..., _Result], *arguments: Any) -> _Result:
    """Run a blocking function in a thread, to its end even if the caller is cancelled; return its result.

    The thread starts before any other task runs.  The function may give up with EINTR if `is_cancelled`; the caller
    then gets Cancelled.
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


async def offload(
    function: Callable[..., _Result],
    *arguments: Any,
    limiter: trio.CapacityLimiter | None = None,
    tier: Tier = Tier.STORAGE,
) -> _Result:
    """Run a blocking function in a thread, and return its result.  If the caller is cancelled, the function continues.

    limiter: has a token taken until the function ends.  By default each function has its own: calls that hang must not
        hold up others, such as the reads that renew a lease.
    tier: must be given for a function that can block on a FUSE request of this node
    """
    limiter = _limiter_of(function) if limiter is None else limiter
    task, borrower = trio.lowlevel.current_task(), object()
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
    """Start a blocking function in a thread; `ended` gets its outcome in the event loop.

    cancelled: the function `is_cancelled` once this is not empty
    """
    token = trio.lowlevel.current_trio_token()

    def deliver(result: Any) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            token.run_sync_soon(ended, result)

    def run() -> object:
        _thread.token, _thread.cancelled = token, cancelled
        try:
            return function()
        finally:
            _thread.cancelled = ()

    start_job(run, deliver, tier)


def start_job(function: Callable[[], object], deliver: _Deliver, tier: Tier = Tier.STORAGE) -> None:
    """Start a blocking function in a thread; `deliver` gets its outcome in that thread."""
    pool = WorkerPool.installed.get(tier)
    (trio.lowlevel.start_thread_soon if pool is None else pool.start)(function, deliver)


def reserve_threads(reserves: Mapping[Tier, int], log: Log) -> None:
    """Start a pool with the given number of threads for each tier, to run the jobs of this process from now on.

    Raises NoThread.  A forked child needs pools of its own.
    """
    WorkerPool.installed = {tier: WorkerPool(count, log) for tier, count in reserves.items()}


def is_cancelled() -> bool:
    """Return True in a worker thread if the task that has started it is cancelled."""
    return bool(getattr(_thread, "cancelled", ()))


def event_loop() -> trio.lowlevel.TrioToken:
    """Return the token for `trio.from_thread` in a thread of `start_in_thread`."""
    return _thread.token


class WorkerPool:
    """Pool with a reserve of threads that never end, and a queue for jobs that find no thread.  Thread-safe.

    The reserve does the jobs in turn while the host refuses new threads.  All of it may block on jobs that depend on
    queued ones.  So one more thread does nothing but try to start others.

    reserve: number of threads that are started now; raises NoThread
    """

    installed: ClassVar[Mapping[Tier, WorkerPool]] = {}
    """Pools of this process.  A tier without one uses the threads of trio."""

    def __init__(self, reserve: int, log: Log) -> None:
        self._log = log
        self._logged_at = float("-inf")
        self._lock = threading.Lock()
        self._jobs: deque[_Job] = deque()
        self._idle: list[threading.Lock] = []
        """A held lock for each idle thread, which waits for its release; the last one has the warmest caches."""
        self._refused = threading.Event()
        for _ in range(reserve):
            start_thread(lambda: self._work(-1))
        start_thread(self._retry)

    def start(self, function: Callable[[], object], deliver: _Deliver) -> None:
        """Call `deliver` in a thread with the outcome of `function`; never blocks on other jobs."""
        with self._lock:
            self._jobs.append((function, deliver))
            if self._idle:
                self._idle.pop().release()
                return
        if not self._refused.is_set() and not self._add_thread():
            self._refused.set()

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
        while self._refused.wait():
            time.sleep(RETRY_PAUSE)
            # cleared first: a job that is queued after the count starts its own thread
            self._refused.clear()
            if not all(self._add_thread() for _ in range(len(self._jobs))):
                self._refused.set()

    def _work(self, timeout: float) -> None:
        """Do jobs; return after `timeout` idle seconds, never for -1."""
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
                wake.acquire()
            job = self._next(wake)

    def _run(self, job: _Job, wake: threading.Lock) -> _Job | None:
        """Do a job, and return the result of `_next`."""
        function, deliver = job
        result = outcome.capture(function)
        # before the delivery, so that a caller with one job after the other needs one thread
        following = self._next(wake)
        try:
            deliver(result)
        except Exception:  # noqa: BLE001 - the thread has to stay for other jobs
            traceback.print_exc()
        return following

    def _next(self, wake: threading.Lock) -> _Job | None:
        """Return the oldest job; without one, register the thread as idle."""
        with self._lock:
            if self._jobs:
                return self._jobs.popleft()
            self._idle.append(wake)
            return None


def _limiter_of(function: Callable[..., object]) -> trio.CapacityLimiter:
    while isinstance(function, partial):
        function = function.func
    try:
        limiters = _limiters.get()
    except LookupError:
        _limiters.set(limiters := defaultdict(partial(trio.CapacityLimiter, THREADS_MAX)))
    return limiters[getattr(function, "__qualname__", type(function).__qualname__)]
