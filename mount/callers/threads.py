"""Information from /proc about the host's threads: which are in uninterruptible sleep, and in which system calls.

Reading /proc/TID/syscall blocks while the thread is preempted or in execve(2), so the event loop never reads it.  This
module also avoids `fdinfo`: for an epoll descriptor, reading it can wait for a user's page fault, even after SIGKILL.
"""

import ctypes
import fcntl
import mmap
import os
import re
import stat
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

import trio

from scoutfs.host.linux import AT_STATX_DONT_SYNC, LIBC
from scoutfs.host.mount_table import mount_table
from scoutfs.host.scheduling import read_status
from scoutfs.host.workers import Tier, offload
from scoutfs.mount.callers import call_numbers
from scoutfs.mount.callers.signals import is_killed

PATIENCE = 1.0
"""Seconds to wait for /proc to show a thread's system call, in cases where that information is optional."""

_DESCRIPTOR_ARGUMENTS = (1, 3)
"""Fields of /proc/TID/syscall that may hold the target descriptor: the first argument, or the third for splice(2)."""
_OFD_COMMANDS = fcntl.F_OFD_GETLK, fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW
_STATX_INO = 0x100
_STATX = struct.Struct("=28xH2xQ96xII112x")
"""Layout of struct statx that extracts the mode, the inode number and the device's major and minor numbers."""


class Sleep(NamedTuple):
    """A snapshot of a thread in uninterruptible sleep (state D).  If two are equal, the thread did not run in between.

    switches: the thread's context switch counters
    place: the kernel function in which it is sleeping
    is_urgent: the thread has a fatal signal pending, or belongs to the mount process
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
        """True if the thread holds a directory's lock, on any filesystem, and is waiting for a file's inode lock."""
        return re.match(rb"vfs_(unlink|link|rename)|lock_two_", self.place) is not None

    @property
    def is_closing(self) -> bool:
        """True if the thread is waiting for the inode lock of a FUSE file that it is closing, as before Linux 6.16."""
        return self.place.startswith(b"fuse_flush")


class SystemCall(NamedTuple):
    """A thread's current system call.  All fields are empty if /proc does not show it.

    text: the raw line from /proc; see `system_call`
    files: inode numbers of the regular files among the call's descriptor arguments
    written: the subset of `files` that is open for writing
    has_directory: one of the descriptor arguments is a directory
    is_elsewhere: the thread is definitely not waiting for a FUSE request or for a page
    """

    text: bytes = b""
    files: frozenset[int] = frozenset()
    written: frozenset[int] = frozenset()
    has_directory: bool = False
    is_elsewhere: bool = False


class Fcntl(NamedTuple):
    """Details of an fcntl(2) call.  `address` points to its struct flock, or is 0 if that cannot be read."""

    is_ofd: bool = False
    address: int = 0


class Calls:
    """A reader of the current system calls of arbitrary threads.  It skips threads whose /proc files block."""

    def __init__(self) -> None:
        self._being_read: set[int] = set()

    async def of(self, tids: Iterable[int]) -> dict[int, SystemCall]:
        """Return {thread ID: system call} for those of `tids` that can be read within `PATIENCE` seconds."""
        left = deque(set(tids) - self._being_read)
        found: dict[int, SystemCall] = {}

        def read() -> None:
            with suppress(IndexError):
                while True:
                    tid = left.pop()
                    self._being_read.add(tid)
                    found[tid] = _call(tid)
                    self._being_read.discard(tid)

        while left:
            with trio.move_on_after(PATIENCE):
                await in_own_thread(read)
        return found.copy()


def has_own_proc() -> bool:
    """Return True if /proc belongs to the pid namespace of this process."""
    with suppress(OSError):
        return os.readlink("/proc/self") == str(os.getpid())
    return False


def is_tracing_forbidden() -> bool:
    """Return True if Yama lets no process trace another, not even root's."""
    with suppress(OSError), open("/proc/sys/kernel/yama/ptrace_scope", "rb") as file:
        return int(file.read()) >= 3
    return False


