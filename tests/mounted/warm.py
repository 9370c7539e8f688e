"""Commands of the project in forks of a process that has imported them.

Imports take most of the time of a short command, and tests with real mounts run thousands of them.  Each command has a
process of its own, as if a launcher had started it.  Tests of the launchers use `Cluster.start`, mount(8) or a shell.
"""

import atexit
import functools
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

MODULES = {
    "mount.scoutfs": "scoutfs.mount.commands.mount",
    "umount.scoutfs": "scoutfs.mount.commands.umount",
    "mkfs.scoutfs": "scoutfs.tools.offline.mkfs",
    "fsck.scoutfs": "scoutfs.tools.fsck",
    "scoutfs-fenced": "scoutfs.tools.fenced",
    "scoutfs": "scoutfs.cli",
    "host_view": "tests.mounted.host_view",
    "detached_fenced": "tests.mounted.detached_fenced",
    "faulty_mount": "tests.mounted.faulty_mount",
    "module_mount": "tests.mounted.module_mount",
    "older_kernel_mount": "tests.mounted.older_kernel_mount",
    "memory_mount": "tests.mount.memory_mount",
    "mount_process": "tests.member.mount_process",
    "breakpoints": "tests.mounted.breakpoints",
}
"""Commands and the modules that have their `main`."""

_IMPORTED_LATER = (
    "scoutfs.mount.session.setup",
    "scoutfs.mount.session.preflight",
    "scoutfs.server.lifecycle",
    "scoutfs.tools.quorum",
    "scoutfs.tools.archive",
)
_REQUEST_MAX = 1 << 17


class Forked:
    """A running command, with the part of `subprocess.Popen` that tests use; a stream is None unless it is a pipe."""

    def __init__(self, command: Sequence[str], reply: int) -> None:
        self.args, self._reply = command, os.fdopen(reply, "rb", 0)
        self.pid = int(self._reply.readline())
        self.returncode: int | None = None
        self.stdin: IO[str] | None = None
        self.stdout: IO[str] | None = None
        self.stderr: IO[str] | None = None

    def poll(self, timeout: float | None = 0) -> int | None:
        if self.returncode is None and select.select([self._reply], [], [], timeout)[0]:
            with self._reply:
                # a command that was killed has no status
                self.returncode = int(self._reply.readline() or -signal.SIGKILL)
        return self.returncode

    def wait(self, timeout: float) -> int:
        if (status := self.poll(timeout)) is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def communicate(self, timeout: float) -> tuple[str, str]:
        """Wait for the end, and return the rest of the output, which must fit into the pipes."""
        if self.stdin:
            self.stdin.close()
        self.wait(timeout)
        return _rest(self.stdout), _rest(self.stderr)


def _rest(stream: IO[str] | None) -> str:
    if stream is None or stream.closed:
        return ""
    with stream:
        return stream.read()


class WarmServer:
    """The process that forks; it ends with this one."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        root = Path(__file__).parents[2]
        command = [sys.executable, "-m", "tests.mounted.warm", str(theirs.fileno())]
        self._process = subprocess.Popen(command, cwd=root, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL)
        theirs.close()

    def run(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        constants: Mapping[str, object],
        network: str,
        timeout: float,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command of `MODULES` and return its status and output, like `subprocess.run`.

        constants: new values of module constants by their full names
        network: path of the network namespace, empty for that of this process
        timeout: seconds; raises subprocess.TimeoutExpired
        """
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as errors, open(os.devnull) as nothing:
            streams = [file.fileno() for file in (nothing, out, errors)]
            forked = self._fork(command, environment, constants, network, streams, own_group=False)
            try:
                status = forked.wait(timeout)
            finally:
                forked.kill()
            texts = []
            for file in (out, errors):
                file.seek(0)
                texts.append(file.read().decode())
        return subprocess.CompletedProcess(command, status, *texts)

    def start(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        network: str = "",
        constants: Mapping[str, object] | None = None,
    ) -> Forked:
        """Start a command of `MODULES` in a process group of its own, with pipes as its standard streams."""
        (stdin, to_stdin), (from_stdout, stdout), (from_stderr, stderr) = os.pipe(), os.pipe(), os.pipe()
        try:
            forked = self._fork(command, environment, constants or {}, network, [stdin, stdout, stderr], own_group=True)
        finally:
            for fd in (stdin, stdout, stderr):
                os.close(fd)
        forked.stdin = os.fdopen(to_stdin, "w")
        forked.stdout, forked.stderr = os.fdopen(from_stdout), os.fdopen(from_stderr)
        return forked

    def _fork(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        constants: Mapping[str, object],
        network: str,
        streams: list[int],
        *,
        own_group: bool,
    ) -> Forked:
        request = json.dumps([command, dict(environment), dict(constants), network, os.getcwd(), own_group]).encode()
        reading, writing = os.pipe()
        try:
            with self._lock:
                socket.send_fds(self._socket, [request], [*streams, writing])
        finally:
            os.close(writing)
        return Forked(command, reading)

    def close(self) -> None:
        """End the process."""
        self._socket.close()
        self._process.wait()


@functools.cache
def warm_server() -> WarmServer:
    """Return the server of this process."""
    server = WarmServer()
    atexit.register(server.close)
    return server


def _serve(requests: socket.socket) -> None:
    for module in (*MODULES.values(), *_IMPORTED_LATER):
        importlib.import_module(module)
    gc.freeze()
    while True:
        data, fds, _, _ = socket.recv_fds(requests, _REQUEST_MAX, 4)
        if not data:
            return
        if os.fork() == 0:
            requests.close()
            # by the child, so that its status cannot come first
            os.write(fds[3], b"%d\n" % os.getpid())
            _be_the_command(*json.loads(data), *fds)
        for fd in fds:
            os.close(fd)
        # those that have ended since the last request
        while _reaped():
            pass


def _reaped() -> bool:
    try:
        return os.waitpid(-1, os.WNOHANG) != (0, 0)
    except ChildProcessError:
        return False


def _be_the_command(
    command: list[str],
    environment: dict[str, str],
    constants: dict[str, object],
    network: str,
    directory: str,
    own_group: bool,
    stdin: int,
    out: int,
    errors: int,
    reply: int,
) -> None:
    """Never returns."""
    status = 1
    try:
        for number, fd in enumerate((stdin, out, errors)):
            os.dup2(fd, number)
            os.close(fd)
        # new objects: those of the server remember whether its own streams can seek
        sys.stdin = os.fdopen(0, closefd=False)
        sys.stdout = os.fdopen(1, "w", closefd=False)
        sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
        if own_group:
            os.setpgid(0, 0)
        os.chdir(directory)
        if network:
            _enter(network)
        os.environ.clear()
        os.environ.update(environment)
        for name, value in constants.items():
            module, _, constant = name.rpartition(".")
            getattr(importlib.import_module(module), constant)  # fails for a constant that has moved
            setattr(importlib.import_module(module), constant, tuple(value) if isinstance(value, list) else value)
        sys.argv = command
        status = int(importlib.import_module(MODULES[command[0]]).main() or 0)
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:  # noqa: BLE001 (as the interpreter does)
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os.write(reply, b"%d\n" % status)
        os._exit(status)


def _enter(network: str) -> None:
    with open(network, "rb") as namespace:
        os.setns(namespace, os.CLONE_NEWNET)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
