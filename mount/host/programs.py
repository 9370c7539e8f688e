"""Start of the small programs that block in place of the mount, and hold neither its devices nor its locks."""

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
"""Programs that have not been reaped."""


def spawn(module: ModuleType, *descriptors: int) -> int:
    """Run a module with descriptors as its 0, 1 and 3; return the PID.  Raises OSError."""
    files: list[Any] = [(os.POSIX_SPAWN_DUP2, fd, number) for fd, number in zip(descriptors, (0, 1, 3))]
    files.append((os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0))
    command = [sys.executable, "-I", "-S", str(module.__file__)]
    # its own process group keeps signals of a terminal away; some builds of Python lack `setsid` here
    _children.add(pid := os.posix_spawn(sys.executable, command, os.environ, file_actions=files, setpgroup=0))
    return pid


def reap(pid: int) -> bool:
    """Reap a program if it has ended; return False if it still runs."""
    with suppress(ChildProcessError):
        if not os.waitpid(pid, os.WNOHANG)[0]:
            return False
    _children.discard(pid)
    return True


def end_all() -> None:
    """Kill the programs of an event loop that has ended.  Threads reap them, because a user can delay their end."""
    while _children:
        if not reap(pid := _children.pop()):
            os.kill(pid, signal.SIGKILL)
            start_job(partial(os.waitpid, pid, 0), lambda outcome: None)
