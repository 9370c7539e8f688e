"""Commands of the project in forks of a process that has imported them.

Imports take most of the time of a short command, and tests with real mounts run thousands of them.  Each command has a
process of its own, as if a launcher had started it.  Tests of the launchers use `Cluster.start`, mount(8) or a shell.
"""

from __future__ import annotations

import atexit
import ctypes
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

MODULES = {
    "mount.scoutfs": "scoutfs.mount.commands.mount",
    "umount.scoutfs": "scoutfs.mount.commands.umount",
    "mkfs.scoutfs": "scoutfs.tools.offline.mkfs",
    "fsck.scoutfs": "scoutfs.tools.fsck",
    "scoutfs": "scoutfs.cli",
    "host_view": "tests.mounted.host_view",
    "faulty_mount": "tests.mounted.faulty_mount",
    "breakpoints": "tests.mounted.breakpoints",
}
"""Commands and the modules that have their `main`."""

_IMPORTED_LATER = (
    "scoutfs.mount.session.setup",
    "scoutfs.mount.session.preflight",
    "scoutfs.server.lifecycle",
    "scoutfs.tools.quorum",
)
_REQUEST_MAX = 1 << 17
_CLONE_NEWNET = 0x40000000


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
        request = json.dumps([command, dict(environment), dict(constants), network, os.getcwd()]).encode()
        reading, writing = os.pipe()
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as errors, os.fdopen(reading, "rb", 0) as reply:
            try:
                with self._lock:
                    socket.send_fds(self._socket, [request], [out.fileno(), errors.fileno(), writing])
            finally:
                os.close(writing)
            pid = int(reply.readline())
            if not select.select([reply], [], [], timeout)[0]:
                os.kill(pid, signal.SIGKILL)
                raise subprocess.TimeoutExpired(command, timeout)
            # a command that was killed has no status
            status = int(reply.readline() or -signal.SIGKILL)
            texts = []
            for file in (out, errors):
                file.seek(0)
                texts.append(file.read().decode())
        return subprocess.CompletedProcess(command, status, *texts)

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
        data, fds, _, _ = socket.recv_fds(requests, _REQUEST_MAX, 3)
        if not data:
            return
        if os.fork() == 0:
            requests.close()
            # by the child, so that its status cannot come first
            os.write(fds[2], b"%d\n" % os.getpid())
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
    out: int,
    errors: int,
    reply: int,
) -> None:
    """Never returns."""
    status = 1
    try:
        os.dup2(out, 1)
        os.dup2(errors, 2)
        os.close(out)
        os.close(errors)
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
        status = int(importlib.import_module(MODULES[command[0]]).main())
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
    # os.setns needs Python 3.12
    fd = os.open(network, os.O_RDONLY)
    if ctypes.CDLL(None, use_errno=True).setns(fd, _CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), network)
    os.close(fd)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
