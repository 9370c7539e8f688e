"""Tiny loop devices for mounts of the type fuseblk; the number of one is the `st_dev` of its mount.

A volume gets the same number at every mount, on every host (docs/design.md#mounting-and-unmounting).
"""

from __future__ import annotations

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
"""Size of a device in bytes."""

NUMBERS = range(100_000, 1_000_000)
"""Numbers that volumes have: far above those that `losetup` hands out, and below the limit of 2**20 minors."""

_CONTROL = "/dev/loop-control"
_DEVICES = Path("/sys/block")
_CONFIGURE, _ADD, _REMOVE, _GET_FREE = 0x4C0A, 0x4C80, 0x4C81, 0x4C82
_AUTOCLEAR = 4
"""The kernel detaches the loop device when its last user closes it, also if that user was killed."""
_CONFIG = struct.Struct("=2I 5Q 4I 64s 64s 32s 2Q 64x")
_ATTEMPTS = 100
"""Attempts to get a free loop device, which another process may take first."""
_ATTEMPTS_OF_NUMBER = 3
"""Attempts to get a device by its number, which `remove_unused` of another mount may remove first."""


def numbers_of(fsid: int, directory: str) -> list[int]:
    """Return the number for the first mount of a volume on a host, and that for a further one at `directory`."""
    volume = fsid.to_bytes(8, "little")
    return [NUMBERS[zlib.crc32(name) % len(NUMBERS)] for name in (volume, volume + os.fsencode(directory))]


def create(numbers: Sequence[int]) -> int:
    """Return the descriptor of a loop device over memory, which is detached with its last user.  Raises OSError.

    It has the first of `numbers` that is available, or else any number.
    """
    with _closing(linux.memfd_create("scoutfs")) as backing, _control() as control:
        os.ftruncate(backing, BLOCK_SIZE)
        config = _CONFIG.pack(backing, BLOCK_SIZE, *[0] * 8, _AUTOCLEAR, b"scoutfs", b"", b"", 0, 0)
        for number in numbers:
            for _ in range(_ATTEMPTS_OF_NUMBER):
                # in use, without a node in the /dev of a container, or too large for a kernel with loop.max_part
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
    """Remove the detached devices of all volumes, as far as permitted: `losetup` would hand them out to others."""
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
