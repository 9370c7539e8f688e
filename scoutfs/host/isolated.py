"""Blocking functions in child processes, with a deadline.

A read of a dead device, or of a mount whose process is stopped, may block where no signal reaches.  A process with a
thread in such a read cannot end, and its shell hangs.  A child that hangs is left behind instead.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pickle
import select
import signal
import threading
import time
from collections.abc import Callable
from typing import Any, Generic, NoReturn, TypeVar

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError

_Result = TypeVar("_Result")

_PIPE_READ = 1 << 16


class NoAnswer(ScoutfsError):
    """Raised if a function does not return in time."""


class Isolated(Generic[_Result]):
    """Call of a function in a child process, which begins immediately.  The result must be picklable.

    name: what the function reads, for messages

    Raises ScoutfsError if no process can be started.
    """

    def __init__(self, name: str, function: Callable[..., _Result], *arguments: Any) -> None:
        self._name, self._begun = name, time.monotonic()
        self._reading, writing = os.pipe()
        try:
            self._pid = os.fork()
        except OSError as error:
            os.close(self._reading)
            os.close(writing)
            raise ScoutfsError(f"{name}: cannot start a process: {error.strerror}", error.errno or 0) from error
        if self._pid == 0:
            _be_the_child(writing, function, arguments)
        os.close(writing)

    def result(self, deadline: float) -> _Result:
        """Return the result.  Call this exactly once.

        deadline: `time.monotonic` seconds

        Raises NoAnswer, or a ScoutfsError with the message of the ScoutfsError, FormatError or OSError of the function.
        """
        try:
            data = self._read(deadline)
        finally:
            os.close(self._reading)
            self._end()
        if data is None:
            waited = time.monotonic() - self._begun
            raise NoAnswer(f"{self._name}: no response for {waited:.1f} s", errno.ETIMEDOUT)
        if not data:
            raise ScoutfsError(f"{self._name}: the reader process has exited", errno.EIO)
        error, result = pickle.loads(data)
        if error is not None:
            raise ScoutfsError(*error)
        return result

    def _read(self, deadline: float) -> bytes | None:
        """Return everything that the child writes, None if it does not end in time."""
        data = b""
        poll = select.poll()
        poll.register(self._reading, select.POLLIN)
        while poll.poll(max(0.0, deadline - time.monotonic()) * 1000):
            part = os.read(self._reading, _PIPE_READ)
            if not part:
                return data
            data += part
        return None

    def _end(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._pid, signal.SIGKILL)
        # a child that is blocked in the kernel ends later or never
        threading.Thread(target=_wait, args=(self._pid,), daemon=True).start()


def _wait(pid: int) -> None:
    # the kernel waits itself if the parent of this process had SIGCHLD ignored
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)


def _be_the_child(writing: int, function: Callable[..., Any], arguments: tuple[Any, ...]) -> NoReturn:
    try:
        # a child that hangs must not keep the pipes of a shell or of a monitoring system open
        null = os.open(os.devnull, os.O_RDWR)
        for stream in range(3):
            os.dup2(null, stream)
        os.closerange(3, writing)
        os.closerange(writing + 1, os.sysconf("SC_OPEN_MAX"))
        outcome: tuple[Any, Any]
        try:
            outcome = None, function(*arguments)
        except (ScoutfsError, FormatError) as error:
            outcome = (str(error), getattr(error, "errno", 0)), None
        except OSError as error:
            place = "" if error.filename is None else f"{os.fsdecode(error.filename)}: "
            outcome = (f"{place}{error.strerror or error}", error.errno or errno.EIO), None
        data = pickle.dumps(outcome)
        while data:
            data = data[os.write(writing, data) :]
    finally:
        os._exit(0)
