"""Persistent reservations of SCSI and NVMe devices, through the ioctls of Linux (linux/pr.h).

Linux 6.1 has no ioctl that reads keys, so the state is read with a command of the device.  On a multipath device, each
path gets its own commands: the device mapper fails a registration, and removes all others, if one path is down.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import stat
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.reservation_rules import ReservationError, Reserved, UnitState
from scoutfs.format.block import SMALL_BLOCK_SIZE, SUPER_BLKNO

_IOC_PR_REGISTER = 0x401870C8
_IOC_PR_RESERVE = 0x401070C9
_IOC_PR_PREEMPT_ABORT = 0x401870CC
_IGNORE_KEY = 1
_ALL_REGISTRANTS = 5
"""The type "write exclusive, all registrants" for Linux and for NVMe."""

_SG_IO = 0x2285
_SG_HEADER = struct.Struct("@iiBBHIPPPIIiPBBBBHHiII0P")
_SG_FROM_DEVICE = -3
_PERSISTENT_RESERVE_IN, _READ_KEYS, _READ_RESERVATION, _REPORT_CAPABILITIES = 0x5E, 0, 1, 2
_SCSI_ALL_REGISTRANTS = 7

_NVME_IOCTL_ID = 0x4E40
_NVME_IOCTL_IO_CMD = 0xC0484E43
_NVME_COMMAND = struct.Struct("=BBH3I2Q10I")
_NVME_REGISTER, _NVME_REPORT, _NVME_UNREGISTER = 0x0D, 0x0E, 1

_UNUSED_OFFSET = (SUPER_BLKNO - 1) * SMALL_BLOCK_SIZE
_ANSWER_SIZE = 8192
_TIMEOUT_MS = 10_000

_ATTEMPTS = 5
"""A device fails one command for each unit attention that it has to report."""

_Result = TypeVar("_Result")


class NoReservations(ScoutfsError):
    """A device is of a kind that has no persistent reservations of its own (EOPNOTSUPP)."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path} {reason}", errno.EOPNOTSUPP)


def logical_unit(fd: int, path: str) -> LogicalUnit:
    """Return the unit behind the open device `path`, without a command to it.  Raises NoReservations."""
    status = os.fstat(fd)
    if not stat.S_ISBLK(status.st_mode):
        raise NoReservations(path, "is a file")
    return unit_in(Path(f"/sys/dev/block/{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"), fd, path)


def unit_in(directory: Path, fd: int, path: str) -> LogicalUnit:
    """Return the unit of the block device with this directory in sysfs.  Raises NoReservations."""
    whole = "and a reservation covers the whole device"
    if (directory / "partition").exists():
        raise NoReservations(path, f"is a partition, {whole}")
    # of the targets of the device mapper, only multipath has queues
    is_multipath = (directory / "dm").exists() and (directory / "mq").exists()
    if not is_multipath and any((directory / "slaves").glob("*")):
        raise NoReservations(path, f"is a logical volume or another mapping, {whole}")
    if not is_multipath and not _is_nvme(directory) and not (directory / "device/scsi_disk").exists():
        raise NoReservations(path, "is neither a SCSI nor an NVMe device")
    return LogicalUnit(path, fd, directory, is_multipath=is_multipath)


