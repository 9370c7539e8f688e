"""The worker program that accesses the memory and file descriptors of a thread that is blocked in ioctl(2).

The thread's owner can make any function here block indefinitely, even after SIGKILL.  This module therefore runs in a
separate process that holds none of the node's resources (see `scoutfs.mount.ioctl.workers`), and it imports only the
standard library.  The functions raise OSError, with EPERM if access to the thread is denied (see "Ptrace access mode
checking" in ptrace(2)).
"""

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
"""Size in bytes of the buffer that a worker shares with the mount process."""
MESSAGE_MAX = 4096

_LIBC = ctypes.CDLL(None, use_errno=True)
_Span = ctypes.c_size_t * 2
_ONE = ctypes.c_ulong(1)
_NO_FLAGS = ctypes.c_ulong(0)
_PR_SET_PDEATHSIG = 1
_AT_EMPTY_PATH = 0x1000
_AT_STATX_DONT_SYNC = 0x4000
_STATX_INO = 0x100
_STATX = struct.Struct("=32xQ96xII112x")
"""Layout of struct statx that extracts the inode number and the device's major and minor numbers."""


def serve() -> None:
    """Run the jobs that arrive on the socket at descriptor 0.  Descriptor 1 is the file behind the shared buffer.

    A job is a tuple (function name, *arguments), and its reply is (errno, result).  Both are encoded with `marshal`.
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
            result = functions[name](*arguments)
            os.write(0, marshal.dumps((0, result)))
        except OSError as error:
            os.write(0, marshal.dumps((error.errno, None)))


def _copy(shared: int, tid: int, address: int, size: int, to_thread: bool, refused_flags: int) -> None:
    """Copy `size` bytes from `address` in thread `tid` to the shared buffer, or the other way if `to_thread` is set.

    Raises OSError: EFAULT unless the thread itself may access the whole range, and EINVAL if the descriptor that it
    passed to ioctl(2) has any of the status flags in `refused_flags`.
    """
    pointer_bits = 8 * ctypes.sizeof(ctypes.c_size_t)
    if (address + size) >> pointer_bits:
        raise OSError(errno.EFAULT, os.strerror(errno.EFAULT))
    # /proc/TID/mem is unsuitable, because it allows writes to read-only pages.
    function = _LIBC.process_vm_writev if to_thread else _LIBC.process_vm_readv
    done = function(tid, _Span(shared, size), _ONE, _Span(address, size), _ONE, _NO_FLAGS)
    if done != size:
        number = errno.EFAULT if done >= 0 else ctypes.get_errno()
        # Report any other error as denied access.  A seccomp filter, for example, returns ENOSYS.
        if number not in (errno.EFAULT, errno.ENOMEM):
            number = errno.EPERM
        raise OSError(number, os.strerror(number))
    # This check has to wait until the thread is asleep, so it comes last.
    if refused_flags and _status_flags(tid, _first_argument(tid)) & refused_flags:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))


def _first_argument(tid: int) -> int:
    """Return the low 32 bits of the first argument of a thread's current system call.  Waits for it to sleep."""
    with _reaching(errno.EPERM):
        while len(fields := _read(f"/proc/{tid}/syscall").split()) <= 3:
            time.sleep(50e-6)
    return int(fields[1], 16) & 0xFFFFFFFF


def _status_flags(tid: int, fd: int) -> int:
    """Return the current status flags of a thread's descriptor, like F_GETFL.  Raises OSError (EBADF)."""
    with _reaching(errno.EBADF):
        return int(_read(f"/proc/{tid}/fdinfo/{fd}").split()[3], 8)


def _describe(tid: int, fd: int | None, device: str) -> tuple[int, bool] | None:
    """Return (inode number, True if on a read-only mount or bind mount) for one of a thread's descriptors.

    fd: the descriptor, or None for the one that the thread passed to ioctl(2)
    device: "MAJOR:MINOR" of our filesystem.  The result is None if the file is on another filesystem.

    The thread's mount table cannot answer this, because it omits mounts in other namespaces and outside the thread's
    root directory.  Raises OSError (EBADF) for an invalid descriptor.
    """
    if fd is None:
        fd = _first_argument(tid)
    elif _status_flags(tid, fd) & os.O_PATH:
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))
    with _reaching(errno.EBADF):
        # The process can replace its descriptor at any time, so take our own.  O_PATH does not really open the file.
        own = os.open(f"/proc/{tid}/fd/{fd}", os.O_PATH | os.O_CLOEXEC)
    try:
        found = ctypes.create_string_buffer(_STATX.size)
        if _LIBC.statx(own, b"", _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC, _STATX_INO, found):
            return None
        ino, major, minor = _STATX.unpack(found)
        if f"{major}:{minor}" != device:
            return None
        is_read_only = bool(os.fstatvfs(own).f_flag & os.ST_RDONLY)
        return ino, is_read_only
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
    """Translate errors from /proc: a nonexistent file becomes the errno `missing`, and denied access becomes EPERM."""
    try:
        yield
    except (FileNotFoundError, PermissionError, ProcessLookupError) as error:
        number = missing if error.errno == errno.ENOENT else errno.EPERM
        raise OSError(number, os.strerror(number)) from error


if __name__ == "__main__":
    serve()
