"""Scheduling state of threads: evidence of steps in the kernel that send no request.

/proc/PID/stat must not be read: it waits for an execve(2), which may wait for the mount to close a file.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

import trio

from scoutfs.host.workers import start_job

_PATIENCE = 0.01, 0.02, 0.05, 0.2, 1.0
"""Seconds for each attempt to read the status of a thread."""
_RUN, _RETURN = 0.001, 0.02
"""Seconds on a processor in which a thread has certainly left a short section of the kernel, and its system call."""
_UNSEEN = 0.25
"""Seconds after which a thread counts as returned that is blocked on something else, or in another pid namespace."""


def read_status(tid: int) -> bytes:
    """Return /proc/TID/status; empty if the thread has ended or is hidden.

    A reader holds a reference to the thread's address space.  If the thread exits meanwhile, the reader tears that
    down, and waits until a mount has written its mapped pages.  So a worker reads, and if it stalls, another one does.
    """
    results = SimpleQueue[Any]()
    for seconds in _PATIENCE:
        start_job(partial(_read, tid, "status"), results.put)
        with suppress(Empty):
            return results.get(timeout=seconds).unwrap()
    return _read(tid, "status")  # the host refuses threads


def is_blocked(tid: int) -> bool:
    """Return True if a thread sleeps uninterruptibly, as on the lock of a page."""
    return _state(tid) == b"D"


class ThreadProgress:
    """Progress of the thread `tid` from now on; 0 is a thread in another pid namespace."""

    def __init__(self, tid: int) -> None:
        self.tid, self._begun = tid, trio.current_time()
        self._run_time: float | None = None

    def has_run(self) -> bool:
        """Return True if it has blocked or has run, or cannot be seen."""
        return _state(self.tid) != b"R" or self._seconds_run() >= _RUN

    def has_returned(self, may_be_blocked: bool) -> bool:
        """Return True if it has left the system call whose last request was answered.

        may_be_blocked: a request keeps pages locked that this call may need
        """
        state = _state(self.tid) if self.tid else b"D"
        if state == b"D":
            return not may_be_blocked and trio.current_time() - self._begun >= _UNSEEN
        return state != b"R" or self._seconds_run() >= _RETURN

    def _seconds_run(self) -> float:
        fields = _read(self.tid, "schedstat").split()
        # without these statistics, the time that has passed
        now = int(fields[0]) / 1e9 if fields else trio.current_time()
        if self._run_time is None:
            self._run_time = now
        return now - self._run_time


def _state(tid: int) -> bytes:
    return read_status(tid).partition(b"\nState:\t")[2][:1]


def _read(tid: int, name: str) -> bytes:
    try:
        with open(f"/proc/{tid}/task/{tid}/{name}", "rb", buffering=0) as file:
            return file.read() or b""
    except OSError:
        return b""