def is_untraceable(tid: int) -> bool:
    """Return True if this process lacks the right to see the system calls of a thread.  Blocks."""
    try:
        with open(f"/proc/{tid}/syscall", "rb", buffering=0) as file:
            file.read(1)
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


async def in_own_thread[Result](function: Callable[[], Result]) -> Result:
    """Run a function that a user could block indefinitely, outside the thread limits that other work depends on."""
    return await offload(function, limiter=trio.CapacityLimiter(1), tier=Tier.REQUEST)


async def system_call(tid: int) -> bytes:
    """Wait until a thread sleeps, and return its /proc/TID/syscall line: the call's number, arguments and address.

    The line begins with -1 for a page fault outside a system call.  It is empty if /proc does not show the thread.
    """
    pause = 0.0001
    while (call := await in_own_thread(lambda: _read(tid, "syscall"))).startswith(b"running"):
        await trio.sleep(pause)
        pause = min(2 * pause, 0.05)
    return call


async def holds_inode_lock(tid: int, device: str, ino: int) -> bool:
    """Return True if a thread that waits for a GETATTR of file `ino` on `device` is known to hold its inode lock.

    The result is False if /proc does not show the thread's system call within `PATIENCE` seconds.
    """
    with trio.move_on_after(PATIENCE):
        call = await system_call(tid)
        return await in_own_thread(lambda: _locks_file(tid, call, device, ino))
    return False


def _locks_file(tid: int, call: bytes, device: str, ino: int) -> bool:
    """Return True if `call`, a result of `system_call`, requests a file's attributes only under its lock.  Blocks.

    The call must name the file by a descriptor.  A path or another descriptor may lead to a stacked filesystem such as
    overlayfs, which locks its own inode, and then checks permissions on the underlying file or copies it up.
    """
    if not call[:1].isdigit() or not has_own_proc():
        return False
    number, descriptor, path, *_ = call.split()
    # A 32-bit program numbers its calls differently.  Kernel threads and the workers of io_uring are not in a system
    # call at all, and have no stack pointer.
    if not _is_64_bit(call):
        return False
    is_futimens = int(number) == call_numbers.UTIMENSAT and int(path, 16) == 0
    if is_futimens or int(number) in call_numbers.UNDER_INODE_LOCK:
        with suppress(OSError):
            file = _file(tid, int(descriptor, 16))
            return (f"{file.major}:{file.minor}", file.ino) == (device, ino)
    return False


def maps_writably(tid: int, device: str, ino: int) -> bool | None:
    """Return True if a thread has a writable shared mapping of inode `ino` on `device` ("MAJOR:MINOR").  Blocks.

    Returns None if the thread is hidden from this process.
    """
    numbers = ":".join(f"{int(number):02x}" for number in device.split(":") if number)
    try:
        with open(f"/proc/{tid}/maps", "rb") as file:
            return re.search(rf"(?m)^\w+-\w+ .w.s \w+ {numbers} {ino} ".encode(), file.read()) is not None
    except OSError:
        return False if tid and has_ended(tid) else None


def truncated_size(call: bytes) -> int | None:
    """Return the new file size if `call`, a result of `system_call`, is truncate(2) or ftruncate(2); otherwise None."""
    fields = call.split()
    if len(fields) > 3 and int(fields[0]) in call_numbers.TRUNCATES:
        return int(fields[2], 16)
    return None


def opens_to_truncate(call: bytes) -> bool:
    """Return True if `call`, a result of `system_call`, is known to open a file with O_TRUNC."""
    if not call[:1].isdigit() or not _is_64_bit(call):
        return False
    fields = call.split()
    at = {call_numbers.OPEN: 2, call_numbers.OPENAT: 3}.get(int(fields[0]))
    return at is not None and int(fields[at], 16) & os.O_TRUNC != 0


