"""Memory and descriptors of a thread that waits for the reply to a request.

Every function may block for as long as the thread's owner likes, even after SIGKILL.  So this module is the program of
a worker process that holds nothing of the mount (`scoutfs.mount.ioctl.workers`), and imports only the standard library.
The functions raise OSError: EPERM if the thread is out of reach, see "Ptrace access mode checking" in ptrace(2).
"""

from __future__ import annotations

import ctypes
import errno
import marshal
import mmap
import os
import signal
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

SHARED_SIZE = 1 << 20
"""Size in bytes of the memory that a worker shares with its mount."""
MESSAGE_MAX = 4096

_LIBC = ctypes.CDLL(None, use_errno=True)
_Span = ctypes.c_size_t * 2
_ONE, _NO_FLAGS = ctypes.c_ulong(1), ctypes.c_ulong(0)
_PR_SET_PDEATHSIG = 1
_AT_EMPTY_PATH, _AT_STATX_DONT_SYNC, _STATX_INO = 0x1000, 0x4000, 0x100
_STATX = struct.Struct("=32xQ96xII112x")
"""Inode number, and major and minor number of the device, in a struct statx."""


def serve() -> None:
    """Run the jobs that arrive on the socket 0, with the shared memory in the file 1.

    A job is the name of a function and its arguments, and the answer an errno and the result, both by `marshal`.
    """
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    os.chdir("/")
    _LIBC.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    memory = mmap.mmap(1, SHARED_SIZE)
    shared = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    functions: dict[str, Callable[..., Any]] = {"copy": partial(_copy, shared), "describe": _describe}
    while job := os.read(0, MESSAGE_MAX):
        name, *arguments = marshal.loads(job)
        try:
            os.write(0, marshal.dumps((0, functions[name](*arguments))))
        except OSError as error:
            os.write(0, marshal.dumps((error.errno, None)))


def _copy(shared: int, tid: int, address: int, size: int, to_thread: bool, refused_flags: int) -> None:
    """Fill the shared memory from `address`, or write it there.

    Raises EFAULT unless the thread itself could do all of that, and EINVAL if the descriptor of its system call has one
    of `refused_flags`.
    """
    if address + size >> 8 * ctypes.sizeof(ctypes.c_size_t):
        raise OSError(errno.EFAULT, os.strerror(errno.EFAULT))
    # not /proc/TID/mem, which writes into read-only pages
    function = _LIBC.process_vm_writev if to_thread else _LIBC.process_vm_readv
    done = function(tid, _Span(shared, size), _ONE, _Span(address, size), _ONE, _NO_FLAGS)
    if done != size:
        number = errno.EFAULT if done >= 0 else ctypes.get_errno()
        # a seccomp filter answers ENOSYS
        number = number if number in (errno.EFAULT, errno.ENOMEM) else errno.EPERM
        raise OSError(number, os.strerror(number))
    # last, because the thread is likely to sleep by now
    if refused_flags and _status_flags(tid, _first_argument(tid)) & refused_flags:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))


def _first_argument(tid: int) -> int:
    """Return the low 32 bits of the first argument of a thread's system call, which /proc shows once it sleeps."""
    with _reaching(errno.EPERM):
        while len(fields := _read(f"/proc/{tid}/syscall").split()) <= 3:
            time.sleep(50e-6)
    return int(fields[1], 16) & 0xFFFFFFFF


def _status_flags(tid: int, fd: int) -> int:
    """Return the present flags of a descriptor, as F_GETFL does.  Raises EBADF."""
    with _reaching(errno.EBADF):
        return int(_read(f"/proc/{tid}/fdinfo/{fd}").split()[3], 8)


def _describe(tid: int, fd: int | None, device: str) -> tuple[int, bool] | None:
    """Return the inode number behind a descriptor, and True if its mount or bind mount is read-only.  Raises EBADF.

    fd: None for the descriptor of the thread's system call
    device: "MAJOR:MINOR" of the filesystem; the result is None for a file of another one

    The mount table of the thread would not do: it lacks the mounts of other namespaces, and those outside of its root.
    """
    if fd is None:
        fd = _first_argument(tid)
    elif _status_flags(tid, fd) & os.O_PATH:
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))
    with _reaching(errno.EBADF):
        # the thread's process may replace the descriptor at any time; this one stays, and opens nothing
        own = os.open(f"/proc/{tid}/fd/{fd}", os.O_PATH | os.O_CLOEXEC)
    try:
        found = ctypes.create_string_buffer(_STATX.size)
        if _LIBC.statx(own, b"", _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC, _STATX_INO, found):
            return None
        ino, major, minor = _STATX.unpack(found)
        return (ino, bool(os.fstatvfs(own).f_flag & os.ST_RDONLY)) if f"{major}:{minor}" == device else None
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


if __name__ == "__main__":
    serve()
