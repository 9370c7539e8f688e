"""The scheduler state of a thread, in this process or another.

Never read /proc/PID/stat here.  That read waits for an execve(2), which may itself be waiting for us to close a file.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

import trio

from scoutfs.host.workers import Tier, offload, start_job

_BLOCKED_POLL = 0.001
_PATIENCE = 0.01, 0.02, 0.05, 0.2, 1.0
"""Timeout in seconds for each successive attempt to read a thread's status."""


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
    return read_state(tid) == b"D"


def is_blocked_in_lookup(tid: int) -> bool:
    """Return True if /proc shows that a thread is waiting for the inode lock of a directory to look a name up.

    The name of the kernel function depends on what the compiler has inlined.
    """
    return _read(tid, "wchan").startswith((b"lookup_slow", b"walk_component", b"path_lookupat", b"rwsem_down_read"))


def read_state(tid: int) -> bytes:
    """Return the letter for a thread's state, such as R or D; empty if the thread has exited or is hidden."""
    return read_status(tid).partition(b"\nState:\t")[2][:1]


def read_cpu_time(tid: int) -> float | None:
    """Return the seconds for which a thread has run, or None if its scheduler statistics are unavailable."""
    fields = _read(tid, "schedstat").split()
    return int(fields[0]) / 1e9 if fields else None


def processor_time(pid: int) -> float:
    """Return the seconds for which all threads of a process have run, or 0 if it has exited."""
    try:
        return time.clock_gettime(~pid << 3 | 2)  # the result of clock_getcpuclockid(3), which Python lacks
    except OSError:
        return 0.0


def _read(tid: int, name: str) -> bytes:
    try:
        with open(f"/proc/{tid}/task/{tid}/{name}", "rb", buffering=0) as file:
            return file.read() or b""
    except OSError:
        return b""


async def offload_watched[Result](
    function: Callable[[int], Result],
    blocked: Callable[[], None],
    limiter: trio.CapacityLimiter,
    tier: Tier = Tier.REQUEST,
) -> Result:
    """Run `function` in a thread, passing it the thread's ID.  Call `blocked` once if that thread blocks."""
    thread = 0

    def run() -> Result:
        nonlocal thread
        thread = threading.get_native_id()
        return function(thread)

    async def watch() -> None:
        await trio.sleep(_BLOCKED_POLL)
        while not is_blocked(thread):
            await trio.sleep(_BLOCKED_POLL)
        blocked()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        result = await offload(run, limiter=limiter, tier=tier)
        nursery.cancel_scope.cancel()
    return result
