"""Threads of the host as /proc shows them: those that sleep uninterruptibly, and their system calls.

A read of `syscall` waits for a thread that is preempted or in execve(2), so the event loop never makes one.  This
module reads no `fdinfo`: that of an epoll waits, even after SIGKILL, for a page fault of its user.
"""

from __future__ import annotations

import ctypes
import os
import re
import stat
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple, TypeVar

import trio

from scoutfs.host.scheduling import read_status
from scoutfs.host.workers import Tier, offload
from scoutfs.mount.host.signals import is_killed

PATIENCE = 1.0
"""Seconds for which the mount waits to see the system call of a thread, if it can do without."""

_DESCRIPTOR_ARGUMENTS = (1, 3)
"""Fields of a system call that may be the file to change: the first argument, or the third as for splice(2)."""
_TRUNCATE = {"x86_64": 76, "aarch64": 45, "riscv64": 45, "loongarch64": 45, "ppc64le": 92, "s390x": 92}
"""Number of truncate(2); the next one is ftruncate(2)."""
_SENDFILE = {"x86_64": 40, "aarch64": 71, "riscv64": 71, "loongarch64": 71, "ppc64le": 186, "s390x": 187}
"""Number of sendfile(2)."""
_WRITES = {"x86_64": (1, 18, 20, 40, 209, 275, 296, 326, 328), "aarch64": (2, 64, 66, 68, 70, 71, 76, 285, 287)}
"""Numbers of write(2) and its variants, io_submit(2), sendfile(2), splice(2) and copy_file_range(2)."""
_SILENT_SYNCS = {
    "x86_64": (162, 165, 166, 431),
    **dict.fromkeys(("aarch64", "riscv64", "loongarch64"), (81, 40, 39, 431)),
    **dict.fromkeys(("ppc64le", "s390x"), (36, 21, 52, 431)),
}
"""Numbers of sync(2), mount(2), umount2(2) and fsconfig(2), which sync a filesystem and drop its error."""
_POPULATING = {
    "x86_64": (9, 25, 149, 151, 325, 216),
    **dict.fromkeys(("aarch64", "riscv64", "loongarch64"), (222, 216, 228, 230, 284, 234)),
    "ppc64le": (90, 163, 150, 152, 378, 239),
    "s390x": (90, 163, 150, 152, 374, 267),
}
"""Numbers of mmap(2), mremap(2), mlock(2), mlockall(2), mlock2(2) and remap_file_pages(2), which can fault pages in."""
_LIBC = ctypes.CDLL(None)
_AT_STATX_DONT_SYNC, _STATX_INO = 0x4000, 0x100
_STATX = struct.Struct("=28xH2xQ96xII112x")
"""Mode, inode number and device in a struct statx."""

_Result = TypeVar("_Result")


class Sleep(NamedTuple):
    """Sleep of a thread in the state D.  Two equal values show that it has not run in between.

    switches: its numbers of context switches
    place: function of the kernel in which it sleeps
    is_urgent: it is killed, or belongs to the mount
    """

    tid: int
    switches: bytes
    place: bytes
    is_urgent: bool

    @property
    def waits_for_page(self) -> bool:
        return _is_page_wait(self.place)

    @property
    def holds_directory(self) -> bool:
        """True if it has locked a directory of any filesystem, and waits for the inode lock of a file."""
        return re.match(rb"vfs_(unlink|link|rename)|lock_two_", self.place) is not None


class SystemCall(NamedTuple):
    """System call of a thread; empty if it cannot be seen.

    text: see `system_call`
    files, written: inode numbers of its descriptors of regular files, and of those that are open for writing
    has_directory: it has a descriptor of a directory
    is_elsewhere: the thread certainly waits neither for a FUSE request nor for a page
    """

    text: bytes = b""
    files: frozenset[int] = frozenset()
    written: frozenset[int] = frozenset()
    has_directory: bool = False
    is_elsewhere: bool = False


