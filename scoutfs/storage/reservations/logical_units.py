"""Persistent reservations of SCSI and NVMe block devices.

Commands are sent directly to the device.  The ioctls in linux/pr.h would hide the device's reason for a refusal, always
request persistence, and cannot read keys on Linux 6.1.  On a multipath device, commands are sent to each path
separately: if one path is down, the device mapper would fail the registration and undo it on all other paths.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import stat
import struct
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE, SUPER_BLKNO
from scoutfs.storage.reservations.nvme import NvmePort
from scoutfs.storage.reservations.ports import CommandFailed, Failure, Port
from scoutfs.storage.reservations.protocols import NVME, SCSI, Vocabulary
from scoutfs.storage.reservations.reservation_rules import (
    NotSupported,
    ReservationConflict,
    ReservationError,
    UnitState,
)
from scoutfs.storage.reservations.scsi import ScsiPort

_UNUSED_OFFSET = (SUPER_BLKNO - 1) * SMALL_BLOCK_SIZE

_ATTEMPTS = 5
"""Number of attempts per command.  A device fails one command for each pending unit attention."""

_PAUSE = 0.02
"""Seconds by which the pause grows from attempt to attempt.  It is short, because writes wait for a registration."""

_TAKEOVER_PAUSES = (0.25, 0.25, 0.5, 0.5, 1.0, 1.0, 1.0, 1.0, 1.0)
"""Seconds between rounds while no path works and one is busy.  They leave a fence half of its 15 seconds."""

_NOT_RUN = {Failure.BUSY: 1, Failure.ATTENTION: 2}
"""The failures after which nothing has changed, ranked by how little they tell."""

_FINAL_ERRORS = {Failure.CONFLICT: ReservationConflict, Failure.UNSUPPORTED: NotSupported}
"""The exception class for each kind of failure that a retry cannot fix."""

_NAME_FILES = (
    # In sysfs, a SCSI disk is nested under its logical unit, its target and its session.
    "../../../../iscsi_session/*/initiatorname",
    # The parent device of an NVMe namespace is its controller or, with native multipath, the subsystem.
    "device/hostid",
    "device/nvme*/hostid",
)
_NO_NAMES = frozenset({"", "(null)", "00000000-0000-0000-0000-000000000000"})

_LINUX_TARGET = (("device/vendor", "LIO-ORG"), ("device/wwid", "naa.6001405"))
"""Files in sysfs, and how they begin for a disk of Linux's SCSI target.  An appliance may have changed either."""

_DM_CONTROL = "/dev/mapper/control"
_DM_TABLE_STATUS = 0xC138FD0C
_DM_NOFLUSH = 1 << 11
_DM_HEADER = struct.Struct("=3I2I4x4xI8x8x128s136x")
"""struct dm_ioctl: version, size of the buffer, start of the data, flags, and name."""
_DM_ANSWER = struct.Struct("=16x2I")
"""The start of the data and the number of targets in the same structure."""

_SAFE_BACKSTORE = (
    "unmount and log out on all hosts, delete the backstore after noting its wwn, run"
    " 'targetcli /backstores/fileio create NAME DISK write_back=false wwn=WWN' and"
    " 'targetcli /backstores/fileio/NAME set attribute emulate_model_alias=0', create its LUN again, and run"
    " 'targetcli saveconfig'"
)


