"""Per-node lock files, through which a host can prove that one of its nodes is dead.

Every node keeps a file in `paths.mounts_directory()`, and all its processes hold a lock on that file through one
inherited descriptor.  The kernel releases the lock only when the last process has exited and its last write has
returned.  A server that needs to fence a node checks the file first.  If the file is unlocked, the node is dead.
Otherwise the recorded processes must be killed.  A node without a file is left to the fence daemon.
"""

import contextlib
import errno
import fcntl
import json
import mmap
import os
import re
import signal
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.host import linux
from scoutfs.host.addresses import is_local
from scoutfs.host.paths import mounts_directory, sync_directory

KILL_DEADLINE = 10.0
"""Seconds that a fencer waits for the lock to be released after killing a node's processes."""

_RECORD_SIZE = 4096
_POLL = 0.02
_UNRECORDED_TIMEOUT = 1.0

_PF_EXITING = 0x4
"""The kernel's flag for a thread that is exiting; see proc_pid_stat(5)."""


@dataclass(frozen=True, slots=True)
class HostIdentity:
    """The identity of a machine, its current boot, and a process's namespaces.

    hardware_id: the firmware UUID, which differs between clones of a virtual machine; empty if unknown
    """

    boot_id: str
    machine_id: str
    pid_namespace: int
    network_namespace: int
    hardware_id: str = ""

    @classmethod
    def current(cls) -> HostIdentity:
        """Return the identity of the host this process runs on.  An ID that cannot be read is left empty."""
        return cls(
            Path("/proc/sys/kernel/random/boot_id").read_text().strip(),
            _optional_text("/etc/machine-id"),
            os.stat("/proc/self/ns/pid").st_ino,
            os.stat("/proc/self/ns/net").st_ino,
            _optional_text("/sys/class/dmi/id/product_uuid"),
        )

    def is_same_machine(self, other: HostIdentity) -> bool:
        """Return True if the machine IDs match, and so do the hardware IDs if both are known."""
        return self.machine_id == other.machine_id and len({self.hardware_id, other.hardware_id} - {""}) <= 1