def fcntl_arguments(call: bytes) -> Fcntl:
    """Return the details of `call`, a result of `system_call` for a thread that is in fcntl(2)."""
    fields = call.split()
    if len(fields) <= 3:
        return Fcntl()
    command, address = int(fields[2], 16), int(fields[3], 16)
    is_ofd = command & 0xFFFFFFFF in _OFD_COMMANDS
    # A 32-bit program has a different struct flock.
    return Fcntl(is_ofd, address if _is_64_bit(call) else 0)


def is_write(call: bytes) -> bool:
    """Return True if `call`, a result of `system_call`, is known to write to a file."""
    return bool(call) and int(call.split()[0]) in call_numbers.WRITES


def may_submit_io(call: bytes) -> bool:
    """Return True if `call`, a result of `system_call`, looks like io_uring or like io_submit(2) of any ABI.

    A worker of io_uring has no stack pointer.  The first argument of io_submit(2) is the address of a page.
    """
    if not call[:1].isdigit():
        return False
    number, first, *_, stack, _ = (int(field, 0) for field in call.split())
    is_aio = first > 0 and first % mmap.PAGESIZE == 0
    return number == call_numbers.IO_URING_ENTER or stack == 0 or is_aio


def is_populating(call: bytes) -> bool:
    """Return True if `call`, a result of `system_call`, prefaults pages without writing them, as MAP_POPULATE does."""
    return bool(call) and int(call.split()[0]) in call_numbers.POPULATING


def sleeps_in_listing(tid: int) -> bool:
    """Return True if a thread sleeps in getdents(2), other than for the directory's inode lock.  Blocks."""
    call = _read(tid, "syscall")
    is_listing = call[:1].isdigit() and int(call.split()[0]) in call_numbers.LISTINGS
    return is_listing and not _read(tid, "wchan").startswith((b"iterate_dir", b"rwsem_down_read"))


def is_msync(call: bytes) -> bool:
    """Return True if `call`, a result of `system_call`, is msync(2)."""
    return call[:1].isdigit() and int(call.split()[0]) == call_numbers.MSYNC


def ignores_sync_errors(call: bytes) -> bool:
    """Return True if `call`, a result of `system_call`, is known to sync a filesystem and discard any error."""
    return bool(call) and int(call.split()[0]) in call_numbers.SILENT_SYNCS


