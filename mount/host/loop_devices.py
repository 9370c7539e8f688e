"""The tiny loop devices that fuseblk mounts require.  A loop device's number determines the `st_dev` of its mount.

A volume gets the same number every time it is mounted, on every host
(docs/internals/design.md#mounting-and-unmounting).
"""

import contextlib
import errno
import fcntl
import os
import struct
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from scoutfs.host import linux

BLOCK_SIZE = 4096
"""Size of each loop device in bytes."""

NUMBERS = range(100_000, 1_000_000)
"""Loop device numbers for volumes: far above the ones that `losetup` allocates, and below the limit of 2**20 minors."""

_CONTROL = "/dev/loop-control"
_DEVICES = Path("/sys/block")
_ADD = 0x4C80
_CONFIGURE = 0x4C0A
_GET_FREE = 0x4C82
_REMOVE = 0x4C81
_AUTOCLEAR = 4
"""Flag that makes the kernel detach a loop device when its last user closes it, even if that user was killed."""
_CONFIG = struct.Struct("=2I 5Q 4I 64s 64s 32s 2Q 64x")
_ATTEMPTS = 100
"""Number of attempts to claim a free loop device, since another process may claim it first."""
_ATTEMPTS_OF_NUMBER = 3
"""Number of attempts to claim a specific loop device, since `remove_unused` in another process may remove it first."""


def numbers_of(fsid: int, directory: str) -> list[int]:
    """Return two candidate loop device numbers for a volume.

    The first depends only on `fsid`.  The second also depends on `directory`, for further mounts on the same host.
    """
    volume = fsid.to_bytes(8, "little")
    return [NUMBERS[zlib.crc32(name) % len(NUMBERS)] for name in (volume, volume + os.fsencode(directory))]


def memory_file() -> int:
    """Return a descriptor for a backing file in memory.  Raises OSError."""
    backing = linux.memfd_create("scoutfs")
    os.ftruncate(backing, BLOCK_SIZE)
    return backing


def create(numbers: Sequence[int], backing: int) -> int:
    """Create a loop device and return a descriptor for it.  Closes the descriptor `backing`.  Raises OSError.

    The device gets the first available number in `numbers`, or else any free number.  It is detached on its last close.
    """
    with _closing(backing), _control() as control:
        config = _CONFIG.pack(backing, BLOCK_SIZE, *[0] * 8, _AUTOCLEAR, b"scoutfs", b"", b"", 0, 0)
        for number in numbers:
            for _ in range(_ATTEMPTS_OF_NUMBER):
                # This fails if the device is in use, is missing from a container's /dev, or has a number that is too
                # large for a kernel with loop.max_part.
                with contextlib.suppress(OSError):
                    with contextlib.suppress(FileExistsError):
                        fcntl.ioctl(control, _ADD, number)
                    return _configured(number, config)
            _remove(control, number)
        for _ in range(_ATTEMPTS):
            number = fcntl.ioctl(control, _GET_FREE)
            try:
                return _configured(number, config)
            except OSError as error:
                if error.errno != errno.EBUSY:
                    raise
    raise OSError(errno.EBUSY, "all free loop devices were taken by other processes")


def remove_unused() -> None:
    """Remove the detached loop devices of all volumes, where permitted, so that `losetup` does not reuse them."""
    with contextlib.suppress(OSError), _control() as control:
        for path in _DEVICES.glob("loop[0-9]*"):
            number = int(path.name.removeprefix("loop"))
            if number in NUMBERS:
                _remove(control, number)


def _remove(control: int, number: int) -> None:
    # the kernel refuses to remove a device that is attached or open
    with contextlib.suppress(OSError):
        fcntl.ioctl(control, _REMOVE, number)


def _configured(number: int, config: bytes) -> int:
    loop = os.open(f"/dev/loop{number}", os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(loop, _CONFIGURE, config)
    except OSError:
        os.close(loop)
        raise
    return loop


def _control() -> contextlib.AbstractContextManager[int]:
    return _closing(os.open(_CONTROL, os.O_RDWR | os.O_CLOEXEC))


@contextlib.contextmanager
def _closing(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)