class Calls:
    """Reader of the system calls of any threads, which leaves out those that make it wait."""

    def __init__(self) -> None:
        self._being_read: set[int] = set()

    async def of(self, tids: Iterable[int]) -> dict[int, SystemCall]:
        left, found = deque({*tids} - self._being_read), dict[int, SystemCall]()

        def read() -> None:
            with suppress(IndexError):
                while True:
                    self._being_read.add(tid := left.pop())
                    found[tid] = _call(tid)
                    self._being_read.discard(tid)

        while left:
            with trio.move_on_after(PATIENCE):
                await in_own_thread(read)
        return found.copy()


async def in_own_thread(function: Callable[[], _Result]) -> _Result:
    """Run a function that a user can prolong, without using up the threads for other work."""
    return await offload(function, limiter=trio.CapacityLimiter(1), tier=Tier.REQUEST)


async def system_call(tid: int) -> bytes:
    """Return number, arguments and address of the call of a thread once it sleeps; empty if it cannot be seen.

    It begins with -1 for a page fault outside a system call.
    """
    pause = 0.0001
    while (call := await in_own_thread(lambda: _read(tid, "syscall"))).startswith(b"running"):
        await trio.sleep(pause)
        pause = min(2 * pause, 0.05)
    return call


def maps_writably(tid: int, device: str, ino: int) -> bool | None:
    """Return True if a thread has a writable shared mapping of a file on `device` (MAJOR:MINOR).  Blocks.

    None if the thread is hidden from this process.
    """
    try:
        return bool(_writable_mappings(tid, device, ino))
    except OSError:
        return False if tid and has_ended(tid) else None


def _writable_mappings(tid: int, device: str, ino: int) -> list[range]:
    """Return the addresses of these mappings.  Raises OSError."""
    numbers = ":".join(f"{int(number):02x}" for number in device.split(":") if number)
    with open(f"/proc/{tid}/maps", "rb") as file:
        found = re.findall(rf"(?m)^(\w+)-(\w+) .w.s \w+ {numbers} {ino} ".encode(), file.read())
    return [range(int(start, 16), int(end, 16)) for start, end in found]


def reads_from(tid: int, call: bytes, device: str, ino: int) -> bool:
    """Return True if the `system_call` of a thread has this file as its source, like read(2) or splice(2).  Blocks.

    False if its buffer is a mapping of the same file: the call then stores to it.
    """
    if not call[:1].isdigit():
        return False
    number, first, second, *_ = call.split()
    source = second if int(number) == _SENDFILE.get(os.uname().machine) else first
    with suppress(OSError):
        file = _file(tid, int(source, 16))
        is_into_itself = any(int(second, 16) in addresses for addresses in _writable_mappings(tid, device, ino))
        return (f"{file.major}:{file.minor}", file.ino) == (device, ino) and not is_into_itself
    return False


def truncated_size(call: bytes) -> int | None:
    """Return the new size if a `system_call` is known to be truncate(2) or ftruncate(2)."""
    fields, number = call.split(), _TRUNCATE.get(os.uname().machine)
    return int(fields[2], 16) if number and len(fields) > 3 and int(fields[0]) - number in (0, 1) else None


def is_write(call: bytes) -> bool:
    """Return True if a `system_call` is known to write to a file."""
    return bool(call) and int(call.split()[0]) in _WRITES.get(os.uname().machine, ())


def is_populating(call: bytes) -> bool:
    """Return True if a `system_call` is known to fault pages in without storing to them, as MAP_POPULATE does."""
    return bool(call) and int(call.split()[0]) in _POPULATING.get(os.uname().machine, ())


def ignores_sync_errors(call: bytes) -> bool:
    """Return True if a `system_call` is known to sync a filesystem without returning the error of that."""
    return bool(call) and int(call.split()[0]) in _SILENT_SYNCS.get(os.uname().machine, ())


