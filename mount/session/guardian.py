"""Guardian: a process that aborts the FUSE connection if the mount process is killed.

The kernel aborts the connection itself only when the last thread has exited.  But a thread that is invalidating pages
may be blocked on a request that only the mount process could answer, and no signal interrupts that wait.  The node
would then hang half dead: it would keep its locks and its connection to the server, and programs that use the mount
would block forever.

The guardian also keeps the FUSE descriptor open.  The last close of that descriptor ends all requests, and may have to
wait for their callers' pages.  The exit of the mount process must not block on that.

If the guardian is killed too, `abort_killed_nodes` does its work later.
"""

import contextlib
import errno
import glob
import os
import re
import signal
import socket
import time
from pathlib import Path
from typing import BinaryIO

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import HostIdentity, Process, live_mounts
from scoutfs.host import linux
from scoutfs.host.paths import mounts_directory
from scoutfs.mount.host import syscalls

_PR_SET_PDEATHSIG = 1
_DEATH_SIGNAL = signal.SIGUSR1
_POLL_INTERVAL = 1.0
"""Seconds between two checks of the mount process.  The death signal alone can be late, because an exiting process
first waits for its asynchronous I/O."""
_ABORT_TIMEOUT = 2.0
"""Seconds for which the mount process waits for the guardian to abort the FUSE connection.

The abort may block on the locked pages of calling programs.
"""
_NAME = "scoutfs-guard"
"""Process name in ps and top."""
_MINOR_BITS = 20
"""Bits of the minor number in the kernel's device numbers."""


class Guardian:
    """Handle of the guardian process.  `guard` passes the connection to it, and `dismiss` ends it."""

    def __init__(self) -> None:
        """Fork the process.  Raises ScoutfsError.

        Call this before the calling process has other threads, an event loop or a FUSE descriptor.  Call it from the
        thread that exits last, because the exit of that thread triggers the guardian.
        """
        self._device = ""
        self._abort: BinaryIO | None = None
        """The connection's `abort` file, which is open only so that `abort_killed_nodes` can find it."""
        reading_end, self._writing_end = socket.socketpair()
        parent = os.getpid()
        # Block the signal across the fork, so that the child cannot receive it before it starts waiting.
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
        """Pass the connection to the guardian: the mount's MAJOR:MINOR from the mount table, and the descriptor."""
        self._device = device
        socket.send_fds(self._writing_end, [device.encode()], [fuse])
        with contextlib.suppress(OSError, ValueError):
            self._abort = open_abort(device)

    def dismiss(self) -> None:
        """Make the guardian abort the connection and exit.  Open files could otherwise keep the connection alive."""
        deadline = time.monotonic() + _ABORT_TIMEOUT
        with contextlib.suppress(OSError):
            os.kill(self._pid, _DEATH_SIGNAL if self._device else signal.SIGKILL)
            while not os.waitpid(self._pid, os.WNOHANG)[0] and time.monotonic() < deadline:
                time.sleep(0.001)
        self._writing_end.close()
        if self._abort is not None:
            self._abort.close()


def abort_killed_nodes() -> None:
    """Abort the FUSE connections of this host's nodes that were killed but cannot exit."""
    host = HostIdentity.current()
    for record in live_mounts(mounts_directory(), host.boot_id):
        if record.processes and record.host.pid_namespace == host.pid_namespace:
            process = record.processes[0]
            if process.is_ending and Process.of(process.pid) == process:
                _abort_connection_of(process.pid)


def _abort_connection_of(pid: int) -> None:
    # The main thread has exited, so only the blocked threads show the descriptors.
    for path in glob.glob(f"/proc/{pid}/task/*/fd/*"):
        with contextlib.suppress(OSError):
            if re.fullmatch(r"(/sys/fs/fuse/connections)?/\d+/abort", os.readlink(path)):
                Path(path).write_bytes(b"1")


def _wait_for_death(parent: int, reading_end: socket.socket) -> None:
    """Run the guardian: wait until the process `parent` dies or dismisses it, then abort the connection."""
    # Inherited descriptors would keep the files of the mount process open after its exit.
    os.closerange(0, reading_end.fileno())
    os.closerange(reading_end.fileno() + 1, os.sysconf("SC_OPEN_MAX"))
    Path("/proc/self/comm").write_text(_NAME)
    # Linux sends this signal when the forking thread exits, even if other threads are still blocked.
    linux.prctl(_PR_SET_PDEATHSIG, _DEATH_SIGNAL)
    device = socket.recv_fds(reading_end, 100, 1)[0].decode()
    if not device:
        return
    # Open the file now.  Later, the same device number could belong to another mount.
    with open_abort(device) as abort:
        # /proc may belong to another PID namespace, so take the parent's PID from there too.
        fields_after_name = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        process = Process.of(int(fields_after_name[1]))
        while os.getppid() == parent and not (process and process.is_ending):
            if linux.await_signal(_DEATH_SIGNAL, _POLL_INTERVAL):
                break
        abort.write(b"1")


def open_abort(device: str) -> BinaryIO:
    """Open the fusectl file `abort` of the mount with the device number MAJOR:MINOR.  Raises OSError.

    Writing to it aborts the FUSE connection, and has no effect once that connection has ended.
    """
    major, minor = map(int, device.split(":"))
    name = f"{major << _MINOR_BITS | minor}/abort"
    try:
        return open(f"/sys/fs/fuse/connections/{name}", "wb", buffering=0)
    except FileNotFoundError:
        # fusectl is not mounted, which is common in containers.
        directory = syscalls.detached_mount("fusectl")
        try:
            return open(os.open(name, os.O_WRONLY | os.O_CLOEXEC, dir_fd=directory), "wb", buffering=0)
        finally:
            os.close(directory)
