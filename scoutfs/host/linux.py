"""System calls of Linux that a Python lacks if it was built against an old C library, as that of conda-forge is.

The functions raise OSError.  The numbers of the system calls are the same on all architectures except Alpha.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

SHORTAGES = frozenset({errno.ENOMEM, errno.ENOBUFS, errno.EMFILE, errno.ENFILE})
"""Errors of a host that has no memory or no descriptors at the moment."""

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN, _PIDFD_GETFD = 424, 434, 438
_OPEN_TREE, _OPEN_TREE_CLONE, _AT_FDCWD = 428, 1, -100
_LIBC = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC = 1
_M_ARENA_MAX = -8
_CLONE_NEWNS, _CLONE_NEWNET = 0x20000, 0x40000000
_PUNCH_HOLE_KEEP_SIZE = 3


def pidfd_open(pid: int) -> int:
    """Return a descriptor of a process, closed on exec."""
    return _call("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process of a descriptor."""
    _call("syscall", _PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def pidfd_getfd(pidfd: int, fd: int) -> int:
    """Return a copy of the descriptor `fd` of another process, closed on exec."""
    return _call("syscall", _PIDFD_GETFD, pidfd, fd, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory, closed on exec."""
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def syncfs(fd: int) -> None:
    """Write the changes of the filesystem of a descriptor to stable storage."""
    _call("syncfs", fd)


def ioctl(fd: int, number: int, address: int) -> int:
    """Call ioctl(2).  `fcntl.ioctl` would block all other threads for a large argument."""
    return _call("ioctl", fd, number, address)


def prctl(option: int, value: int) -> None:
    """Set an option of the calling thread, see prctl(2)."""
    _call("prctl", option, value, 0, 0, 0)


def use_one_heap() -> None:
    """Make all threads allocate from one heap.  By default glibc has many, and each keeps its freed buffers."""
    with suppress(OSError):  # other C libraries lack the function
        _call("mallopt", _M_ARENA_MAX, 1)


def await_signal(number: int, seconds: float) -> bool:
    """Wait at most `seconds` for a blocked signal; return True if it has arrived.

    `signal.sigtimedwait` returns garbage in place of None if the process was stopped until after the timeout.
    """
    signals = (ctypes.c_uint64 * 16)(1 << number - 1)
    timeout = (ctypes.c_long * 2)(int(seconds), int(seconds % 1 * 1e9))
    try:
        return _call("sigtimedwait", ctypes.addressof(signals), 0, ctypes.addressof(timeout)) == number
    except (BlockingIOError, InterruptedError):
        return False


@contextmanager
def network_namespace_of(pid: str) -> Iterator[None]:
    """Move the calling thread into the network namespace of a process, and back; see setns(2)."""
    with open("/proc/thread-self/ns/net", "rb") as own, open(f"/proc/{pid}/ns/net", "rb") as other:
        # in a user namespace there may be a way in, but none back
        _call("setns", own.fileno(), _CLONE_NEWNET)
        _call("setns", other.fileno(), _CLONE_NEWNET)
        try:
            yield
        finally:
            _call("setns", own.fileno(), _CLONE_NEWNET)


def unshare_mounts() -> None:
    """Move the calling thread into a copy of its mount namespace, see unshare(2)."""
    _call("unshare", _CLONE_NEWNS)


def mount(source: str, directory: str, kind: str, flags: int, data: str) -> None:
    """Call mount(2)."""
    _call("mount", os.fsencode(source), os.fsencode(directory), os.fsencode(kind), int(flags), os.fsencode(data))


def open_by_handle(mount: int, type: int, handle: bytes, flags: int) -> int:
    """Call open_by_handle_at(2)."""
    return _call("open_by_handle_at", mount, struct.pack("Ii", len(handle), type) + handle, flags)


def clone_mount(directory: str) -> int:
    """Return a descriptor of a detached clone of a mount: its use makes no umount(2) fail."""
    return _call("syscall", _OPEN_TREE, _AT_FDCWD, os.fsencode(directory), _OPEN_TREE_CLONE | os.O_CLOEXEC)


def punch_hole(fd: int, offset: int, length: int) -> None:
    """Free the blocks of a byte range of a file, which keeps its size; see fallocate(2)."""
    _call("fallocate64", fd, _PUNCH_HOLE_KEEP_SIZE, ctypes.c_int64(offset), ctypes.c_int64(length))


def write_durably(fd: int, parts: Sequence[bytes | bytearray | memoryview], offset: int) -> int:
    """Write as `os.pwritev` does; the bytes are on stable storage on return."""
    flag = getattr(os, "RWF_DSYNC", None)
    if flag is not None:
        return os.pwritev(fd, parts, offset, flag)
    # such a Python accepts no flags at all
    written = os.pwritev(fd, parts, offset)
    os.fdatasync(fd)
    return written


def _call(name: str, *arguments: int | bytes | ctypes.c_int64) -> int:
    function = getattr(_LIBC, name, None)
    if function is None:
        raise OSError(errno.ENOSYS, f"the C library has no {name}")
    # variadic functions read whole registers
    result = int(function(*(ctypes.c_long(given) if isinstance(given, int) else given for given in arguments)))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
