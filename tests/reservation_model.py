"""Model of persistent reservations after SPC-4 §5.12, behind image files."""

from __future__ import annotations

import errno
import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from scoutfs.fencing.reservation_rules import ReservationError, Reserved, UnitState
from scoutfs.format.checksum import Buffer
from scoutfs.storage import SystemIO


@dataclass
class Disk:
    """Logical unit, with a key for each registered nexus: a path from a host.

    The paths "a/1" and "a/2" are two logins of the iSCSI initiator "a".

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

    def logical_unit(self, fd: int, path: str) -> _Unit:
        return _Unit(self, os.fstat(fd).st_ino, path)

    def pread(self, fd: int, buffer: memoryview, offset: int) -> int:
        self.before()
        return super().pread(fd, buffer, offset)

    def pwrite(self, fd: int, buffer: memoryview, offset: int, *, durable: bool = False) -> int:
        return self.pwritev(fd, [buffer], offset)

    def pwritev(self, fd: int, parts: Sequence[Buffer], offset: int, *, durable: bool = False) -> int:
        self.before()
        if not self.target.disks[os.fstat(fd).st_ino].admits(self.paths[-1]):
            raise OSError(errno.EBADE, os.strerror(errno.EBADE))
        return super().pwritev(fd, parts, offset)


class _Unit:
    def __init__(self, host: Initiator, number: int, name: str) -> None:
        self._host, self._number, self.name = host, number, name

    def paths(self) -> frozenset[str]:
        return frozenset(self._host.paths)

    def initiators(self) -> frozenset[str]:
        return frozenset(_initiator(path) for path in self._host.paths if "/" in path)

    def read(self) -> UnitState:
        disk = self._command()
        return UnitState(disk.reserved, tuple(disk.keys.values()))

    def register(self, path: str, key: int, *, replace: bool) -> None:
        disk = self._command()
        _require(replace or path not in disk.keys)
        disk.keys[path] = key

    def change(self, path: str, key: int, new: int) -> None:
        disk = self._command()
        _require(disk.keys.get(path) == key)
        disk.keys[path] = new

    def unregister(self, path: str, key: int) -> None:
        disk = self._command()
        _require(disk.keys.get(path) == key)
        _remove(disk, [path])

    def reserve(self, key: int) -> None:
        disk = self._command_of(key)
        _require(disk.reserved is not Reserved.OTHERWISE)
        disk.reserved = Reserved.FOR_REGISTRANTS

    def preempt(self, key: int, victim: int) -> None:
        disk = self._command_of(key)
        _require(victim in disk.keys.values() and not disk.forgotten.issuperset(self._host.paths))
        _remove(disk, [path for path, found in disk.keys.items() if found == victim])

    def takes_write(self, path: str) -> bool:
        return self._command().admits(path)

    def promises_to_keep_keys(self) -> bool:
        return self._command().is_persistent

    def _command_of(self, key: int) -> Disk:
        disk = self._command()
        _require(any(disk.keys.get(path) == key for path in self._host.paths))
        return disk

    def _command(self) -> Disk:
        try:
            self._host.before()
        except OSError as error:
            raise ReservationError(str(error)) from error
        return self._host.target.disks[self._number]


def _require(condition: bool) -> None:
    if not condition:
        raise ReservationError("reservation conflict")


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
