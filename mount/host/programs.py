"""Small helper programs that make blocking calls for the mount process, without holding its devices or locks."""

import os
import sys
from contextlib import suppress
from types import ModuleType
from typing import Any


def spawn(module: ModuleType, *descriptors: int) -> int:
    """Run a module as a program, passing `descriptors` as its descriptors 0, 1 and 3.  Return its PID.

    Raises OSError.
    """
    files: list[Any] = [(os.POSIX_SPAWN_DUP2, fd, number) for fd, number in zip(descriptors, (0, 1, 3))]
    files.append((os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0))
    command = [sys.executable, "-I", "-S", str(module.__file__)]
    # A separate process group shields it from terminal signals.  (Some Python builds lack the `setsid` argument.)
    return os.posix_spawn(sys.executable, command, os.environ, file_actions=files, setpgroup=0)


def reap(pid: int) -> bool:
    """Reap a helper program and return True if it has exited.  Return False if it is still running."""
    with suppress(ChildProcessError):
        if not os.waitpid(pid, os.WNOHANG)[0]:
            return False
    return True
