"""Memory and descriptors of a thread that waits for the reply to a request.

Every function may block for as long as the thread's owner likes, and raises OSError: EPERM if the thread is out of
reach, see "Ptrace access mode checking" in ptrace(2).
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

_LIBC = ctypes.CDLL(None, use_errno=True)
_Span = ctypes.c_size_t * 2
_ONE, _NO_FLAGS = ctypes.c_ulong(1), ctypes.c_ulong(0)
_AT_EMPTY_PATH, _AT_STATX_DONT_SYNC, _STATX_INO = 0x1000, 0x4000, 0x100
_STATX = struct.Struct("=32xQ96xII112x")
"""Inode number, and major and minor number of the device, in a struct statx."""


class Descriptor(NamedTuple):
    """File behind a descriptor.

    device: "MAJOR:MINOR" of its filesystem
    is_read_only: it is on a read-only mount or bind mount; only known for the device that was asked for
    """

    device: str
    ino: int
    is_read_only: bool


def copy(tid: int, address: int, buffer: bytearray, *, to_thread: bool) -> None:
    """Fill `buffer` from `address`, or write it there.  Raises EFAULT unless the thread itself could do all of that."""
    size = len(buffer)
    if address + size >> 8 * ctypes.sizeof(ctypes.c_size_t):
        raise OSError(errno.EFAULT, os.strerror(errno.EFAULT))
    # not /proc/TID/mem, which writes into read-only pages
    function = _LIBC.process_vm_writev if to_thread else _LIBC.process_vm_readv
    own = _Span(ctypes.addressof(ctypes.c_char.from_buffer(buffer)), size)
    done = function(tid, own, _ONE, _Span(address, size), _ONE, _NO_FLAGS)
    if done != size:
        number = errno.EFAULT if done >= 0 else ctypes.get_errno()
        # a seccomp filter answers ENOSYS
        number = number if number in (errno.EFAULT, errno.ENOMEM) else errno.EPERM
        raise OSError(number, os.strerror(number))


def first_argument(tid: int) -> int | None:
    """Return the low 32 bits of the first argument of a thread's system call; None unless it sleeps in one."""
    with _reaching(errno.EPERM):
        fields = _read(f"/proc/{tid}/syscall").split()
    return int(fields[1], 16) & 0xFFFFFFFF if len(fields) > 3 else None


def status_flags(tid: int, fd: int) -> int:
    """Return the present flags of a descriptor, as F_GETFL does.  Raises EBADF."""
    with _reaching(errno.EBADF):
        return int(_read(f"/proc/{tid}/fdinfo/{fd}").split()[3], 8)


def describe(tid: int, fd: int, device: str) -> Descriptor:
    """Return the file behind a descriptor.  Raises EBADF.

    The mount table of the thread would not do: it lacks the mounts of other namespaces, and those outside of its root.
    """
    with _reaching(errno.EBADF):
        # the thread's process may replace the descriptor at any time; this one stays, and opens nothing
        own = os.open(f"/proc/{tid}/fd/{fd}", os.O_PATH | os.O_CLOEXEC)
    try:
        found = ctypes.create_string_buffer(_STATX.size)
        if _LIBC.statx(own, b"", _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC, _STATX_INO, found):
            return Descriptor("", 0, False)
        ino, major, minor = _STATX.unpack(found)
        is_on_device = f"{major}:{minor}" == device
        return Descriptor(f"{major}:{minor}", ino, is_on_device and bool(os.fstatvfs(own).f_flag & os.ST_RDONLY))
    finally:
        os.close(own)


def _read(path: str) -> bytes:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 256)
    finally:
        os.close(fd)


@contextmanager
def _reaching(missing: int) -> Iterator[None]:
    """Replace the errors of /proc; `missing` is the number for a file that does not exist."""
    try:
        yield
    except (FileNotFoundError, PermissionError, ProcessLookupError) as error:
        number = missing if error.errno == errno.ENOENT else errno.EPERM
        raise OSError(number, os.strerror(number)) from error
