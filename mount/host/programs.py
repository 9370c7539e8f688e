"""Small helper programs that make blocking calls for the mount process, without holding its devices or locks."""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from functools import partial
from types import ModuleType
from typing import Any

from scoutfs.host.workers import start_job

_children: set[int] = set()
"""PIDs of the helper programs that have not been reaped yet."""


def spawn(module: ModuleType, *descriptors: int) -> int:
    """Run a module as a program, passing `descriptors` as its descriptors 0, 1 and 3.  Return its PID.

    Raises OSError.
    """
    files: list[Any] = [(os.POSIX_SPAWN_DUP2, fd, number) for fd, number in zip(descriptors, (0, 1, 3))]
    files.append((os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0))
    command = [sys.executable, "-I", "-S", str(module.__file__)]
    # A separate process group shields it from terminal signals.  (Some Python builds lack the `setsid` argument.)
    pid = os.posix_spawn(sys.executable, command, os.environ, file_actions=files, setpgroup=0)
    _children.add(pid)
    return pid


def reap(pid: int) -> bool:
    """Reap a helper program and return True if it has exited.  Return False if it is still running."""
    with suppress(ChildProcessError):
        if not os.waitpid(pid, os.WNOHANG)[0]:
            return False
    _children.discard(pid)
    return True


def end_all() -> None:
    """Kill all helper programs after the event loop has ended.

    They are reaped in background threads, because a user can delay their exit.
    """
    while _children:
        pid = _children.pop()
        if not reap(pid):
            os.kill(pid, signal.SIGKILL)
            start_job(partial(os.waitpid, pid, 0), lambda outcome: None)