class NoReservations(ScoutfsError):
    """This kind of device does not support persistent reservations (EOPNOTSUPP)."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path} {reason}", errno.EOPNOTSUPP)


def logical_unit(fd: int, path: str) -> LogicalUnit:
    """Return the logical unit for the device `path`, open as `fd`.  Sends no command.  Raises NoReservations."""
    status = os.fstat(fd)
    if not stat.S_ISBLK(status.st_mode):
        raise NoReservations(path, "is a file")
    return unit_in(Path(f"/sys/dev/block/{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"), fd, path)


def unit_in(directory: Path, fd: int, path: str) -> LogicalUnit:
    """Return the logical unit for the block device with the given sysfs directory.  Raises NoReservations."""
    whole = "and a reservation covers the whole device"
    if (directory / "partition").exists():
        raise NoReservations(path, f"is a partition, {whole}")
    is_multipath = _is_multipath(directory)
    if not is_multipath and any((directory / "slaves").glob("*")):
        raise NoReservations(path, f"is a logical volume or another mapping, {whole}")
    if not is_multipath and not _is_nvme(directory) and not (directory / "device/scsi_disk").exists():
        raise NoReservations(path, "is neither a SCSI nor an NVMe device")
    return LogicalUnit(path, fd, directory, is_multipath=is_multipath)


class LogicalUnit:
    """A SCSI logical unit or NVMe namespace.  Implements `reservation_rules.Unit`.  Thread-safe."""

    def __init__(self, name: str, fd: int, directory: Path, *, is_multipath: bool) -> None:
        self.name = name
        self._fd = fd
        self._directory = directory
        self._is_multipath = is_multipath

    def paths(self) -> frozenset[str]:
        """Return the names in /dev of the working paths.  A command sent to a failed path would block."""
        if not self._is_multipath:
            return frozenset({self._directory.resolve().name})
        found = set()
        for path in (self._directory / "slaves").glob("*"):
            with contextlib.suppress(OSError):
                if (path / "device/state").read_text().strip() in ("running", "live"):
                    found.add(path.name)
        return frozenset(found)

    def vocabulary(self) -> Vocabulary:
        """Return the terms that messages should use for this device: those of SCSI or of NVMe."""
        return NVME if any(map(_is_nvme, self._disks())) else SCSI

    def initiators(self) -> frozenset[str]:
        """Return the iSCSI initiator names or NVMe host IDs of all paths, including paths that are down."""
        found = set()
        for disk in self._disks():
            for name in (file for pattern in _NAME_FILES for file in disk.resolve().glob(pattern)):
                with contextlib.suppress(OSError):
                    found.add(name.read_text(errors="replace").strip())
        return frozenset(found - _NO_NAMES)

    def read(self) -> UnitState:
        """Read the current reservation and the registered keys."""
        return self._on_any_path("reading its reservation", lambda port: port.read())

    def register(self, path: str, key: int, *, replace: bool) -> None:
        """Register `key` for a path."""
        self._set_key(
            path, "registering a key", lambda port, keep: port.register(key, replace=replace, persistent=keep)
        )

    def change(self, path: str, key: int, new: int) -> None:
        """Replace the key of a path with `new`."""
        self._set_key(path, "changing a key", lambda port, keep: port.change(key, new, persistent=keep))

    def unregister(self, path: str, key: int) -> None:
        """Remove the registration of a path."""
        self._set_key(path, "removing a key", lambda port, keep: port.unregister(key, persistent=keep))

    def reserve(self, key: int) -> None:
        """Reserve the unit for all registrants."""
        self._on_any_path("reserving it", lambda port: port.reserve(key))

    def preempt(self, key: int, victim: int) -> None:
        """Remove the key `victim` from all paths of all hosts, and abort its in-flight commands if the target can."""
        self._on_any_path("preempting a key", lambda port: port.preempt(key, victim))

    def takes_write(self, path: str) -> bool | None:
        """Rewrite an unused block through a path.  Return False on a conflict, and None for a standby path."""
        try:
            fd = os.open(f"/dev/{path}", os.O_RDWR | os.O_DIRECT | os.O_CLOEXEC)
            try:
                with mmap.mmap(-1, SMALL_BLOCK_SIZE) as block:
                    os.preadv(fd, [block], _UNUSED_OFFSET)
                    os.pwrite(fd, block, _UNUSED_OFFSET)
            finally:
                os.close(fd)
        except OSError as error:
            if error.errno == errno.EBADE:
                return False
            with contextlib.suppress(ReservationError):
                if self._on_path(path, "testing it", lambda port: port.is_standby()):
                    return None
            raise ReservationError(f"{self.name}: writing through {path}: {error.strerror}") from error
        return True

    def check_cache(self) -> None:
        """Make Linux flush the write cache of the device, or raise ReservationError.  Call this with a registered key.

        SPC-3 refuses MODE SENSE to a host without a key.  If Linux finds the device then, it assumes that there is no
        cache, and drops all flushes.
        """
        unflushed = [disk for disk in (*self._disks(), self._directory) if _drops_flushes(disk)]
        try:
            if not unflushed or not self._on_any_path("reading its cache mode", lambda port: port.caches_writes()):
                return
        except ReservationError:
            return  # The device has no such mode page, or fails anyway.
        for disk in unflushed:
            if disk.resolve().name in self.paths():
                with contextlib.suppress(OSError):
                    (disk / "device/rescan").write_text("1")
        # A multipath device takes over the mode of its paths only when its table is loaded.
        if _drops_flushes(self._directory):
            remedy = "run 'multipath -r'" if self._is_multipath else "remove any rule that sets its cache mode in sysfs"
            text = "it has a write cache, but Linux takes it for write-through and would never flush it"
            raise ReservationError(f"{self.name}: {text}: {remedy}, and try again")

    def promises_to_keep_keys(self) -> bool:
        """Return True if the device reports that its current keys will survive a power loss."""
        with contextlib.suppress(ReservationError):
            return self._on_any_path("reading its capabilities", lambda port: port.is_persistent())
        return False

    def is_linux_target(self) -> bool:
        """Return True if Linux's SCSI target serves the unit, so that `preempt` aborts no commands."""
        return any(map(_is_linux_target, self._disks()))

    def backstore_risk(self) -> str:
        """Return how the backstore of the target may lose synced data, with the remedy, or "" (spec 07 §11.1)."""
        for disk in filter(_is_linux_target, self._disks()):
            if risk := _backstore_risk(disk):
                return f"{self.name}: Linux's SCSI target {risk}: {_SAFE_BACKSTORE}"
        return ""

    def _disks(self) -> list[Path]:
        """Return the directories in sysfs of all paths."""
        return list((self._directory / "slaves").glob("*")) if self._is_multipath else [self._directory]

    def _set_key(self, path: str, doing: str, command: Callable[[Port, bool], None]) -> None:
        """Run a registration command, requesting persistence through power loss if the device supports it."""
        try:
            self._on_path(path, doing, lambda port: command(port, True))
        except NotSupported:
            # Fall back only for this error, because the command turns persistence off for the keys of all hosts.
            self._on_path(path, doing, lambda port: command(port, False))

    def _on_any_path[Result](self, doing: str, command: Callable[[Port], Result]) -> Result:
        """Try each path, and again for as long as one is busy.  A path that works is never kept waiting for that."""
        pauses = iter(_TAKEOVER_PAUSES)
        while True:
            errors = []
            for path in sorted(self.paths()):
                try:
                    return self._on_path(path, doing, command)
                except ReservationError as error:
                    errors.append(error)
            if not errors:
                raise ReservationError(f"{self.name}: {doing}: no path works")
            is_busy = any(_failure_of(error.__cause__) is Failure.BUSY for error in errors)
            if not is_busy or (pause := next(pauses, None)) is None:
                # Prefer any other error to a conflict, which a path also reports when it simply has no key.
                raise min(errors, key=lambda error: isinstance(error, ReservationConflict))
            self._pause(pause)

    def _on_path[Result](self, path: str, doing: str, command: Callable[[Port], Result]) -> Result:
        errors: list[OSError] = []
        for attempt in range(_ATTEMPTS):
            if errors and _failure_of(errors[-1]) is not Failure.ATTENTION:
                self._pause(attempt * _PAUSE)
            try:
                with self._port(path) as port:
                    return command(port)
            except OSError as error:
                errors.append(error)
                if _failure_of(error) in _FINAL_ERRORS or path not in self.paths():
                    break
        # Report the first attempt that the device may have run.  If that took effect despite the error, the retry
        # failed with a misleading conflict.
        cause = min(errors, key=lambda error: _NOT_RUN.get(_failure_of(error), 0))
        where = f" through {path}" if self._is_multipath else ""
        kind = _FINAL_ERRORS.get(_failure_of(cause), ReservationError)
        raise kind(f"{self.name}: {doing}{where}: {cause.strerror or cause}") from cause

    def _pause(self, seconds: float) -> None:
        time.sleep(seconds)

    @contextlib.contextmanager
    def _port(self, path: str) -> Iterator[Port]:
        kind: Callable[[int], Port] = NvmePort
        if self.vocabulary() is SCSI:
            kind = partial(ScsiPort, is_linux_target=self.is_linux_target())
        if not self._is_multipath:
            yield kind(self._fd)
            return
        # Open read-only, because udev probes a device whenever a writer closes it.
        fd = os.open(f"/dev/{path}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            yield kind(fd)
        finally:
            os.close(fd)


def _failure_of(error: BaseException | None) -> Failure:
    return error.failure if isinstance(error, CommandFailed) else Failure.OTHER


def _is_multipath(directory: Path) -> bool:
    """Multipath is the only device-mapper target that has request queues, but it has none with `queue_mode bio`."""
    if not (directory / "dm").exists() or any(directory.glob("slaves/*/partition")):
        return False
    # multipathd marks its maps.  Only root can ask for the table of another one.
    if (directory / "mq").exists() or _attribute(directory, "dm/uuid").startswith("mpath-"):
        return True
    request = bytearray(1 << 14)
    name = os.fsencode(_attribute(directory, "dm/name"))
    _DM_HEADER.pack_into(request, 0, 4, 0, 0, len(request), _DM_HEADER.size, _DM_NOFLUSH, name)
    try:
        with open(_DM_CONTROL, "rb", buffering=0) as control:
            fcntl.ioctl(control, _DM_TABLE_STATUS, request)
    except OSError:
        return False
    start, targets = _DM_ANSWER.unpack_from(request)
    return bool(targets == 1 and request.startswith(b"multipath\0", start + 24))  # the type in struct dm_target_spec


def _drops_flushes(directory: Path) -> bool:
    return _attribute(directory, "queue/write_cache") == "write through"


def _is_linux_target(directory: Path) -> bool:
    return any(_attribute(directory, name).startswith(prefix) for name, prefix in _LINUX_TARGET)


def _backstore_risk(directory: Path) -> str:
    """Judge a disk of Linux's SCSI target by its product ID and its write cache bit.

    The target cannot abort a write that hangs in its own disk.  Only fileio keeps later writes to the same block behind
    it, in the page cache.  The product ID is the type of the backstore, unless emulate_model_alias makes it the name.
    """
    hung_write = "a fenced host's hung write can overwrite synced data"
    product = _attribute(directory, "device/model")
    if product == "IBLOCK":
        return f"uses a block backstore, on which {hung_write}"
    if product != "FILEIO":
        return f"does not show the type of the backstore {product!r}, and unless that is fileio, {hung_write}"
    if _attribute(directory, "device/scsi_disk/*/cache_type") != "write through":
        return "uses fileio with a write cache, so a restart of the target can lose writes that it has acknowledged"
    return ""


def _attribute(directory: Path, pattern: str) -> str:
    """Return the text of a file in sysfs, or "" if it cannot be read."""
    with contextlib.suppress(OSError):
        for file in directory.glob(pattern):
            return file.read_text(errors="replace").strip()
    return ""


def _is_nvme(directory: Path) -> bool:
    return (directory / "nsid").exists()