def has_ended(tid: int) -> bool:
    """Return True if a thread in our PID namespace no longer exists or is a zombie."""
    try:
        os.kill(tid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return b"\nState:\tZ" in read_status(tid)


def may_write(tid: int, ino: int) -> bool:
    """Return True if a thread has inode `ino` of any filesystem open for writing, or cannot be inspected.  Blocks."""
    try:
        files = (_file(tid, int(fd)) for fd in os.listdir(f"/proc/{tid}/fd"))
        return any(file.is_writable and file.ino == ino for file in files)
    except OSError:
        return True


def open_inodes(pid: int, device: str) -> dict[int, int]:
    """Return {descriptor: inode number} for the files that a process has open on the filesystem "MAJOR:MINOR".

    The result is empty if /proc does not show the process.  Blocks.
    """
    with suppress(OSError):
        files = {int(fd): _file(pid, int(fd)) for fd in os.listdir(f"/proc/{pid}/fd")}
        return {fd: file.ino for fd, file in files.items() if f"{file.major}:{file.minor}" == device}
    return {}


def find_directory(tid: int, device: str) -> str | None:
    """Return a path through /proc to any directory on the filesystem "MAJOR:MINOR" that a thread can reach.  Blocks."""
    places = ["cwd", "root", *(f"fd/{fd}" for fd in _names(f"/proc/{tid}/fd"))]
    with suppress(OSError), open(f"/proc/{tid}/mountinfo", "rb") as file:
        places += [f"root{entry.target}" for entry in mount_table(os.fsdecode(file.read())) if entry.device == device]
    for place in places:
        mode, _, major, minor = _cached_status(os.fsencode(path := f"/proc/{tid}/{place}"))
        if stat.S_ISDIR(mode) and f"{major}:{minor}" == device:
            return path
    return None


def all_threads() -> Iterator[tuple[int, int]]:
    """Yield (process ID, thread ID) for every thread on the host."""
    for pid in filter(str.isdigit, _names("/proc")):
        for tid in _names(f"/proc/{pid}/task"):
            yield int(pid), int(tid)


def sleeps() -> set[Sleep]:
    """Return a snapshot of every thread that is in uninterruptible sleep.  Blocks."""
    found = set()
    for pid, tid in all_threads():
        status = _read(tid, "status")
        if b"\nState:\tD" in status:
            switches = b"".join(line for line in status.splitlines() if b"ctxt_switches" in line)
            place = _read(tid, "wchan")
            is_urgent = is_killed(tid) or pid == os.getpid()
            found.add(Sleep(tid, switches, place, is_urgent))
    return found


def syncfs_callers() -> list[int]:
    """Return the threads that are in syncfs(2), on any filesystem.  Blocks.

    Unlike `syscall`, the stack also shows a thread that was preempted.  If it is hidden, any wait for a page counts.
    """
    found = []
    for _, tid in all_threads():
        if re.search(rb"\nState:\t[DR]", read_status(tid)):
            stack = _read(tid, "stack")
            if b"sys_syncfs" in stack or (not stack and _is_page_wait(_read(tid, "wchan"))):
                found.append(tid)
    return found


def _call(tid: int) -> SystemCall:
    text = _read(tid, "syscall")
    place = _read(tid, "wchan")
    files = []
    if text[:1].isdigit():
        for at in _DESCRIPTOR_ARGUMENTS:
            with suppress(OSError):
                files.append(_file(tid, int(text.split()[at], 16)))
    # A kernel that does not show the system call, such as User-Mode Linux, does not show a reliable wchan either.
    is_place_known = bool(text) and len(place) > 1
    may_wait_for_us = re.search(rb"fuse|request", place) is not None or _is_page_wait(place)
    is_elsewhere = is_place_known and not may_wait_for_us
    regular = [file for file in files if stat.S_ISREG(file.mode)]
    return SystemCall(
        text,
        frozenset(file.ino for file in regular),
        frozenset(file.ino for file in regular if file.is_writable),
        any(stat.S_ISDIR(file.mode) for file in files),
        is_elsewhere and has_own_proc(),
    )


def _is_64_bit(call: bytes) -> bool:
    """Return True if a system call comes from a 64-bit program, going by its stack pointer."""
    return int(call.split()[-2], 16) >= 1 << 32


class _File(NamedTuple):
    is_writable: bool = False
    mode: int = 0
    ino: int = 0
    major: int = 0
    minor: int = 0


def _file(tid: int, fd: int) -> _File:
    """Return the mode, inode number and device of a thread's open file.  Raises PermissionError."""
    path = b"/proc/%d/fd/%d" % (tid, fd)
    try:
        is_writable = bool(os.lstat(path).st_mode & stat.S_IWUSR)
        os.readlink(path)  # a permission check: it needs the same rights as statx(2)
    except FileNotFoundError:
        return _File()
    return _File(is_writable, *_cached_status(path))


def _cached_status(path: bytes) -> tuple[int, ...]:
    """Return the mode, the inode number, and the major and minor device numbers of a file; zeros on an error."""
    found = ctypes.create_string_buffer(_STATX.size)
    # Avoid stat(2), which might send a GETATTR request to this very process.
    LIBC.statx(0, path, AT_STATX_DONT_SYNC, _STATX_INO, found)
    return _STATX.unpack(found)


def _is_page_wait(place: bytes) -> bool:
    return b"folio" in place or b"page" in place


def _names(directory: str) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:
        return []


def _read(tid: int, name: str) -> bytes:
    """Return the contents of /proc/TID/NAME, or nothing if the thread has exited or is hidden."""
    try:
        with open(f"/proc/{tid}/{name}", "rb", buffering=0) as file:
            return file.read(8192) or b""
    except OSError:
        return b""
