"""Scheduling state of the threads that call the mount: evidence of steps in the kernel that send no request."""

from __future__ import annotations

import os

import trio

POLL_INTERVAL = 0.002
"""Seconds between two looks at a runnable thread."""


def is_asleep(pid: int) -> bool:
    """Return True if the thread `pid` is blocked or has ended; False if it is runnable, or in another pid namespace."""
    return pid > 0 and os.path.exists("/proc/self") and _user_ticks(pid) is None


async def wait_for_progress(pid: int) -> None:
    """Wait until the thread `pid` has blocked, or has run outside the kernel.  Does not wait if it cannot be seen."""
    ticks = _user_ticks(pid)
    while ticks is not None and _user_ticks(pid) == ticks:
        await trio.sleep(POLL_INTERVAL)


def _user_ticks(pid: int) -> int | None:
    """Return the clock ticks that a runnable thread has spent in user mode; None for any other (proc_pid_stat(5))."""
    try:
        with open(f"/proc/{pid}/task/{pid}/stat", "rb") as stat:
            fields = stat.read().rpartition(b")")[2].split()
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return None
    return int(fields[11]) if fields[:1] == [b"R"] else None
