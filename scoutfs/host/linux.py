"""Wrappers for Linux system calls that Python does not expose.

Python lacks some of them only when it is built against an old C library, as on conda-forge.

The functions raise OSError.
"""

import ctypes
import errno
import os
import struct
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

SHORTAGES = frozenset({errno.ENOMEM, errno.ENOBUFS, errno.EMFILE, errno.ENFILE})
"""The errnos that indicate a temporary shortage of memory or file descriptors."""

# Literals, because this module must load without a compiler.  They hold on all architectures but Alpha and MIPS.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_SYS_PIDFD_GETFD = 438
_SYS_OPEN_TREE = 428
_SYS_MOUNT_SETATTR = 442

_OPEN_TREE_CLONE = 1
_MOUNT_ATTR_RDONLY = 1
AT_FDCWD = -100
AT_EMPTY_PATH = 0x1000
AT_STATX_DONT_SYNC = 0x4000
LIBC = ctypes.CDLL(None, use_errno=True)
"""The C library, for the few callers that pass their own structures."""
_MFD_CLOEXEC = 1
_M_ARENA_MAX = -8
SYNC_FILE_RANGE_WRITE = 2
_SYNC_FILE_RANGE_WRITE_AND_WAIT = 7
_PUNCH_HOLE_KEEP_SIZE = 3
MNT_DETACH = 2
_RWF_DSYNC = 2
_PY_BUFFER = struct.Struct("PPnniiPPPPP")
"""`Py_buffer` of Python's stable ABI.  It begins with the address, the owner and the length in bytes."""

MS_RECURSIVE_SLAVE = 1 << 19 | 1 << 14
"""Flags of mount(2) after which no change below a mount propagates to other namespaces."""