@dataclass(frozen=True, slots=True)
class Process:
    """A process, identified by its pid and, since pids are reused, its start time in clock ticks since boot."""

    pid: int
    start: int

    @classmethod
    def of(cls, pid: int) -> Process | None:
        """Return the process that currently has `pid`, or None if there is none."""
        try:
            text = Path(f"/proc/{pid}/stat").read_text(errors="replace")
        except OSError:
            return None
        # The second field, the command in parentheses, may contain spaces, so count fields from its end.
        return cls(pid, int(text.rpartition(")")[2].split()[19]))

    @property
    def is_ending(self) -> bool:
        """True if the process has exited or been killed.

        It may still have a write in flight; only the release of the node's lock rules that out.
        """
        try:
            # Read `status` first.  If the process dequeues its SIGKILL between the two reads, `stat` shows it exiting.
            status = Path(f"/proc/{self.pid}/status").read_text(errors="replace")
            fields = Path(f"/proc/{self.pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
        except FileNotFoundError, ProcessLookupError:
            return True
        except OSError:
            return False
        pending = int(status.partition("\nSigPnd:")[2].split(maxsplit=1)[0], 16)
        is_killed = bool(pending >> (signal.SIGKILL - 1) & 1)
        is_pid_reused = int(fields[19]) != self.start
        is_zombie = fields[0] in "ZX"
        is_exiting = bool(int(fields[6]) & _PF_EXITING)
        return is_pid_reused or is_zombie or is_exiting or is_killed

    def send_signal(self, number: int, condition: Callable[[], bool] = lambda: True) -> bool:
        """Send a signal if the process is still running and `condition` holds.  Return True if it was sent.

        A pidfd is used, so the signal cannot hit another process that reuses the pid after the check.
        """
        try:
            handle = linux.pidfd_open(self.pid)
        except OSError:
            return False
        try:
            if Process.of(self.pid) != self or not condition():
                return False
            linux.pidfd_send_signal(handle, number)
        except OSError:
            return False
        finally:
            os.close(handle)
        return True


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """The contents of a node's lock file.  `slot` is -1 if the node is not a quorum member.

    places: the `Device.place` of the metadata and data devices
    address: the IP address by which servers know the node; empty if unknown
    file: the lock file's own device and inode numbers, which distinguish it from a copy; empty if unknown
    """

    fsid: int
    rid: int
    host: HostIdentity
    processes: tuple[Process, ...]
    slot: int
    mount_point: str
    devices: tuple[str, ...]
    places: tuple[str, ...] = ()
    address: str = ""
    file: tuple[int, ...] = ()

    def build(self) -> bytes:
        """Encode as JSON, padded with spaces to 4096 bytes so that one write replaces the record."""
        fields = {
            "fsid": f"{self.fsid:016x}",
            "rid": f"{self.rid:016x}",
            "boot_id": self.host.boot_id,
            "machine_id": self.host.machine_id,
            "pid_namespace": self.host.pid_namespace,
            "network_namespace": self.host.network_namespace,
            "processes": [{"pid": process.pid, "start": process.start} for process in self.processes],
            "slot": self.slot,
            "mount_point": self.mount_point,
            "devices": list(self.devices),
            "places": list(self.places),
            "hardware_id": self.host.hardware_id,
            "address": self.address,
            "file": list(self.file),
        }
        data = json.dumps(fields).encode()
        if len(data) >= _RECORD_SIZE:
            # The paths are only informational, so drop them if they do not fit.
            fields.update(mount_point="", devices=[])
            data = json.dumps(fields).encode()
        return data.ljust(_RECORD_SIZE - 1) + b"\n"

    @classmethod
    def parse(cls, data: bytes) -> NodeRecord:
        """Decode a record; raises ValueError if it is invalid."""
        try:
            fields = json.loads(data)
            host = HostIdentity(
                _text(fields["boot_id"]),
                _text(fields["machine_id"]),
                _number(fields["pid_namespace"]),
                _number(fields["network_namespace"]),
                _text(fields.get("hardware_id", "")),
            )
            return cls(
                int(fields["fsid"], 16),
                int(fields["rid"], 16),
                host,
                tuple(Process(_number(entry["pid"]), _number(entry["start"])) for entry in fields["processes"]),
                _number(fields["slot"]),
                _text(fields["mount_point"]),
                tuple(_text(device) for device in fields["devices"]),
                tuple(_text(place) for place in fields.get("places", ())),
                _text(fields.get("address", "")),
                tuple(_number(number) for number in fields.get("file", ())),
            )
        except (KeyError, TypeError, RecursionError) as error:
            raise ValueError(f"bad mount record: {error!r}") from error


class Registration:
    """This node's lock file and the lock on it.  Child processes that inherit the descriptor share the lock."""

    def __init__(self, path: Path, fd: int, record: NodeRecord) -> None:
        self.path = path
        self.record = record
        self._fd = fd
        self._mapping: mmap.mmap | None = None

    @classmethod
    def create(
        cls,
        *,
        fsid: int,
        rid: int,
        slot: int = -1,
        mount_point: str = "",
        devices: Iterable[str] = (),
        places: Iterable[str] = (),
        address: str = "",
        directory: Path | None = None,
        host: HostIdentity | None = None,
    ) -> Registration:
        """Register the calling process as node `rid`.  Raises ScoutfsError if the file cannot be created.

        The file appears atomically, already complete and locked.
        """
        directory = directory or mounts_directory()
        process = Process.of(os.getpid())
        processes = (process,) if process else ()
        record = NodeRecord(
            fsid,
            rid,
            host or HostIdentity.current(),
            processes,
            slot,
            mount_point,
            tuple(devices),
            tuple(places),
            address,
        )
        path = directory / _file_name(fsid, rid)
        unfinished = directory / f".{path.name}.new"
        try:
            directory.mkdir(mode=0o755, parents=True, exist_ok=True)
            # Other users must not be able to open the file, or they could lock it and make a dead node look alive.
            fd = os.open(unfinished, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                info = os.fstat(fd)
                record = replace(record, file=(info.st_dev, info.st_ino))
                os.pwrite(fd, record.build(), 0)
                os.fsync(fd)
                os.rename(unfinished, path)
                sync_directory(directory)
            except OSError:
                os.close(fd)
                with contextlib.suppress(OSError):
                    os.unlink(unfinished)
                raise
        except OSError as error:
            text = f"cannot register the node in {directory}: {error.strerror}"
            raise ScoutfsError(text, error.errno or errno.EIO) from error
        return cls(path, fd, record)

    def fileno(self) -> int:
        """Return the descriptor that holds the lock."""
        return self._fd

    def cover_aio(self) -> None:
        """Make the lock outlast this process's asynchronous writes.  Raises ScoutfsError.

        On exit, the kernel waits for AIO when it frees the address space.  If another process, such as ps(1), is
        inspecting this one, that happens after the descriptors are closed, so the lock would be released with writes
        still in flight.  Mappings are removed only after the wait, so a mapping of the file keeps the lock long enough.

        Call this after the last fork.
        """
        try:
            self._mapping = mmap.mmap(self._fd, _RECORD_SIZE, access=mmap.ACCESS_COPY)
        except OSError as error:
            raise ScoutfsError(f"cannot map {self.path}: {error.strerror}", error.errno or errno.EIO) from error

    def set_children(self, *pids: int) -> None:
        """Record the other processes of this node, which have inherited the descriptor.  Raises OSError."""
        children = filter(None, map(Process.of, pids))
        self.record = replace(self.record, processes=(*self.record.processes[:1], *children))
        os.pwrite(self._fd, self.record.build(), 0)

    def set_slot(self, slot: int, address: str = "") -> None:
        """Record the node's new quorum slot (-1 for none) and, if given, its new address.  Raises OSError."""
        self.record = replace(self.record, slot=slot, address=address or self.record.address)
        os.pwrite(self._fd, self.record.build(), 0)

    def disown(self) -> None:
        """Record that no process belongs to this rid any longer, because the mount is rejoining under a new rid."""
        self.record = replace(self.record, processes=())
        with contextlib.suppress(OSError):
            os.pwrite(self._fd, self.record.build(), 0)

    def release(self, *, clean: bool) -> None:
        """Close the descriptor, which drops this process's reference to the lock.

        clean: True to also remove the lock file, because a node that left cleanly will never be fenced.  If False, the
            file is kept, so that a fencer can later find it unlocked and conclude that the node is dead.
        """
        if self._fd < 0:
            return
        if clean:
            with contextlib.suppress(OSError):
                os.unlink(self.path)
        if self._mapping is not None:
            self._mapping.close()
        os.close(self._fd)
        self._fd = -1


class FenceOutcome(Enum):
    """The conclusion that a `LocalFencer` reaches about a node."""

    DEAD = "dead"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Verdict:
    """A fencer's conclusion.  `text` gives the proof of death, or the reason why there is none.

    is_first_hand: True if the node exited during this boot, so the proof does not rely on the host's IDs and address
    """

    outcome: FenceOutcome
    text: str
    is_first_hand: bool = False

    @property
    def dead(self) -> bool:
        """True if the node is certain to be unable to write."""
        return self.outcome is FenceOutcome.DEAD


class LocalFencer:
    """A fencer for the nodes on this host, based on their lock files.  It never fences the node `own_rid`."""

    def __init__(
        self,
        *,
        fsid: int,
        own_rid: int,
        directory: Path | None = None,
        host: HostIdentity | None = None,
        deadline: float = KILL_DEADLINE,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._fsid = fsid
        self._own_rid = own_rid
        self._directory = directory or mounts_directory()
        self._host = host
        self._deadline = deadline
        self._clock = clock
        self._sleep = sleep

    def fence(self, rid: int, given_up: Callable[[], bool] = lambda: False) -> Verdict:
        """Make sure that node `rid` is dead, if it belongs to this host.  Blocks until the deadline at most.

        Processes are killed with SIGKILL, but only if the lock file names them and they have it open.

        given_up: returns True if the request has been withdrawn, after which nothing more is killed
        """
        return self._examine(rid, given_up)

    def look(self, rid: int) -> Verdict:
        """Check whether node `rid` is dead, without killing anything."""
        return self._examine(rid, lambda: True)

    def dead_nodes(self) -> frozenset[int]:
        """Return the rids of all of this volume's nodes that this host can prove are dead."""
        try:
            names = os.listdir(self._directory)
        except OSError:
            return frozenset()
        found = (re.fullmatch(rf"{self._fsid:016x}\.([0-9a-f]{{16}})", name) for name in names)
        rids = (int(match[1], 16) for match in found if match and not _is_locked(f"{self._directory}/{match[0]}"))
        return frozenset(rid for rid in rids if self.look(rid).dead)

    def forget(self, rid: int, places: tuple[str, ...]) -> None:
        """Remove the lock file of a dead node that the volume on the devices `places` no longer refers to.

        If the node used other devices, the file is kept: they may hold a copy of the volume that still needs the proof.
        """
        path = self._directory / _file_name(self._fsid, rid)
        with contextlib.suppress(OSError, ValueError):
            if NodeRecord.parse(path.read_bytes()).places in ((), places):
                path.unlink()

    def _examine(self, rid: int, given_up: Callable[[], bool]) -> Verdict:
        if rid == self._own_rid:
            return _unknown("it is this node itself")
        path = self._directory / _file_name(self._fsid, rid)
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        except FileNotFoundError:
            return _unknown("this host has no record of it")
        except OSError as error:
            return _unknown(f"{path}: {error.strerror}")
        try:
            return self._judge(fd, rid, given_up)
        except (OSError, ValueError) as error:
            return _unknown(f"{path}: {error}")
        finally:
            os.close(fd)

    def _judge(self, fd: int, rid: int, given_up: Callable[[], bool]) -> Verdict:
        info = os.fstat(fd)
        if not stat.S_ISREG(info.st_mode) or info.st_uid not in (0, os.geteuid()):
            return _unknown("its record is not a regular file owned by this user or root")
        record = self._read(fd)
        if record.rid != rid or record.fsid != self._fsid:
            return _unknown("its record names another node")
        host = self._host or HostIdentity.current()
        if _lock_is_free(fd):
            return _verdict_of_free_lock(record, host, (info.st_dev, info.st_ino))
        if record.host.boot_id != host.boot_id:
            return _unknown("its lock is held on another host")
        if record.host.pid_namespace != host.pid_namespace:
            return _unknown("its processes are in another PID namespace")
        return self._kill(fd, info, given_up)

    def _kill(self, fd: int, info: os.stat_result, given_up: Callable[[], bool]) -> Verdict:
        start = self._clock()
        killed: list[int] = []
        while not _lock_is_free(fd):
            if given_up():
                return _unknown("the request was withdrawn")
            # Reread the record each time, because a newly forked process may have been added.
            for process in self._read(fd).processes:
                if process.pid not in killed and _kill_holder(process, info):
                    killed.append(process.pid)
            waited = self._clock() - start
            if not killed and waited > min(_UNRECORDED_TIMEOUT, self._deadline):
                return _unknown("its lock is held by a process that its record does not name")
            if waited > self._deadline:
                return _unknown(f"its lock is still held {waited:.0f} s after killing {_pids(killed)}")
            self._sleep(_POLL)
        if not killed:
            return _dead("its processes have just exited")
        return _dead(f"killed {_pids(killed)}")

    def _read(self, fd: int) -> NodeRecord:
        """Read the record, retrying if the read raced with an update."""
        for _ in range(5):
            try:
                return NodeRecord.parse(os.pread(fd, _RECORD_SIZE, 0))
            except ValueError:
                self._sleep(_POLL)
        return NodeRecord.parse(os.pread(fd, _RECORD_SIZE, 0))


def live_mounts(directory: Path, boot_id: str) -> Iterator[NodeRecord]:
    """Yield the records, readable by this user, of the live nodes that were started during boot `boot_id`."""
    with contextlib.suppress(OSError):
        for path in sorted(directory.iterdir()):
            if not path.name.startswith("."):
                record = _read_live(path)
                if record is not None and record.host.boot_id == boot_id:
                    yield record


def _read_live(path: Path) -> NodeRecord | None:
    """Return the record in the file at `path` if its lock is held, else None."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return None
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        with contextlib.suppress(OSError, ValueError):
            return NodeRecord.parse(os.pread(fd, _RECORD_SIZE, 0))
    except OSError:
        pass
    finally:
        os.close(fd)
    return None


def _verdict_of_free_lock(record: NodeRecord, host: HostIdentity, file: tuple[int, int]) -> Verdict:
    """Decide whether an unlocked lock file proves that its node is dead.

    The file proves nothing if it is a copy, for example in a cloned machine or container.
    """
    same_boot = record.host.boot_id == host.boot_id
    if same_boot and record.file in ((), file):
        return _dead("no process holds its lock")
    if same_boot and record.file[1:] != file[1:]:
        return _unknown("its record is a copy")
    if not same_boot and not record.host.is_same_machine(host):
        return _unknown("its record was written by another host")
    # A clone may have all the same IDs as its source, but the two cannot run at once with the same address.
    if record.address and not is_local(record.address):
        return _unknown(f"this host does not have its address {record.address}")
    if same_boot:
        return _dead("no process holds its lock")
    return Verdict(FenceOutcome.DEAD, "this host has rebooted since")


def _optional_text(path: str) -> str:
    with contextlib.suppress(OSError):
        return Path(path).read_text(errors="replace").strip()
    return ""


def _file_name(fsid: int, rid: int) -> str:
    return f"{fsid:016x}.{rid:016x}"


def _is_locked(path: str) -> bool:
    """Return True if the file is locked.  This is cheaper than getting a full verdict."""
    with contextlib.suppress(OSError):
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            return not _lock_is_free(fd)
        finally:
            os.close(fd)
    return False


def _lock_is_free(fd: int) -> bool:
    """Return True if no other open file description holds the lock.

    The test takes a shared lock, so that concurrent tests do not disturb each other.
    """
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    fcntl.flock(fd, fcntl.LOCK_UN)
    return True


def _kill_holder(process: Process, file: os.stat_result) -> bool:
    """Kill the process if its pid has not been reused and it has `file` open.  Return True if it was killed."""
    if process.pid in (0, 1, os.getpid()):
        return False
    return process.send_signal(signal.SIGKILL, lambda: _has_open(process.pid, file))


def _has_open(pid: int, file: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if os.path.samestat(entry.stat(), file):
                    return True
    return False


def _pids(killed: list[int]) -> str:
    return f"{'process' if len(killed) == 1 else 'processes'} {', '.join(map(str, killed))}"


def _dead(text: str) -> Verdict:
    return Verdict(FenceOutcome.DEAD, text, is_first_hand=True)


def _unknown(text: str) -> Verdict:
    return Verdict(FenceOutcome.UNKNOWN, text)


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(f"{value!r} is not a string")
    return value


def _number(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{value!r} is not a number")
    return value
