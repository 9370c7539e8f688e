"""Calls of ioctl(2) as programs make them.  Numbers and offsets are copied from spec 06, not from the product."""

import ctypes
import mmap
import os
import platform
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from threading import Thread
from typing import Any

LIBC = ctypes.CDLL(None, use_errno=True)
ONES, NOBODY = 2**64 - 1, 65534
DAC_READ_SEARCH, SYS_ADMIN = 1 << 2, 1 << 21

WALK, INO_PATH, RELEASE, STAGE, STAT_MORE = 0x4048E801, 0x4028E802, 0x4018E803, 0x4020E804, 0x8038E805
HIDDEN, SEARCH, STATFS_MORE, ALLOC_DETAIL, MOVE = 0xC018E808, 0x4038E809, 0x8030E80A, 0x4010E80C, 0x4030E80D
ENTRIES, GET_ATTR_X, SET_ATTR_X, ADD_RULE = 0x4028E811, 0x4068E812, 0x4068E813, 0x4030E815
PUNCH, INJECT, WAITING = 0x4020E818, 0x4028E819, 0x4028E806
ENVELOPE, GET_INODE = 0xFFF8E880, 0x4010E881

OUTPUT_AT = {1: 48, 2: 24, 6: 24, 8: 8, 9: 24, 12: 0, 15: 24, 16: 8, 17: 24, 20: 16, 23: 56}
INPUT_AT = {4: 8, 9: 16}
"""Offsets of the pointers in the arguments, by the last byte of the request number."""


def address(buffer: Any) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def ioctl(fd: int, number: int, argument: bytearray | int) -> int:
    """Return the result of a call, or its error number negated; it is not repeated after a signal."""
    at = argument if isinstance(argument, int) else address(argument)
    result = LIBC.ioctl(fd, ctypes.c_ulong(number), ctypes.c_void_p(at))
    return result if result >= 0 else -ctypes.get_errno()


def words(number: int, *values: int) -> bytearray:
    """Return the argument of a request that begins with these 64-bit numbers."""
    return bytearray(struct.pack(f"<{len(values)}Q", *values).ljust(number >> 16 & 0x3FFF, b"\0"))


def call(fd: int, number: int, *values: int) -> int:
    return ioctl(fd, number, words(number, *values))


def stat_more(fd: int) -> tuple[int, ...]:
    """Return data version, online and offline blocks."""
    found = words(STAT_MORE)
    assert ioctl(fd, STAT_MORE, found) == 0
    return struct.unpack_from("<3Q", found, 16)


@contextmanager
def opened(path: Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    fd = os.open(path, flags)
    try:
        yield fd
    finally:
        os.close(fd)


def write_pages(path: Path, data: bytes) -> None:
    """Create a file with one write for each page, so that its data version is that of the original."""
    with opened(path, os.O_WRONLY | os.O_CREAT) as fd:
        os.fchmod(fd, 0o644)
        for at in range(0, len(data), 4096):
            os.write(fd, data[at : at + 4096])


def started(function: Callable[..., Any], *arguments: Any, uid: int | None = None, caps: int = 0) -> Future[Any]:
    """Run a function in a new thread, which acts as the user `uid` with the capabilities `caps` if that is given."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            if uid is not None:
                LIBC.setfsgid(uid), LIBC.setfsuid(uid)
                assert LIBC.capset(struct.pack("Ii", 0x20080522, 0), struct.pack("6I", caps, caps, 0, 0, 0, 0)) == 0
                LIBC.prctl(4, 1, 0, 0, 0)  # the process stays dumpable
            future.set_result(function(*arguments))
        except BaseException as error:  # noqa: BLE001 - raised by the future
            future.set_exception(error)

    future.thread = Thread(target=run, daemon=True)
    future.thread.start()
    return future


def as_user(uid: int, function: Callable[..., Any], *arguments: Any, caps: int = 0) -> Any:
    return started(function, *arguments, uid=uid, caps=caps).result(60)


@contextmanager
def stalling_page() -> Iterator[int]:
    """Yield the address of a page whose page faults wait until the end of the `with`, see userfaultfd(2)."""
    page = mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    fd = LIBC.syscall(323 if platform.machine() == "x86_64" else 282, os.O_CLOEXEC)
    assert fd >= 0, os.strerror(ctypes.get_errno())
    try:
        assert call(fd, 0xC018AA3F, 0xAA) == call(fd, 0xC020AA00, address(page), len(page), 1) == 0
        _KEPT.append(page)
        yield address(page)
    finally:
        os.close(fd)


_KEPT: list[mmap.mmap] = []
"""Pages that calls may still use."""
