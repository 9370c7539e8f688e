"""Guardian: a process that aborts the FUSE connection after the mount process was killed.

The kernel does so when the last thread has ended.  But a thread that invalidates pages may be blocked on requests that
only the mount process could answer, and no signal ends that.  Then the mount would hang half dead: it would keep its
locks and its connection to the server, and programs in its directory would block forever.

It also holds the FUSE descriptor: the last close of that ends all requests, and may wait for pages of their callers.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import time
from pathlib import Path
from typing import BinaryIO

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import Process
from scoutfs.host import linux
from scoutfs.mount.host import syscalls

_PR_SET_PDEATHSIG = 1
_DEATH_SIGNAL = signal.SIGUSR1
_POLL_INTERVAL = 1.0
"""Seconds between two looks at the mount process: its exit waits for asynchronous I/O before it sends the signal."""
_ABORT_TIMEOUT = 2.0
"""Seconds for which the mount process waits for the abort, which may block on pages of callers."""
_NAME = "scoutfs-guard"
"""Process name in ps and top."""
_MINOR_BITS = 20
"""Bits of the minor number in the kernel's device numbers."""


class Guardian:
    """Handle of the process: `guard` names the connection, `dismiss` ends the process."""

    def __init__(self) -> None:
        """Fork the process.  Raises ScoutfsError.

        Call this before the calling process has other threads, an event loop or a FUSE descriptor, and from the thread
        that ends last.
        """
        self._device = ""
        reading_end, self._writing_end = socket.socketpair()
        parent = os.getpid()
        # the signal stays blocked in the child, so that it is not lost before the child waits for it
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {_DEATH_SIGNAL})
        try:
            self._pid = os.fork()
        except OSError as error:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            reading_end.close()
            self._writing_end.close()
            text = f"cannot fork the guardian process of the mount: {error.strerror}"
            raise ScoutfsError(text, error.errno or errno.EAGAIN) from error
        if self._pid == 0:
            try:
                _wait_for_death(parent, reading_end)
            finally:
                os._exit(0)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        reading_end.close()

    def guard(self, device: str, fuse: int) -> None:
        """Name the connection by its device number in the mount table, and by its descriptor."""
        self._device = device
        socket.send_fds(self._writing_end, [device.encode()], [fuse])

    def dismiss(self) -> None:
        """Have the connection aborted, which the kernel may keep for open files, and the process ended."""
        deadline = time.monotonic() + _ABORT_TIMEOUT
        with contextlib.suppress(OSError):
            os.kill(self._pid, _DEATH_SIGNAL if self._device else signal.SIGKILL)
            while not os.waitpid(self._pid, os.WNOHANG)[0] and time.monotonic() < deadline:
                time.sleep(0.001)
        self._writing_end.close()


def _wait_for_death(parent: int, reading_end: socket.socket) -> None:
    # files of the mount process must be closed when it ends
    os.closerange(0, reading_end.fileno())
    os.closerange(reading_end.fileno() + 1, os.sysconf("SC_OPEN_MAX"))
    Path("/proc/self/comm").write_text(_NAME)
    # sent when the forking thread ends, even if other threads are still blocked
    linux.prctl(_PR_SET_PDEATHSIG, _DEATH_SIGNAL)
    device = socket.recv_fds(reading_end, 100, 1)[0].decode()
    if not device:
        return
    # Opened in advance: later, another mount may have the same device number, but not the same file.
    with open_abort(device) as abort:
        # /proc may belong to another pid namespace
        process = Process.of(int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[1]))
        while os.getppid() == parent and not (process and process.is_ending):
            if linux.await_signal(_DEATH_SIGNAL, _POLL_INTERVAL):
                break
        abort.write(b"1")


def open_abort(device: str) -> BinaryIO:
    """Open the file whose writing aborts the FUSE connection of the mount with this device number.

    Writing has no effect once that connection has ended.  Raises OSError.
    """
    major, minor = map(int, device.split(":"))
    name = f"{major << _MINOR_BITS | minor}/abort"
    try:
        return open(f"/sys/fs/fuse/connections/{name}", "wb", buffering=0)
    except FileNotFoundError:
        # fusectl is not mounted, as in containers
        directory = syscalls.detached_mount("fusectl")
        try:
            return open(os.open(name, os.O_WRONLY | os.O_CLOEXEC, dir_fd=directory), "wb", buffering=0)
        finally:
            os.close(directory)
