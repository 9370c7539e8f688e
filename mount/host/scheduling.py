"""Scheduling state of the threads that call the mount: evidence of steps in the kernel that send no request."""

from __future__ import annotations

import os
from collections.abc import Iterable

import trio

POLL_INTERVAL = 0.002
"""Seconds between two looks at a runnable thread."""


def is_asleep(pid: int) -> bool:
    """Return True if the thread `pid` is blocked or has ended; False if it is runnable, or in another pid namespace."""
    return pid > 0 and os.path.exists("/proc/self") and _ticks(pid) is None


def is_blocked(pid: int) -> bool:
    """Return True if the thread `pid` sleeps uninterruptibly, as on the lock of a page."""
    return _status(pid)[:1] == [b"D"]


async def wait_for_progress(pids: Iterable[int]) -> None:
    """Wait until each thread has blocked, has left the kernel, or has run in it for a whole clock tick.

    Does not wait for a thread that cannot be seen.
    """
    runnable = {pid: ticks for pid in pids if (ticks := _ticks(pid))}
    while runnable:
        await trio.sleep(POLL_INTERVAL)
        runnable = {
            pid: (user, kernel)
            for pid, (user, kernel) in runnable.items()
            if (now := _ticks(pid)) and now[0] == user and now[1] < kernel + 2
        }


def _ticks(pid: int) -> tuple[int, int] | None:
    """Return the ticks of a runnable thread in user and in kernel mode; None for any other."""
    fields = _status(pid)
    return (int(fields[11]), int(fields[12])) if fields[:1] == [b"R"] else None


def _status(pid: int) -> list[bytes]:
    """Return the fields of proc_pid_stat(5) from the state on; none for a thread that cannot be seen."""
    try:
        with open(f"/proc/{pid}/task/{pid}/stat", "rb") as stat:
            return stat.read().rpartition(b")")[2].split()
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return []