def has_ended(tid: int) -> bool:
    """Return True if a thread of this pid namespace does not exist any more, or is a zombie."""
    try:
        os.kill(tid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return b"\nState:\tZ" in read_status(tid)


def may_write(tid: int, ino: int) -> bool:
    """Return True if a thread has inode `ino` of a filesystem open for writing, or if it cannot be seen.  Blocks."""
    try:
        files = (_file(tid, int(fd)) for fd in os.listdir(f"/proc/{tid}/fd"))
        return any(file.is_writable and file.ino == ino for file in files)
    except OSError:
        return True


def open_inodes(pid: int, device: str) -> dict[int, int]:
    """Return {descriptor: inode number} for the files that a process has open on the filesystem "MAJOR:MINOR".

    Empty if the process cannot be seen.  Blocks.
    """
    with suppress(OSError):
        files = {int(fd): _file(pid, int(fd)) for fd in os.listdir(f"/proc/{pid}/fd")}
        return {fd: file.ino for fd, file in files.items() if f"{file.major}:{file.minor}" == device}
    return {}


def all_threads() -> Iterator[tuple[int, int]]:
    """Yield the process and thread ids of all threads."""
    for pid in filter(str.isdigit, _names("/proc")):
        for tid in _names(f"/proc/{pid}/task"):
            yield int(pid), int(tid)


def sleeps() -> set[Sleep]:
    """Return the threads that sleep uninterruptibly.  Blocks."""
    found = set()
    for pid, tid in all_threads():
        status = _read(tid, "status")
        if b"\nState:\tD" in status:
            switches = b"".join(line for line in status.splitlines() if b"ctxt_switches" in line)
            found.add(Sleep(tid, switches, _read(tid, "wchan"), is_killed(tid) or pid == os.getpid()))
    return found


def _call(tid: int) -> SystemCall:
    text, place, files = _read(tid, "syscall"), _read(tid, "wchan"), []
    for at in _DESCRIPTOR_ARGUMENTS if text[:1].isdigit() else ():
        with suppress(OSError):
            files.append(_file(tid, int(text.split()[at], 16)))
    # a kernel that does not show the call, like user-mode Linux, does not show the true place either
    is_elsewhere = bool(text) and len(place) > 1 and not (re.search(rb"fuse|request", place) or _is_page_wait(place))
    regular = [file for file in files if stat.S_ISREG(file.mode)]
    return SystemCall(
        text,
        frozenset(file.ino for file in regular),
        frozenset(file.ino for file in regular if file.is_writable),
        any(stat.S_ISDIR(file.mode) for file in files),
        is_elsewhere and _has_own_proc(),
    )


def _has_own_proc() -> bool:
    """Return True if /proc belongs to the pid namespace of this process."""
    with suppress(OSError):
        return os.readlink("/proc/self") == str(os.getpid())
    return False


class _File(NamedTuple):
    is_writable: bool = False
    mode: int = 0
    ino: int = 0
    major: int = 0
    minor: int = 0


def _file(tid: int, fd: int) -> _File:
    """Return the file of a descriptor.  Raises PermissionError."""
    path, found = b"/proc/%d/fd/%d" % (tid, fd), ctypes.create_string_buffer(_STATX.size)
    try:
        is_writable = bool(os.lstat(path).st_mode & stat.S_IWUSR)
        os.readlink(path)  # it needs the same rights as statx(2)
    except FileNotFoundError:
        return _File()
    # not stat(2): it may request the attributes from this process
    if hasattr(_LIBC, "statx"):
        _LIBC.statx(0, path, _AT_STATX_DONT_SYNC, _STATX_INO, found)
    return _File(is_writable, *_STATX.unpack(found))


def _is_page_wait(place: bytes) -> bool:
    return b"folio" in place or b"page" in place


def _names(directory: str) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:
        return []


def _read(tid: int, name: str) -> bytes:
    """Return a file of a thread in /proc; empty if the thread has ended or is hidden."""
    try:
        with open(f"/proc/{tid}/{name}", "rb", buffering=0) as file:
            return file.read(8192) or b""
    except OSError:
        return b""
