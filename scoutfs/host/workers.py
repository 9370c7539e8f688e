"""Worker threads for trio whose jobs wait if no thread can be started (docs/decisions/shortages.md).

trio's own pool ends all idle threads, and raises RuntimeError in the task whose job finds none.
"""

from __future__ import annotations

import logging
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from typing import Any

import outcome
from trio._core import _thread_cache

from scoutfs.host.threads import NoThread, start_thread
from scoutfs.log import Log

IDLE_TIMEOUT = 10.0
"""Seconds after which an idle thread ends, unless it belongs to the reserve."""
RETRY_PAUSE = 0.1
"""Seconds between attempts to start a thread for jobs that wait."""
LOG_INTERVAL = 60.0
"""Minimum seconds between two warnings."""

_Deliver = Callable[[Any], object]
_Job = tuple[Callable[[], object], _Deliver]


class WorkerPool(_thread_cache.ThreadCache):
    """Pool with a reserve of threads that never end, and a queue for jobs that find no thread.  Thread-safe.

    The reserve does the jobs in turn while the host refuses new threads.  All of it may block on jobs that depend on
    queued ones.  So one more thread does nothing but try to start others.

    reserve: number of threads that are started now; raises NoThread.  The process must not fork afterwards.
    """

    def __init__(self, reserve: int, log: Log) -> None:
        super().__init__()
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

    def install(self) -> None:
        """Run all jobs of `trio.to_thread` and `trio.lowlevel.start_thread_soon` of this process from now on."""
        _thread_cache.THREAD_CACHE = self

    def start_thread_soon(self, fn: Callable[[], object], deliver: _Deliver, name: str | None = None) -> None:
        """Call `deliver` in a thread with the outcome of `fn`; never blocks on other jobs."""
        with self._lock:
            self._jobs.append((fn, deliver))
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
                self._log(logging.WARNING, f"{error}; requests may be slower meanwhile")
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
