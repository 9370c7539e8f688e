"""Processes of a mount for `umount.scoutfs`: search for them, their messages while they leave, and their end."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from scoutfs.advice import forced_unmount_advice
from scoutfs.errors import ScoutfsError
from scoutfs.host import linux
from scoutfs.host.lines import LinkError, encode, entries_of
from scoutfs.host.mount_table import MountEntry, mount_table, mounted_at
from scoutfs.host.sockets import connected_socket
from scoutfs.host.waiting import await_readable, within
from scoutfs.mount.host import syscalls

if TYPE_CHECKING:
    from scoutfs.fencing.registration import MountRecord

ANSWER_TIMEOUT = 5.0
"""Timeout in seconds for a reply of a mount process."""

_Result = TypeVar("_Result")


class MountProcess:
    """The processes of a mount.  Each is pinned by a pidfd, so a reused pid is no danger.

    path: its control socket; without it the pids are sufficient to wait for the end
    """

    def __init__(self, path: Path | None, pids: Sequence[int]) -> None:
        self._path, self._open = path, contextlib.ExitStack()
        # at once: the mount must know of this command before its directory is detached
        self._socket = self._send("follow")
        self._handles: list[int] = []
        for pid in pids:
            with contextlib.suppress(OSError):
                self._handles.append(linux.pidfd_open(pid))

    @classmethod
    def at(cls, target: str) -> MountProcess:
        """Find the processes of the mount at `target`; a dead mount has none.

        Raises ScoutfsError if the mount does not respond.
        """
        control = os.path.join(target, ".scoutfs")
        try:
            pids = _within_time(lambda: _pids(Path(control, "pids").read_text()), target)
            path = _within_time(lambda: Path(control, "control").read_text().removesuffix("\n"), target)
        except OSError as error:
            if error.errno in (errno.ENOTCONN, errno.ECONNABORTED):
                # after an abort of its connection, the mount may still be leaving
                records = registered(target)
                return cls.of(records[0]) if len(records) == 1 else cls(None, registered_pids(target))
            raise ScoutfsError(f"{control}: {error.strerror}", error.errno or errno.EIO) from error
        return cls(Path(path) if path else None, pids)

    @classmethod
    def behind(cls, mounted: MountEntry) -> MountProcess:
        """Find the processes of a mount that only one directory shows, see `at`.

        If the directory shows only a part of the volume, the mount is the one of the same device whose own directory
        was detached.  If there are several, the result is empty.
        """
        if mounted.root == "/":
            return cls.at(mounted.target)
        table = mount_table()
        found = live_records(
            lambda record: mounted.source in record.devices and mounted_at(record.mount_point, table) is None
        )
        return cls.of(found[0]) if len(found) == 1 else cls(None, [])

    @classmethod
    def of(cls, record: MountRecord) -> MountProcess:
        """Find the processes of a detached mount by its record."""
        from scoutfs.host.paths import mount_name, run_directory
        from scoutfs.mount.session import rundir

        link = run_directory() / mount_name(record.fsid, record.rid)
        return cls(rundir.socket_path(link), _pids_of(record))

    def __enter__(self) -> MountProcess:
        return self

    def __exit__(self, *exception: object) -> None:
        self._open.close()
        for handle in self._handles:
            os.close(handle)

    def follow(self, say: Callable[[str], None], warn: Callable[[str], None]) -> None:
        """Pass on the messages of the leaving mount process until it ends: its reasons for waiting, and warnings."""
        if self._socket is None:
            return
        self._socket.settimeout(None)
        with contextlib.suppress(OSError, LinkError):
            for kind, text in entries_of(self._socket):
                show = warn if kind == "warn" else say
                show(" ".join(str(text).splitlines()))

    def abandon(self) -> bool:
        """Ask the mount process to abandon the mount; return False if it cannot be reached."""
        return self._send("abandon") is not None

    def kill(self) -> None:
        """Send SIGKILL to all processes."""
        for handle in self._handles:
            with contextlib.suppress(OSError):
                linux.pidfd_send_signal(handle, signal.SIGKILL)

    def await_end(self, timeout: float | None) -> bool:
        """Wait until all processes have ended; return False after `timeout` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        return all(
            await_readable(handle, None if deadline is None else deadline - time.monotonic())
            for handle in self._handles
        )

    def _send(self, kind: str) -> socket.socket | None:
        """Return a new connection on which a request was sent; None if the mount cannot be reached."""
        with contextlib.suppress(OSError):
            if self._path is not None:
                sock = self._open.enter_context(connected_socket(self._path, ANSWER_TIMEOUT))
                sock.sendall(encode(kind))
                return sock
        return None


def registered(target: str) -> list[MountRecord]:
    """Return the records of the live mounts at `target`, in this mount namespace."""
    return live_records(lambda record: record.mount_point == target)


def live_records(wanted: Callable[[MountRecord], bool]) -> list[MountRecord]:
    """Return the matching records of live mounts in this mount namespace."""
    from scoutfs.fencing.registration import Host, live_mounts
    from scoutfs.host.paths import mounts_directory

    records = live_mounts(mounts_directory(), Host.current().boot_id)
    return [record for record in records if wanted(record) and any(map(syscalls.sees_our_mounts, _pids_of(record)))]


def _pids_of(record: MountRecord) -> list[int]:
    from scoutfs.fencing.registration import Process

    return [process.pid for process in record.processes if Process.of(process.pid) == process]


def registered_pids(target: str) -> list[int]:
    """Return the pids that are registered for the mount at `target`."""
    return [pid for record in registered(target) for pid in _pids_of(record)]


def _within_time(ask: Callable[[], _Result], target: str) -> _Result:
    """Return the result of `ask`; raises ScoutfsError after a timeout, as for a stopped process."""
    try:
        return within(ANSWER_TIMEOUT, ask)
    except ScoutfsError as error:
        if error.errno != errno.ETIMEDOUT:
            raise
        advice = forced_unmount_advice("it is neither stopped nor just slow")
        raise ScoutfsError(f"{target}: its process is not responding: {advice}", error.errno) from error


def _pids(text: str) -> list[int]:
    """Return the pids in the file `pids`, whose lines have a role and a number."""
    words = (line.split() for line in text.splitlines())
    return [int(fields[1]) for fields in words if len(fields) == 2 and fields[1].isdigit()]
