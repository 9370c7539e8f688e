"""System calls that Python lacks, or wraps together with others: `mmap.mmap` calls fstat(2), which refreshes a size."""

import ctypes
import mmap
import os
import struct

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x03, 0x10
"""Modes of fallocate(2); a punch always keeps the size."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t
_MS_SYNC, _MFD_CLOEXEC = 4, 1
_IO_URING_SETUP, _IO_URING_ENTER = 425, 426
_IORING_OP_READ, _IORING_OP_WRITE, _IORING_ENTER_GETEVENTS, _IORING_OFF_SQES = 22, 23, 1, 0x10000000
_IO_SETUP, _IO_DESTROY, _IO_SUBMIT, _IO_GETEVENTS = (
    (206, 207, 209, 208) if os.uname().machine == "x86_64" else (0, 1, 2, 4)
)
_IOCB_CMD_PWRITE = 1


def _call(function: str, *arguments: int) -> int:
    """Call a function of the C library with integers and addresses.  Raises OSError."""
    result = getattr(_libc, function)(*map(ctypes.c_long, arguments))
    if result == -1:
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")
    return result


def map_file(fd: int, length: int, protection: int, flags: int) -> int:
    """Return the address of a new mapping of the first `length` bytes of a file."""
    return _call("mmap", 0, length, protection, flags, fd, 0)


def unmap(address: int, length: int) -> None:
    """Remove a mapping."""
    _call("munmap", address, length)


def sync_mapping(address: int, length: int) -> None:
    """Write the changed pages of a mapping, and wait for that."""
    _call("msync", address, length, _MS_SYNC)


def write_from(fd: int, address: int, length: int) -> int:
    """Write from an address; the call ends at the first page for which an access would raise SIGBUS."""
    return _call("write", fd, address, length)


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    """Allocate, punch or zero a range; unlike posix_fallocate(3), this never falls back to writing."""
    _call("fallocate", fd, mode, offset, length)


def memory_file() -> int:
    """Return the descriptor of a new file in memory."""
    name = ctypes.create_string_buffer(b"copy")
    return _call("memfd_create", ctypes.addressof(name), _MFD_CLOEXEC)


def copy_range(source: int, target: int, length: int, offset: int) -> int:
    """Copy bytes from an offset of `source` to the position of `target`; return their number."""
    position = ctypes.c_int64(offset)
    return _call("copy_file_range", source, ctypes.addressof(position), target, 0, length, 0)


def unmount(path: str) -> None:
    """Unmount a filesystem, without a helper."""
    name = ctypes.create_string_buffer(os.fsencode(path))
    _call("umount2", ctypes.addressof(name), 0)


def has_io_uring() -> bool:
    """Return True if this process may use io_uring."""
    try:
        with open("/dev/zero", "rb") as zeros:
            return read_by_io_uring(zeros.fileno(), 1, 0) == b"\0"
    except OSError:
        return False


def read_by_io_uring(fd: int, length: int, offset: int) -> bytes:
    """Return the result of one IORING_OP_READ."""
    buffer = ctypes.create_string_buffer(length)
    done = _io_uring(_IORING_OP_READ, fd, ctypes.addressof(buffer), length, offset)
    return buffer.raw[:done]


def write_by_io_uring(fd: int, address: int, length: int, offset: int) -> int:
    """Return the result of one IORING_OP_WRITE."""
    return _io_uring(_IORING_OP_WRITE, fd, address, length, offset)


def write_by_aio(fd: int, address: int, length: int, offset: int) -> int:
    """Return the result of one IOCB_CMD_PWRITE in a new context; the structures are those of <linux/aio_abi.h>."""
    context, event = ctypes.c_ulong(), (ctypes.c_int64 * 4)()
    block = ctypes.create_string_buffer(struct.pack("=16xHxxIQQq16x", _IOCB_CMD_PWRITE, fd, address, length, offset))
    blocks = ctypes.pointer(block)
    _call("syscall", _IO_SETUP, 1, ctypes.addressof(context))
    try:
        _call("syscall", _IO_SUBMIT, context.value, 1, ctypes.addressof(blocks))
        _call("syscall", _IO_GETEVENTS, context.value, 1, 1, ctypes.addressof(event), 0)
    finally:
        _call("syscall", _IO_DESTROY, context.value)
    return _checked(event[2])


def _io_uring(operation: int, fd: int, address: int, length: int, offset: int) -> int:
    """Return the result of one operation in a new ring; the structures are those of <linux/io_uring.h>."""
    parameters = (ctypes.c_uint32 * 30)()
    ring = _call("syscall", _IO_URING_SETUP, 1, ctypes.addressof(parameters))
    try:
        tail, array, completions = parameters[11], parameters[16], parameters[25]
        with mmap.mmap(ring, array + 4) as queues, mmap.mmap(ring, 64, offset=_IORING_OFF_SQES) as entry:
            struct.pack_into("=BxxxiQQI", entry, 0, operation, fd, offset, address, length)
            struct.pack_into("=I", queues, tail, 1)
            _call("syscall", _IO_URING_ENTER, ring, 1, 1, _IORING_ENTER_GETEVENTS, 0, 0)
            [result] = struct.unpack_from("=8xi", queues, completions)
    finally:
        os.close(ring)
    return _checked(result)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(-result, os.strerror(-result))
    return result
