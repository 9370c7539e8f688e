"""Processes that make the system calls of the checker, each in one mount."""

import contextlib
import multiprocessing
import os
import resource
import signal
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from tests.conformance.coherence.ways import SUBDIRECTORY, WAYS, Handle, Request

CLOSE = "close"
"""Request to close the old descriptors and mappings of a file."""
ENTER = "enter"
"""Request to change into the directory with the given name, which is created if necessary."""


class Failure(NamedTuple):
    """Reply to a request that has failed; `errno` is None if the worker has ended."""

    text: str
    errno: int | None = None


class Worker:
    """Process that answers one request at a time.

    mount: number of its mount
    held: smallest size of the file since an old handle was opened, by the key of the handle
    """

    def __init__(self, mount: int) -> None:
        self.mount = mount
        self.held: dict[tuple[int, int | None, int], int] = {}
        self.connection, theirs = multiprocessing.Pipe()
        self._pid = os.fork()
        if self._pid == 0:
            try:
                _serve(theirs)
            finally:
                os._exit(1)
        theirs.close()

    def receive(self) -> object:
        """Return the reply to the last request; call it when `connection` is readable."""
        try:
            return self.connection.recv()
        except EOFError, ConnectionError:
            # The last descriptors of a process are closed after the pipe, and that may block.
            return Failure(f"the process has ended with {self._exit_status()}")

    def _exit_status(self) -> str:
        status = int(Path(f"/proc/{self._pid}/stat").read_text().split()[-1])
        return signal.Signals(os.WTERMSIG(status)).name if os.WIFSIGNALED(status) else f"status {status >> 8}"

    def stack(self) -> str:
        """Return the kernel functions in which the process waits, if they may be read."""
        with contextlib.suppress(OSError):
            lines = Path(f"/proc/{self._pid}/stack").read_text().splitlines()
            return " < ".join(line.split()[1].partition("+")[0] for line in lines)
        return ""

    def kill(self) -> None:
        """End the process, without waiting: no signal ends some waits in a filesystem."""
        os.kill(self._pid, signal.SIGKILL)
        self.connection.close()


def _serve(connection: Connection) -> None:
    # A worker that hangs must not keep the pipes of other processes open.
    os.closerange(3, connection.fileno())
    os.closerange(connection.fileno() + 1, 1 << 16)
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):
        os.dup2(null, fd)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    handles: dict[tuple[int, int | None, int], Handle] = {}
    while True:
        request = connection.recv()
        try:
            connection.send(_perform(request, handles))
        except OSError as error:
            connection.send(Failure(str(error), error.errno))


def _perform(request: Request, handles: dict[tuple[int, int | None, int], Handle]) -> object:
    if request.way == ENTER:
        os.makedirs(f"{request.name}/{SUBDIRECTORY}", exist_ok=True)
        return os.chdir(request.name)
    if request.way == CLOSE:
        for handle in [handles.pop(key) for key in list(handles) if key[0] == request.file]:
            handle.close()
        return None
    way = WAYS[request.way]
    if not way.old:
        with contextlib.closing(Handle(request.name, way)) as handle:
            return way.call(handle, request)
    key = way.key(request.file)
    if key not in handles:
        handles[key] = Handle(request.name, way)
    return way.call(handles[key], request)
