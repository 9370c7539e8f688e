"""Helpers for `umount.scoutfs` that find a node's processes, relay their progress messages, and wait for their exit."""

import contextlib
import errno
import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from scoutfs.advice import forced_unmount_advice
from scoutfs.errors import ScoutfsError
from scoutfs.host import linux
from scoutfs.host.lines import LinkError, encode, entries_of
from scoutfs.host.mount_table import MountEntry, mount_table, mounted_at
from scoutfs.host.sockets import connected_socket
from scoutfs.host.waiting import await_readable, within
from scoutfs.mount.host import syscalls
lazy from scoutfs.fencing.registration import HostIdentity, NodeRecord, Process, live_mounts
lazy from scoutfs.host.paths import mount_name, mounts_directory, run_directory
lazy from scoutfs.mount.session import rundir

ANSWER_TIMEOUT = 5.0
"""Seconds to wait for a reply from the mount process."""


class MountProcess:
    """A handle on the processes of one node.  It holds a pidfd for each process, so PID reuse is harmless.

    path: the node's control socket.  If it is None, the processes can only be waited for or killed.
    """

    def __init__(self, path: Path | None, pids: Sequence[int]) -> None:
        self._path = path
        self._open = contextlib.ExitStack()
        # Connect now: the mount process must know that this command is listening before the directory is detached.
        self._socket = self._send("follow")
        self._handles: list[int] = []
        for pid in pids:
            with contextlib.suppress(OSError):
                self._handles.append(linux.pidfd_open(pid))

    @classmethod
    def at(cls, target: str) -> MountProcess:
        """Find the processes of the node that is mounted at `target`.  If the node has died, there are none.

        Raises ScoutfsError if the mount process does not respond.
        """
        control = os.path.join(target, ".scoutfs")
        try:
            pids = _within_time(lambda: _pids(Path(control, "pids").read_text()), target)
            path = _within_time(lambda: Path(control, "control").read_text().removesuffix("\n"), target)
        except OSError as error:
            if error.errno in (errno.ENOTCONN, errno.ECONNABORTED):
                # The FUSE connection is gone, but the node may still be leaving the cluster.
                records = registered(target)
                return cls.of(records[0]) if len(records) == 1 else cls(None, registered_pids(target))
            raise ScoutfsError(f"{control}: {error.strerror}", error.errno or errno.EIO) from error
        return cls(Path(path) if path else None, pids)

    @classmethod
    def behind(cls, mounted: MountEntry) -> MountProcess:
        """Find the processes that serve a mount table entry, which must be the node's last remaining mount.

        Raises the same errors as `at`.  A bind mount of a subdirectory has no `.scoutfs` to read.  In that case, look
        for a registered node that uses the same device and whose mount point has been detached.  Unless exactly one
        matches, no processes are returned.
        """
        if mounted.root == "/":
            return cls.at(mounted.target)
        table = mount_table()
        found = live_records(
            lambda record: mounted.source in record.devices and mounted_at(record.mount_point, table) is None
        )
        return cls.of(found[0]) if len(found) == 1 else cls(None, [])

    @classmethod
    def of(cls, record: NodeRecord) -> MountProcess:
        """Find a node's processes from its registration record, which works even after the directory is detached."""
        link = run_directory() / mount_name(record.fsid, record.rid)
        return cls(rundir.socket_path(link), _pids_of(record))

    def __enter__(self) -> MountProcess:
        return self

    def __exit__(self, *exception: object) -> None:
        self._open.close()
        for handle in self._handles:
            os.close(handle)

    def follow(self, say: Callable[[str], None], warn: Callable[[str], None]) -> None:
        """Relay the mount process's messages until it exits: warnings to `warn`, and reasons for waiting to `say`."""
        if self._socket is None:
            return
        self._socket.settimeout(None)
        with contextlib.suppress(OSError, LinkError):
            for kind, text in entries_of(self._socket):
                show = warn if kind == "warn" else say
                show(" ".join(str(text).splitlines()))

    def abandon(self) -> bool:
        """Ask the mount process to shut down without writing anything more.  Return False if it cannot be reached."""
        return self._send("abandon") is not None

    def kill(self) -> None:
        """Send SIGKILL to all of the node's processes."""
        for handle in self._handles:
            with contextlib.suppress(OSError):
                linux.pidfd_send_signal(handle, signal.SIGKILL)

    def wait_for_exit(self, timeout: float | None) -> bool:
        """Wait for all of the processes to exit.  Return False if that takes more than `timeout` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        for handle in self._handles:
            remaining = None if deadline is None else deadline - time.monotonic()
            if not await_readable(handle, remaining):
                return False
        return True

    def _send(self, kind: str) -> socket.socket | None:
        """Send a request over a new connection to the control socket.  Return the connection, or None on failure."""
        with contextlib.suppress(OSError):
            if self._path is not None:
                sock = self._open.enter_context(connected_socket(self._path, ANSWER_TIMEOUT))
                sock.sendall(encode(kind))
                return sock
        return None


def registered(target: str) -> list[NodeRecord]:
    """Return the registration records of the running nodes whose mount point is `target` in this mount namespace."""
    return live_records(lambda record: record.mount_point == target)


def live_records(wanted: Callable[[NodeRecord], bool]) -> list[NodeRecord]:
    """Return the registration records that satisfy `wanted`, among the running nodes in this mount namespace."""
    records = live_mounts(mounts_directory(), HostIdentity.current().boot_id)
    return [
        record for record in records if wanted(record) and any(map(syscalls.shares_mount_namespace, _pids_of(record)))
    ]


def _pids_of(record: NodeRecord) -> list[int]:
    return [process.pid for process in record.processes if Process.of(process.pid) == process]


def registered_pids(target: str) -> list[int]:
    """Return the PIDs of the running processes that are registered for the mount point `target`."""
    return [pid for record in registered(target) for pid in _pids_of(record)]


def _within_time[Result](ask: Callable[[], Result], target: str) -> Result:
    """Call `ask` and return its result.  Raises ScoutfsError on a timeout, e.g. if the mount process is stopped."""
    try:
        return within(ANSWER_TIMEOUT, ask)
    except ScoutfsError as error:
        if error.errno != errno.ETIMEDOUT:
            raise
        advice = forced_unmount_advice("it is neither stopped nor just slow")
        raise ScoutfsError(f"{target}: its process is not responding: {advice}", error.errno) from error


def _pids(text: str) -> list[int]:
    """Parse the control file `pids`, in which each line holds a role and a PID."""
    words = (line.split() for line in text.splitlines())
    return [int(fields[1]) for fields in words if len(fields) == 2 and fields[1].isdigit()]