class LogicalUnit:
    """SCSI logical unit or NVMe namespace; see `reservation_rules.Unit` for the methods.  Thread-safe."""

    def __init__(self, name: str, fd: int, directory: Path, *, is_multipath: bool) -> None:
        self.name = name
        self._fd, self._directory, self._is_multipath = fd, directory, is_multipath

    def paths(self) -> frozenset[str]:
        """Return the names in /dev of the paths that work.  A command to any other would block."""
        if not self._is_multipath:
            return frozenset({self._directory.resolve().name})
        found = set()
        for path in (self._directory / "slaves").glob("*"):
            with contextlib.suppress(OSError):
                if (path / "device/state").read_text().strip() in ("running", "live"):
                    found.add(path.name)
        return frozenset(found)

    def initiators(self) -> frozenset[str]:
        """Return the iSCSI initiator names of all paths, even of those that are down."""
        found = set()
        for disk in (self._directory / "slaves").glob("*") if self._is_multipath else [self._directory]:
            # the directory of a disk is below its logical unit, target and session
            for name in disk.resolve().glob("../../../../iscsi_session/*/initiatorname"):
                with contextlib.suppress(OSError):
                    found.add(name.read_text(errors="replace").strip())
        return frozenset(found - {"", "(null)"})

    def read(self) -> UnitState:
        """Return the present state."""
        return self._on_any_path("reading its reservation", lambda port: port.read())

    def register(self, path: str, key: int, *, replace: bool) -> None:
        """Register `key` for a path, and ask the device to keep all keys through a loss of power."""
        self._on_path(path, "registering a key", lambda port: port.register(key, replace=replace))

    def change(self, path: str, key: int, new: int) -> None:
        """Give another key to a path."""
        argument = struct.pack("=QQII", key, new, 0, 0)
        self._on_path(path, "changing a key", lambda port: port.control(_IOC_PR_REGISTER, argument))

    def unregister(self, path: str, key: int) -> None:
        """Remove the registration of a path."""
        self._on_path(path, "removing a key", lambda port: port.unregister(key))

    def reserve(self, key: int) -> None:
        """Reserve the unit for all registrants."""
        argument = struct.pack("=QII", key, _ALL_REGISTRANTS, 0)
        self._on_any_path("reserving it", lambda port: port.control(_IOC_PR_RESERVE, argument))

    def preempt(self, key: int, victim: int) -> None:
        """Remove `victim` from all paths of all hosts, and abort their commands."""
        argument = struct.pack("=QQII", key, victim, _ALL_REGISTRANTS, 0)
        self._on_any_path("preempting a key", lambda port: port.control(_IOC_PR_PREEMPT_ABORT, argument))

    def takes_write(self, path: str) -> bool:
        """Write an unused block with its own contents through a path; return False for a reservation conflict."""
        try:
            fd = os.open(f"/dev/{path}", os.O_RDWR | os.O_DIRECT | os.O_CLOEXEC)
            try:
                with mmap.mmap(-1, SMALL_BLOCK_SIZE) as block:
                    os.preadv(fd, [block], _UNUSED_OFFSET)
                    os.pwrite(fd, block, _UNUSED_OFFSET)
            finally:
                os.close(fd)
        except OSError as error:
            if error.errno != errno.EBADE:
                raise ReservationError(f"{self.name}: writing through {path}: {error.strerror}") from error
            return False
        return True

    def promises_to_keep_keys(self) -> bool:
        """Return True if the device says that its present keys survive a loss of power."""
        with contextlib.suppress(ReservationError):
            return self._on_any_path("reading its capabilities", lambda port: port.is_persistent())
        return False

    def _on_any_path(self, doing: str, command: Callable[[_Port], _Result]) -> _Result:
        failure = ReservationError(f"{self.name}: {doing}: no path works")
        for path in sorted(self.paths()):
            try:
                return self._on_path(path, doing, command)
            except ReservationError as error:
                failure = error
        raise failure

    def _on_path(self, path: str, doing: str, command: Callable[[_Port], _Result]) -> _Result:
        reason = ""
        for _ in range(_ATTEMPTS):
            try:
                with self._port(path) as port:
                    return command(port)
            except OSError as error:
                reason = error.strerror or str(error)
                if path not in self.paths():
                    break
        raise ReservationError(f"{self.name}: {doing}{f' through {path}' if self._is_multipath else ''}: {reason}")

    @contextlib.contextmanager
    def _port(self, path: str) -> Iterator[_Port]:
        if not self._is_multipath:
            yield (_NvmePort if _is_nvme(self._directory) else _Port)(self._fd)
            return
        # not for writing: udev probes a device after each close of a writer
        fd = os.open(f"/dev/{path}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            yield (_NvmePort if _is_nvme(self._directory / "slaves" / path) else _Port)(fd)
        finally:
            os.close(fd)


def parse_scsi_state(keys: bytes, reservation: bytes) -> UnitState:
    """Decode the data of READ KEYS and READ RESERVATION (SPC-4 §6.15).  Raises OSError if it is incomplete."""
    length = int.from_bytes(keys[4:8], "big")
    if length % 8 or 8 + length > len(keys):
        raise OSError(errno.EOVERFLOW, "the list of keys is incomplete")
    reserved = Reserved.NOT
    if any(reservation[4:8]):
        reserved = Reserved.FOR_REGISTRANTS if reservation[21] == _SCSI_ALL_REGISTRANTS else Reserved.OTHERWISE
    return UnitState(reserved, struct.unpack_from(f">{length // 8}Q", keys, 8))


def parse_nvme_state(report: bytes, *, is_extended: bool) -> UnitState:
    """Decode the data of Reservation Report (NVMe 2.0 §7.5).  Raises OSError if it is incomplete."""
    kind, count = struct.unpack_from("<BH", report, 4)
    size, key_at = (64, 8) if is_extended else (24, 16)
    if (count + 1) * size > len(report):
        raise OSError(errno.EOVERFLOW, "the list of keys is incomplete")
    keys = tuple(struct.unpack_from("<Q", report, (index + 1) * size + key_at)[0] for index in range(count))
    return UnitState({0: Reserved.NOT, _ALL_REGISTRANTS: Reserved.FOR_REGISTRANTS}.get(kind, Reserved.OTHERWISE), keys)


class _Port:
    """Open path to a SCSI device.  The methods raise OSError."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def control(self, request: int, argument: bytes) -> bytes:
        """Run an ioctl, and return its argument afterwards."""
        buffer = bytearray(argument)
        # a refusal is a positive result, whose meaning differs between kernels
        if result := fcntl.ioctl(self._fd, request, buffer):
            raise OSError(errno.EIO, f"the device refused the command with result {result:#x}")
        return bytes(buffer)

    def register(self, key: int, *, replace: bool) -> None:
        self.control(_IOC_PR_REGISTER, struct.pack("=QQII", 0, key, _IGNORE_KEY if replace else 0, 0))

    def unregister(self, key: int) -> None:
        self.control(_IOC_PR_REGISTER, struct.pack("=QQII", key, 0, 0, 0))

    def read(self) -> UnitState:
        while True:
            reservation, keys = self._reserve_in(_READ_RESERVATION), self._reserve_in(_READ_KEYS)
            # the generation, which changes with the keys
            if keys[:4] == reservation[:4]:
                return parse_scsi_state(keys, reservation)

    def is_persistent(self) -> bool:
        """Return the bit PTPL_A (SPC-4 §6.15.4)."""
        return bool(self._reserve_in(_REPORT_CAPABILITIES)[3] & 1)

    def _reserve_in(self, action: int) -> bytes:
        command = ctypes.create_string_buffer(struct.pack(">BB5xHx", _PERSISTENT_RESERVE_IN, action, _ANSWER_SIZE))
        data, sense = ctypes.create_string_buffer(_ANSWER_SIZE), ctypes.create_string_buffer(32)
        sizes = (ord("S"), _SG_FROM_DEVICE, 10, len(sense), 0, len(data))
        header = _SG_HEADER.pack(*sizes, *map(ctypes.addressof, (data, command, sense)), _TIMEOUT_MS, *[0] * 12)
        status, _, _, _, host_status, driver_status = _SG_HEADER.unpack(self.control(_SG_IO, header))[13:19]
        if status or host_status or driver_status:
            codes = f"status {status:#x}, host status {host_status:#x}, sense data {sense.raw[:14].hex()}"
            raise OSError(errno.EIO, f"the command failed with {codes}")
        return data.raw


class _NvmePort(_Port):
    """Open path to an NVMe namespace.  Linux's ioctl replaces a key only if it gets an old one, and removes none."""

    def register(self, key: int, *, replace: bool) -> None:
        try:
            super().register(key, replace=False)
        except OSError:
            if not replace:
                raise
            self.control(_IOC_PR_REGISTER, struct.pack("=QQII", key, key, _IGNORE_KEY, 0))

    def unregister(self, key: int) -> None:
        self._command(_NVME_REGISTER, struct.pack("<QQ", key, 0), _NVME_UNREGISTER, 0)

    def read(self) -> UnitState:
        report, is_extended = self._report()
        return parse_nvme_state(report, is_extended=is_extended)

    def is_persistent(self) -> bool:
        """Return the field PTPLS (NVMe 2.0 §7.5)."""
        return self._report()[0][9] == 1

    def _report(self) -> tuple[bytes, bool]:
        dwords = _ANSWER_SIZE // 4 - 1
        # the size of the host identifier decides which form the controller accepts
        with contextlib.suppress(OSError):
            return self._command(_NVME_REPORT, bytes(_ANSWER_SIZE), dwords, 1), True
        return self._command(_NVME_REPORT, bytes(_ANSWER_SIZE), dwords, 0), False

    def _command(self, opcode: int, data: bytes, dword10: int, dword11: int) -> bytes:
        buffer = ctypes.create_string_buffer(data, len(data))
        head = (opcode, 0, 0, fcntl.ioctl(self._fd, _NVME_IOCTL_ID), 0, 0, 0, ctypes.addressof(buffer), 0, len(data))
        self.control(_NVME_IOCTL_IO_CMD, _NVME_COMMAND.pack(*head, dword10, dword11, 0, 0, 0, 0, _TIMEOUT_MS, 0))
        return buffer.raw


def _is_nvme(directory: Path) -> bool:
    return (directory / "nsid").exists()
