"""Model of persistent reservations after SPC-4 §5.12, behind image files, with the differences of real targets."""

import contextlib
import errno
import os
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from scoutfs.format.checksum import Buffer
from scoutfs.storage import SystemIO
from scoutfs.storage.reservations.logical_units import LogicalUnit
from scoutfs.storage.reservations.nvme import parse_nvme_state
from scoutfs.storage.reservations.ports import CommandFailed, Failure, Port
from scoutfs.storage.reservations.protocols import NVME, SCSI, Vocabulary
from scoutfs.storage.reservations.reservation_rules import ReservationError, Reserved, UnitState


@dataclass(frozen=True)
class Traits:
    """Ways in which a target differs from a SCSI device that has everything."""

    is_nvme: bool = False
    """A key belongs to a host, and so to all of its paths.  Registering the same key again is no conflict."""

    all_target_ports: tuple[str, ...] = ()
    """Ports of an array that applies a change of a key to all of them.  The path "a1-x" leads from "a1" to port "x"."""

    standby_port: str | None = None
    """The paths that end like this run only reservation commands."""

    lists_each_controller: bool = False
    """An NVMe report has each key once for each of two controllers."""

    refuses_second_reserve: bool = False
    """A request for the reservation that exists already is a conflict."""

    lacks_abort: bool = False
    """PREEMPT AND ABORT is an invalid field."""

    preempts_nobody: bool = False
    """Preempting a key that nobody has succeeds."""

    ignores_persistence: bool = False
    """A request to keep the keys across a restart succeeds, and has no effect."""

    refuses_persistence: bool = False
    """Such a request is an invalid field."""

    cannot_save_keys: bool = False
    """Each change of a key takes effect, and is then reported as failed."""

    max_keys: int | None = None
    """Further registrations are refused."""

    sysfs: Path = Path()
    """Directory with the files by which the device describes itself; see `describe_linux_target`."""


def describe_linux_target(directory: Path, product: str, cache: str = "write through") -> Path:
    """Write the files that sysfs has for a disk of Linux's SCSI target, and return their directory."""
    (directory / "device/scsi_disk/2:0:0:0").mkdir(parents=True)
    for name, text in (("vendor", "LIO-ORG "), ("model", f"{product:16}"), ("scsi_disk/2:0:0:0/cache_type", cache)):
        (directory / "device" / name).write_text(f"{text}\n")
    return directory


TARGETS = {
    # as tests/hosts/targets.py finds them
    "nvmet": Traits(is_nvme=True, refuses_second_reserve=True, ignores_persistence=True),
    "targetcli": Traits(cannot_save_keys=True),
    "tgt": Traits(lacks_abort=True, refuses_persistence=True),
    # after their guides and sources
    "ebs": Traits(is_nvme=True),
    "hyperdisk": Traits(is_nvme=True, lacks_abort=True, max_keys=8),
    "azure": Traits(lacks_abort=True),
    "spdk": Traits(is_nvme=True, preempts_nobody=True, refuses_persistence=True, max_keys=16),
    "nvme_specification": Traits(is_nvme=True, lists_each_controller=True),
    "old_spdk": Traits(is_nvme=True, lacks_abort=True, refuses_persistence=True, max_keys=16),
}


@dataclass
class Disk:
    """Logical unit, with a key for each registered nexus: a path from a host.

    The paths "a/1" and "a/2" are two logins of the iSCSI initiator "a", or two controllers of the NVMe host "a".
    On NVMe, the nexus is the host.

    forgotten: paths that are refused until they register anew.  On Linux's target, these are the other logins of an
        initiator that loses a key, unless no other initiator has one.
    """

    keys: dict[str, int] = field(default_factory=dict)
    reserved: Reserved = Reserved.NOT
    forgotten: set[str] = field(default_factory=set)
    is_persistent: bool = True

    def admits(self, path: str) -> bool:
        """Return True if a write through the path succeeds."""
        return self.reserved is Reserved.NOT or path in self.keys.keys() - self.forgotten


class Target:
    """Storage with a disk for each file."""

    def __init__(self) -> None:
        self.disks: defaultdict[int, Disk] = defaultdict(Disk)
        self.traits = Traits()

    def nexus(self, path: str) -> str:
        """Return the name under which the key of a path is registered."""
        return _initiator(path) if self.traits.is_nvme else path

    def lose_keys(self) -> None:
        """Restart without persistence."""
        self.disks.clear()

    def registered(self) -> set[int]:
        """Return the keys of all disks."""
        return {key for disk in self.disks.values() for key in disk.keys.values()}


class Initiator(SystemIO):
    """Host whose reads, writes and reservations go to a target.

    paths: those that work; writes take the last one
    before: called before each command; it fails the command by raising OSError
    """

    def __init__(self, target: Target, *paths: str) -> None:
        self.target, self.paths = target, list(paths)
        self.before: Callable[[], None] = lambda: None

    def logical_unit(self, fd: int, path: str) -> ModelUnit:
        return ModelUnit(self, os.fstat(fd).st_ino, path)

    def pread(self, fd: int, buffer: memoryview, offset: int) -> int:
        self.before()
        return super().pread(fd, buffer, offset)

    def pwrite(self, fd: int, buffer: memoryview, offset: int, *, durable: bool = False) -> int:
        return self.pwritev(fd, [buffer], offset)

    def pwritev(self, fd: int, parts: Sequence[Buffer], offset: int, *, durable: bool = False) -> int:
        self.before()
        if not self.target.disks[os.fstat(fd).st_ino].admits(self.target.nexus(self.paths[-1])):
            raise OSError(errno.EBADE, os.strerror(errno.EBADE))
        return super().pwritev(fd, parts, offset)