def pidfd_open(pid: int) -> int:
    """Return a close-on-exec descriptor that refers to a process; see pidfd_open(2)."""
    return _call("syscall", _SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process that a pidfd refers to."""
    _call("syscall", _SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def pidfd_getfd(pidfd: int, fd: int) -> int:
    """Return a close-on-exec duplicate of another process's descriptor `fd`."""
    return _call("syscall", _SYS_PIDFD_GETFD, pidfd, fd, 0)


def unshare_descriptors() -> None:
    """Give the calling thread a descriptor table of its own, with nothing but /dev/null as the standard streams."""
    os.unshare(os.CLONE_FILES)
    os.closerange(0, os.sysconf("SC_OPEN_MAX"))
    for _ in range(3):
        os.open(os.devnull, os.O_RDWR)


def memfd_create(name: str) -> int:
    """Create an anonymous in-memory file, and return a close-on-exec descriptor for it."""
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def syncfs(fd: int) -> None:
    """Flush the filesystem that contains `fd` to stable storage."""
    _call("syncfs", fd)


def ioctl(fd: int, number: int, address: int) -> int:
    """Call ioctl(2) with a raw address, which `fcntl.ioctl` does not accept."""
    return _call("ioctl", fd, number, address)


def write_back(fd: int, offset: int, length: int, *, wait: bool) -> None:
    """Start writing the dirty pages in a byte range of a file; see sync_file_range(2).  It makes nothing durable."""
    flags = _SYNC_FILE_RANGE_WRITE_AND_WAIT if wait else SYNC_FILE_RANGE_WRITE
    _call("sync_file_range", fd, ctypes.c_int64(offset), ctypes.c_int64(length), flags)


def prctl(option: int, value: int) -> None:
    """Set an option for the calling thread; see prctl(2)."""
    _call("prctl", option, value, 0, 0, 0)


def use_one_heap() -> None:
    """Limit malloc to a single arena.  By default glibc uses many, each of which holds on to its freed memory."""
    with suppress(OSError):  # Other C libraries do not have mallopt.
        _call("mallopt", _M_ARENA_MAX, 1)


def await_signal(number: int, seconds: float) -> bool:
    """Wait up to `seconds` for a signal that the caller has blocked.  Return True if it arrived.

    This replaces `signal.sigtimedwait`, which returns garbage instead of None if the process was stopped until after
    the timeout.
    """
    signals = (ctypes.c_uint64 * 16)(1 << number - 1)
    timeout = (ctypes.c_long * 2)(int(seconds), int(seconds % 1 * 1e9))
    try:
        return _call("sigtimedwait", ctypes.addressof(signals), 0, ctypes.addressof(timeout)) == number
    except BlockingIOError, InterruptedError:
        return False


@contextmanager
def network_namespace_of(pid: str) -> Iterator[None]:
    """Run the calling thread in the network namespace of a process for the duration of the context; see setns(2)."""
    with open("/proc/thread-self/ns/net", "rb") as own, open(f"/proc/{pid}/ns/net", "rb") as other:
        # Make sure that we can return: from a user namespace, it may be possible to leave but not to come back.
        os.setns(own, os.CLONE_NEWNET)
        os.setns(other, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(own, os.CLONE_NEWNET)


def mount(source: str, directory: str, kind: str, flags: int, data: str) -> None:
    """Call mount(2)."""
    _call("mount", os.fsencode(source), os.fsencode(directory), os.fsencode(kind), int(flags), os.fsencode(data))


def detach(directory: str) -> None:
    """Unmount the topmost mount at a directory lazily; see umount2(2)."""
    _call("umount2", os.fsencode(directory), MNT_DETACH)


def open_by_handle(mount: int, type: int, handle: bytes, flags: int) -> int:
    """Call open_by_handle_at(2)."""
    return _call("open_by_handle_at", mount, struct.pack("Ii", len(handle), type) + handle, flags)


def clone_mount(directory: str) -> int:
    """Return a descriptor for a detached clone of a mount.  Using the clone does not keep the real mount busy."""
    return _call("syscall", _SYS_OPEN_TREE, AT_FDCWD, os.fsencode(directory), _OPEN_TREE_CLONE | os.O_CLOEXEC)


def make_clone_writable(clone: int) -> None:
    """Clear the `ro` flag that a result of `clone_mount` has inherited.  A read-only filesystem stays read-only."""
    attributes = struct.pack("4Q", 0, _MOUNT_ATTR_RDONLY, 0, 0)
    _call("syscall", _SYS_MOUNT_SETATTR, clone, b"", AT_EMPTY_PATH, attributes, len(attributes))


def punch_hole(fd: int, offset: int, length: int) -> None:
    """Deallocate a byte range of a file without changing its size; see fallocate(2)."""
    _call("fallocate64", fd, _PUNCH_HOLE_KEEP_SIZE, ctypes.c_int64(offset), ctypes.c_int64(length))


def write_durably(fd: int, parts: Sequence[bytes | bytearray | memoryview], offset: int) -> int:
    """Write like `os.pwritev`, but return only when the data is on stable storage."""
    with ExitStack() as stack:
        vectors = b"".join(stack.enter_context(_io_vector(part)) for part in parts)
        while True:
            with suppress(InterruptedError):
                return _call("pwritev64v2", fd, vectors, len(parts), ctypes.c_int64(offset), _RWF_DSYNC)


@contextmanager
def _io_vector(data: bytes | bytearray | memoryview) -> Iterator[bytes]:
    """Yield a `struct iovec` for a buffer, which cannot move meanwhile.  ctypes itself refuses read-only buffers."""
    view = ctypes.create_string_buffer(_PY_BUFFER.size)
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(data), view, 0)
    try:
        address, _, length, *_ = _PY_BUFFER.unpack(view)
        yield struct.pack("PN", address, length)
    finally:
        ctypes.pythonapi.PyBuffer_Release(view)


def _call(name: str, *arguments: int | bytes | ctypes.c_int64) -> int:
    function = getattr(LIBC, name, None)
    if function is None:
        raise OSError(errno.ENOSYS, f"the C library has no {name}")
    # Pass integers as longs, because variadic functions read whole registers.
    converted = [ctypes.c_long(given) if isinstance(given, int) else given for given in arguments]
    result = int(function(*converted))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
