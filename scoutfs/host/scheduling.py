"""The scheduler state of other threads, used to infer their progress through kernel code that sends no FUSE request.

Never read /proc/PID/stat here.  That read waits for an execve(2), which may itself be waiting for us to close a file.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

import trio

from scoutfs.host.workers import start_job

_PATIENCE = 0.01, 0.02, 0.05, 0.2, 1.0
"""Timeout in seconds for each successive attempt to read a thread's status."""
_RUN = 0.001
"""CPU time in seconds after which a thread has certainly left a short section of kernel code."""
_RETURN = 0.02
"""CPU time in seconds after which a thread has certainly returned from its system call."""
_UNSEEN = 0.25
"""Seconds after which a thread is assumed to have returned from its system call.

This applies if the thread is blocked on something else, or is hidden in another pid namespace.
"""


def read_status(tid: int) -> bytes:
    """Return the contents of /proc/TID/status; empty if the thread has exited or is hidden.

    Reading the file takes a reference to the thread's address space.  If the thread exits meanwhile, the reader has to
    tear that address space down, and so waits for the node to write back its mapped pages.  The read therefore runs in
    a worker thread, and is repeated in another one if it stalls.
    """
    results = SimpleQueue[Any]()
    for seconds in _PATIENCE:
        start_job(partial(_read, tid, "status"), results.put)
        with suppress(Empty):
            return results.get(timeout=seconds).unwrap()
    return _read(tid, "status")  # No worker responded, presumably because the host is out of threads.


def is_blocked(tid: int) -> bool:
    """Return True if a thread is in uninterruptible sleep, for example waiting for a page lock."""
    return _state(tid) == b"D"


class ThreadProgress:
    """A monitor for the progress of thread `tid`, measured from the time the monitor is created.

    A `tid` of 0 stands for a thread in another pid namespace.
    """

    def __init__(self, tid: int) -> None:
        self.tid = tid
        self._begun = trio.current_time()
        self._run_time: float | None = None  # the thread's CPU time when it was first sampled

    def has_run(self) -> bool:
        """Return True if the thread has had a chance to run: it is asleep, has used some CPU time, or is invisible."""
        return _state(self.tid) != b"R" or self._seconds_run() >= _RUN

    def has_returned(self, may_be_blocked: bool) -> bool:
        """Return True if the thread seems to have returned from the system call whose last request we answered.

        may_be_blocked: True if another request is keeping pages locked that the system call may need
        """
        state = _state(self.tid) if self.tid else b"D"
        if state == b"D":
            return not may_be_blocked and trio.current_time() - self._begun >= _UNSEEN
        return state != b"R" or self._seconds_run() >= _RETURN

    def _seconds_run(self) -> float:
        fields = _read(self.tid, "schedstat").split()
        # Fall back to elapsed time if the scheduler statistics are unavailable.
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