class ModelUnit(LogicalUnit):
    """The real unit, with the paths of an `Initiator` in place of those in sysfs."""

    def __init__(self, host: Initiator, number: int, name: str) -> None:
        super().__init__(name, -1, host.target.traits.sysfs, is_multipath=False)
        self._host, self._number = host, number

    def paths(self) -> frozenset[str]:
        return frozenset(self._host.paths)

    def vocabulary(self) -> Vocabulary:
        return NVME if self._host.target.traits.is_nvme else SCSI

    def initiators(self) -> frozenset[str]:
        return frozenset(_initiator(path) for path in self._host.paths if "/" in path)

    def _pause(self, seconds: float) -> None:
        pass

    def takes_write(self, path: str) -> bool | None:
        standby = self._host.target.traits.standby_port
        if standby and path.endswith(standby):
            return None
        return self._disk().admits(self._host.target.nexus(path))

    @contextlib.contextmanager
    def _port(self, path: str) -> Iterator[Port]:
        target = self._host.target
        yield _Port(self._disk(), target.nexus(path), target.traits)

    def _disk(self) -> Disk:
        try:
            self._host.before()
        except OSError as error:
            # not an OSError, after which the unit would send the command again
            raise ReservationError(str(error)) from error
        return self._host.target.disks[self._number]


class _Port:
    def __init__(self, disk: Disk, nexus: str, traits: Traits) -> None:
        self._disk, self._nexus, self._traits = disk, nexus, traits

    def read(self) -> UnitState:
        if not self._traits.is_nvme:
            return UnitState(self._disk.reserved, tuple(self._disk.keys.values()))
        controllers = range(2 if self._traits.lists_each_controller else 1)
        entries = [
            struct.pack("<H6xQ16s32x", 2 * index + controller, key, host.encode())
            for index, (host, key) in enumerate(self._disk.keys.items())
            for controller in controllers
        ]
        kind = {Reserved.NOT: 0, Reserved.OTHERWISE: 1, Reserved.FOR_REGISTRANTS: 5}[self._disk.reserved]
        return parse_nvme_state(struct.pack("<4xBH57x", kind, len(entries)) + b"".join(entries), is_extended=True)

    def is_persistent(self) -> bool:
        return self._disk.is_persistent and not self._traits.ignores_persistence

    def register(self, key: int, *, replace: bool, persistent: bool) -> None:
        with self._changing_keys(persistent):
            if self._nexus in self._disk.keys:
                _require(replace or (self._traits.is_nvme and self._has(key)))
            elif len(self._disk.keys) == self._traits.max_keys:
                raise CommandFailed(Failure.OTHER, "insufficient registration resources")
            self._disk.keys |= dict.fromkeys(self._affected(), key)

    def change(self, key: int, new: int, *, persistent: bool) -> None:
        with self._changing_keys(persistent):
            _require(self._has(key))
            self._disk.keys |= dict.fromkeys(self._affected(), new)

    def unregister(self, key: int, *, persistent: bool) -> None:
        with self._changing_keys(persistent):
            _require(self._has(key))
            _remove(self._disk, self._affected())

    def reserve(self, key: int) -> None:
        _require(self._has(key) and self._disk.reserved is not Reserved.OTHERWISE)
        _require(self._disk.reserved is Reserved.NOT or not self._traits.refuses_second_reserve)
        self._disk.reserved = Reserved.FOR_REGISTRANTS

    def preempt(self, key: int, victim: int) -> None:
        if self._traits.lacks_abort:
            raise CommandFailed(Failure.UNSUPPORTED, "invalid field")
        _require(self._has(key) and self._nexus not in self._disk.forgotten)
        victims = [nexus for nexus, found in self._disk.keys.items() if found == victim]
        _require(bool(victims) or self._traits.preempts_nobody)
        _remove(self._disk, victims)

    def _affected(self) -> list[str]:
        start, _, port = self._nexus.rpartition("-")
        ports = self._traits.all_target_ports
        return [f"{start}-{each}" for each in ports] if port in ports else [self._nexus]

    def _has(self, key: int) -> bool:
        return self._disk.keys.get(self._nexus) == key

    @contextlib.contextmanager
    def _changing_keys(self, persistent: bool) -> Iterator[None]:
        if persistent and self._traits.refuses_persistence:
            raise CommandFailed(Failure.UNSUPPORTED, "invalid field")
        yield
        if self._traits.cannot_save_keys:
            raise CommandFailed(Failure.OTHER, "logical unit communication failure")
        # the last request counts for all keys
        self._disk.is_persistent = persistent


def _require(condition: bool) -> None:
    if not condition:
        raise CommandFailed(Failure.CONFLICT, "reservation conflict")


def _remove(disk: Disk, paths: list[str]) -> None:
    for path in paths:
        del disk.keys[path]
        disk.forgotten.discard(path)
    if len({_initiator(path) for path in disk.keys}) > 1:
        disk.forgotten |= {path for path in disk.keys if _initiator(path) in map(_initiator, paths)}
    else:
        disk.forgotten.clear()
    if not disk.keys:
        disk.reserved = Reserved.NOT


def _initiator(path: str) -> str:
    return path.partition("/")[0]
