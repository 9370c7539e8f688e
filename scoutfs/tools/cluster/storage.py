"""The storage of a simulated host: private loop devices over the shared image files, with injectable faults.

Each image has two stacked loop devices with direct I/O.  The host uses the upper one, which keeps its size and reports
EIO if the lower one rejects a request.  The lower one plays the part of the storage array, so a fence also stops writes
that are stuck on their way there.
"""

import contextlib
import errno
import fcntl
import os
import shlex
import struct
from collections.abc import Iterator, Sequence
from enum import StrEnum
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.tools.cluster.programs import run

_BLKROSET = 0x125D
_LOOP_SET_STATUS64 = 0x4C04
_LOOP_GET_STATUS64 = 0x4C05
_LOOP_INFO_SIZE = 232
_SIZE_LIMIT_AT = 32
"""Offset of `lo_sizelimit` in `struct loop_info64`."""
_STUB = 4096
"""Size in bytes to which a lower loop device is shrunk to inject I/O errors.

Only the first block stays accessible, and volumes never use that block.
"""
_CGROUPS = Path("/sys/fs/cgroup")
_STALLED = 2
"""The lowest I/O limit that Linux accepts, in bytes per second.  At this rate, one block takes half an hour."""


class StorageFault(StrEnum):
    """A fault that can be injected into a host's devices."""

    FAILS = "fails"
    """Reads and writes fail with EIO."""
    FAILS_WRITES = "fails-writes"
    """Writes fail with EIO."""
    READ_ONLY = "read-only"
    """The devices are marked as read-only, and writes fail with EPERM."""
    HANGS = "hangs"
    """Reads and writes block uninterruptibly until the fault is cleared."""


class HostStorage:
    """The devices of one simulated host.  All state is kept in `directory`, so any process can manage them.

    Methods raise ScoutfsError or OSError.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._fenced = directory / "fenced"
        self._fault = directory / "fault"
        self._limits = directory / "limits"
        self._lock = directory / "lock"

    def attach(self, images: Sequence[Path]) -> None:
        """Create the loop devices for `images`.  If this fails, `detach` still cleans up."""
        self._directory.mkdir(parents=True)
        for index, image in enumerate(images):
            below = str(image)
            for layer in ("lower", "upper"):
                below = run("losetup", "--find", "--show", "--direct-io=on", below).strip()
                (self._directory / f"{layer}{index}").symlink_to(below)
        self._apply()

    @property
    def devices(self) -> list[str]:
        """Paths of the devices that the host uses, in the order of the images."""
        return self._layer("upper")

    @property
    def fault(self) -> StorageFault | None:
        """The current fault, or None."""
        return StorageFault(self._fault.read_text()) if self._fault.exists() else None

    def set_fault(self, fault: StorageFault | None) -> None:
        """Replace the current fault, or clear it if `fault` is None.  A fenced host stays fenced."""
        with self._locked():
            if fault is StorageFault.HANGS:
                self._stall()
            if fault is None:
                self._fault.unlink(missing_ok=True)
            else:
                self._fault.write_text(fault)
            self._apply()
            if fault is not StorageFault.HANGS:
                self._release()

    @property
    def is_fenced(self) -> bool:
        """True if `fence_script` has run and `unfence` has not been called since."""
        return self._fenced.exists()

    def fence_script(self) -> str:
        """Return shell commands that make the devices read-only and then wait until no write is in flight."""
        lower = self._layer("lower")
        lines = [
            f"exec 9>{shlex.quote(str(self._lock))}; flock 9",
            f": >{shlex.quote(str(self._fenced))}",
            f"blockdev --setro {' '.join(lower + self.devices)}",
        ]
        for name in map(os.path.basename, lower):
            lines.append(f"until read -r _ writes </sys/block/{name}/inflight; [ $writes = 0 ]; do sleep 0.01; done")
        return "\n".join(lines)

    def unfence(self) -> None:
        """Restore the host's write access after a fence."""
        with self._locked():
            self._fenced.unlink(missing_ok=True)
            self._apply()

    def detach(self) -> None:
        """Remove the loop devices; one that is still open disappears when it is closed.  Idempotent."""
        self._release()
        for link in (*self._directory.glob("upper*"), *self._directory.glob("lower*")):
            device = str(link.readlink())
            # Linux would keep the read-only flag for the next user of this loop device.
            _set_read_only(device, False)
            run("losetup", "--detach", device)
            link.unlink()

    def _layer(self, name: str) -> list[str]:
        return [str(link.readlink()) for link in sorted(self._directory.glob(f"{name}*"))]

    def _apply(self) -> None:
        fault = self.fault
        is_read_only = self.is_fenced or fault is StorageFault.READ_ONLY
        for upper, lower in zip(self.devices, self._layer("lower")):
            _set_read_only(upper, is_read_only)
            _set_read_only(lower, is_read_only or fault in (StorageFault.FAILS, StorageFault.FAILS_WRITES))
            _limit_size(lower, _STUB if fault is StorageFault.FAILS else 0)

    def _stall(self) -> None:
        """Make I/O hang by throttling the devices in this process's cgroup, which the host's processes share."""
        files = _limit_files()
        self._limits.write_text("\n".join(map(str, files)))
        self._limit(files, _STALLED)

    def _release(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._limit([Path(line) for line in self._limits.read_text().splitlines()], None)
        self._limits.unlink(missing_ok=True)

    def _limit(self, files: Sequence[Path], rate: int | None) -> None:
        for number in (os.stat(device).st_rdev for device in self.devices):
            for file in files:
                limit = f"rbps={rate or 'max'} wbps={rate or 'max'}" if file.name == "io.max" else str(rate or 0)
                file.write_text(f"{os.major(number)}:{os.minor(number)} {limit}")

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the lock that the fence script also takes, so that a concurrent change cannot undo a fence."""
        with self._lock.open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield


def can_hang() -> bool:
    """Return True if this machine has the cgroup I/O limits that `StorageFault.HANGS` needs."""
    with contextlib.suppress(ScoutfsError):
        return bool(_limit_files())
    return False


def _limit_files() -> list[Path]:
    """Return the files that set the read and write limits of this process's cgroup.  Raises ScoutfsError."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, group = line.split(":", 2)
        names = [f"blkio{group}/blkio.throttle.{kind}_bps_device" for kind in ("read", "write")]
        files = [_CGROUPS / name for name in (names if controllers else [f".{group}/io.max"])]
        if controllers in ("blkio", "") and all(os.access(file, os.W_OK) for file in files):
            return files
    text = "storage cannot hang without cgroup I/O limits: try `systemd-run --scope -p IOAccounting=yes bash`"
    raise ScoutfsError(text, errno.EOPNOTSUPP)


def _set_read_only(device: str, value: bool) -> None:
    with open(device, "rb", buffering=0) as file:
        fcntl.ioctl(file, _BLKROSET, struct.pack("i", value))


def _limit_size(device: str, size: int) -> None:
    """Limit a loop device to `size` bytes; 0 means no limit."""
    with open(device, "rb", buffering=0) as file:
        info = bytearray(fcntl.ioctl(file, _LOOP_GET_STATUS64, bytes(_LOOP_INFO_SIZE)))
        if struct.unpack_from("=Q", info, _SIZE_LIMIT_AT) != (size,):
            struct.pack_into("=Q", info, _SIZE_LIMIT_AT, size)
            fcntl.ioctl(file, _LOOP_SET_STATUS64, bytes(info))
