"""Running blocking functions in child processes, with a deadline.

A read from a dead device, or from a mount whose process is stopped, can block uninterruptibly.  A process with a thread
stuck in such a read cannot exit, which hangs its shell.  A hung child process, by contrast, can simply be abandoned.
"""

import contextlib
import errno
import os
import pickle
import select
import signal
import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError

_PIPE_READ = 1 << 16


class NoAnswer(ScoutfsError):
    """An isolated function did not return before its deadline."""


class Isolated[Result]:
    """A function call that runs in a child process, starting immediately.  The result must be picklable.

    name: description of what the function reads, for error messages

    Raises ScoutfsError if no process can be started.
    """

    def __init__(self, name: str, function: Callable[..., Result], *arguments: Any) -> None:
        self._name = name
        self._begun = time.monotonic()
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

    @property
    def has_ended(self) -> bool:
        """True if `result` would not have to wait for the function."""
        poll = select.poll()
        poll.register(self._reading, select.POLLIN)
        return bool(poll.poll(0))

    def result(self, deadline: float) -> Result:
        """Wait for the function and return its result.  Call this exactly once.

        deadline: the `time.monotonic` time at which to give up and raise NoAnswer

        If the function raised ScoutfsError, FormatError or OSError, raises a ScoutfsError with the same message.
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
        """Read the child's output up to EOF.  Return None if the deadline passes first."""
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
        # Reap the child in the background: if it is blocked in the kernel, it may exit much later or never.
        threading.Thread(target=_wait, args=(self._pid,), daemon=True).start()


def _wait(pid: int) -> None:
    # If this process was started with SIGCHLD ignored, the kernel reaps the child itself.
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)


def _be_the_child(writing: int, function: Callable[..., Any], arguments: tuple[Any, ...]) -> NoReturn:
    try:
        # A hung child must not keep the pipes of a shell or a monitoring system open.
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
