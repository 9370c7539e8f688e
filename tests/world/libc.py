"""The C library of unchanged programs: their file calls below the mount point go to `DescriptorCalls`.

Only processes of `start` are affected, and their other files are real.  A call that is not replaced here sees the real,
empty directory of the mount point, or fails with EBADF.  `dir_fd` and listings are missing, which restores and the
quotas of directory trees would need.
"""

import builtins
import contextlib
import ctypes
import fcntl
import io
import os
import re
import socket
import struct
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, Self

import trio

from scoutfs.host import linux, mount_table
from scoutfs.mount.callers.ioctl_worker import SHARED_SIZE
from scoutfs.mount.file_locks import handlers
from scoutfs.mount.ioctl import workers
from tests.mount.requests import Failed
from tests.world import stdlib
from tests.world.descriptor_calls import DescriptorCalls
from tests.world.descriptors import error
from tests.world.host import DEVICE
from tests.world.linux import Inode, Mount
from tests.world.machine import Job, Machine
from tests.world.scheduler import Process, Scheduler, WaitQueue
from tests.world.system_calls import File

FSYNC_MAX = 0.05
"""Maximum seconds that fsync(2) of a real file takes, during which faults can hit a program."""

_BY_DESCRIPTOR = re.compile(r"/proc/self/fd/([0-9]+)/?(.*)")
_LOCK_MODES = {fcntl.LOCK_SH: fcntl.F_RDLCK, fcntl.LOCK_EX: fcntl.F_WRLCK, fcntl.LOCK_UN: fcntl.F_UNLCK}


def start(machine: Machine, name: str, main: Callable[[], Any]) -> Job[Any]:
    """Run a function in a new process of root, which uses the mount through `os`, `open` and `scoutfs.host.linux`."""
    if not isinstance(sys.stdout, _Output):
        _install(machine.scheduler)
    process = machine.new_process(name)
    process.globals["libc"] = _Libc(machine, process)
    return Job(process, main)


class _Elsewhere(Exception):
    """Signal that a path or a descriptor is not on the simulated mount."""


class _Opened(NamedTuple):
    """Open file, with the mount or the clone through which it was opened."""

    mount: Mount
    is_clone: bool
    file: File


class _Place(NamedTuple):
    """Start of a path, and the rest of it as `DescriptorCalls` takes it."""

    mount: Mount
    is_clone: bool
    place: str | Inode


class _Libc:
    """Descriptors of one process, and the functions that `_install` redirects.  They raise OSError or `_Elsewhere`."""

    def __init__(self, machine: Machine, process: Process) -> None:
        self._machine = machine
        self._process = process
        self._kernel = machine.kernel
        self._scheduler = machine.scheduler
        self._descriptors: dict[int, _Opened] = {}
        self._files: list[File] = []
        self._in_kernel: dict[int, Mount] = {}
        """By thread ID, the mounts on which system calls are in progress."""
        self._returned = WaitQueue(machine.scheduler)
        self._line = ""
        """Output since the last newline."""
        process.at_exit["files"] = lambda: self._scheduler.start_thread(self._kernel, self._exit)

    # -- paths ---------------------------------------------------------------------------------------------------------

    def open(self, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        at = self._resolve(path)

        def open_file(calls: DescriptorCalls) -> int:
            file = calls.open(at.place, flags & ~(os.O_TRUNC | os.O_CLOEXEC))
            if flags & os.O_TRUNC:
                try:
                    calls.truncate(file, 0)
                except Failed:
                    calls.close(file)
                    raise
            return self._add(calls, file)

        return self._call(at, open_file)

    def open_stream(self, path: Any, mode: str = "r", *arguments: Any, **keywords: Any) -> Any:
        if isinstance(path, int):
            self._find(path)
            return _Stream(self, path, mode)
        if os.fsdecode(path) == str(mount_table.PATH):
            return io.BytesIO(self._mount_table().encode())
        flags = {"r": os.O_RDONLY, "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC}
        self._resolve(path)
        return _Stream(self, self.open(path, flags[mode.replace("b", "")]), mode)

    def stat(self, path: Any, **keywords: Any) -> os.stat_result:
        at = self._resolve(path)
        return self._call(at, lambda calls: calls.stat(at.place))

    def statvfs(self, path: Any) -> os.statvfs_result:
        """Return only `f_bfree` and `f_flag`."""
        free = self._call(self._resolve(path), DescriptorCalls.statfs).f_bfree
        flags = os.ST_RDONLY if self._machine.command.is_read_only else 0
        return os.statvfs_result((0, 0, 0, free, 0, 0, 0, 0, flags, 0))

    def mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        at = self._resolve(path)
        self._call(at, lambda calls: calls.mkdir(at.place))

    def getxattr(self, path: Any, name: bytes) -> bytes:
        return self._xattr(path, "getxattr", name)

    def setxattr(self, path: Any, name: bytes, value: bytes) -> None:
        self._xattr(path, "setxattr", name, value)

    def removexattr(self, path: Any, name: bytes) -> None:
        self._xattr(path, "removexattr", name)

    def clone_mount(self, directory: str) -> int:
        at = self._resolve(directory)._replace(is_clone=True)
        return self._call(at, lambda calls: self._add(calls, calls.clone()))

    def make_clone_writable(self, clone: int) -> None:
        """Do nothing, since there are no read-only bind mounts."""

    # -- descriptors ---------------------------------------------------------------------------------------------------

    def open_by_handle(self, fd: int, kind: int, handle: bytes, flags: int) -> int:
        ino, generation = struct.unpack("<QI4x", handle)
        flags &= ~os.O_CLOEXEC
        return self._call(self._find(fd), lambda calls: self._add(calls, calls.open_by_handle(ino, generation, flags)))

    def close(self, fd: int) -> None:
        opened = self._find(fd)
        del self._descriptors[fd]
        self._call(opened, lambda calls: calls.close(opened.file))

    def pread(self, fd: int, size: int, offset: int) -> bytes:
        return self._call_on(fd, DescriptorCalls.read, offset, size)

    def pwrite(self, fd: int, data: bytes, offset: int) -> int:
        self._call_on(fd, DescriptorCalls.write, offset, data)
        return len(data)

    def fsync(self, fd: Any) -> None:
        """Sync a file.  A real one gets the virtual time as its mtime, which is the clock of an archive's target."""
        with contextlib.suppress(_Elsewhere):
            return self._call_on(fd, DescriptorCalls.fsync)
        now = stdlib.EPOCH + self._scheduler.now
        os.utime(_number(fd), (now, now))
        return self._scheduler.sleep(FSYNC_MAX * self._scheduler.random.random())

    def flock(self, fd: Any, operation: int) -> None:
        mode = _LOCK_MODES[operation & ~fcntl.LOCK_NB]
        self._call_on(fd, lambda calls, file: calls.lock(file, mode, waits=not operation & fcntl.LOCK_NB))

    def fcntl(self, fd: Any, command: int, argument: Any = 0) -> bytes:
        return self._call_on(fd, DescriptorCalls.lock_bytes, command, argument)

    def ioctl(self, fd: int, number: int, address: int) -> int:
        size = number >> 16 & 0x3FFF
        result, output = self._call_on(fd, DescriptorCalls.ioctl, number, ctypes.string_at(address, size))
        ctypes.memmove(address, output, min(len(output), size))
        return result

    # -- the process ---------------------------------------------------------------------------------------------------

    def gethostname(self) -> str:
        return f"host-{self._machine.nr}"

    def print(self, text: str) -> None:
        """Add the complete lines of the standard output or error to the history."""
        *lines, self._line = (self._line + text).split("\n")
        for line in lines:
            self._machine.note(f"{self._process.name}: {line}")

    def _exit(self) -> None:
        """Interrupt the system calls of the dead process, wait until they have returned, and close its files."""
        while self._in_kernel:
            for tid, mount in self._in_kernel.items():
                mount.connection.interrupt_thread(tid)
            self._returned.wait_for(lambda: not self._in_kernel, 1.0)
        for opened in self._descriptors.values():
            with contextlib.suppress(Failed):
                self._calls(opened).close(opened.file)

    def _call(self, at: _Place | _Opened, call: Callable[[DescriptorCalls], Any]) -> Any:
        """Run a system call as part of the kernel, so that it releases its locks even if the process is killed."""
        thread = self._scheduler.current
        self._in_kernel[thread.tid] = at.mount
        thread.process = self._kernel
        try:
            return call(self._calls(at))
        except Failed as failed:
            raise error(failed.errno) from None
        finally:
            thread.process = self._process
            del self._in_kernel[thread.tid]
            self._returned.wake_all()
            while self._process.exit_code is not None:
                self._scheduler.block()

    def _call_on(self, fd: Any, call: Callable[..., Any], *arguments: Any) -> Any:
        opened = self._find(fd)
        return self._call(opened, lambda calls: call(calls, opened.file, *arguments))

    def _calls(self, at: _Place | _Opened) -> DescriptorCalls:
        return DescriptorCalls(at.mount, self._files, is_clone=at.is_clone)

    def _xattr(self, path: Any, request: str, *arguments: bytes) -> Any:
        at = self._resolve(path)
        return self._call(at, lambda calls: calls.xattr(at.place, request, *arguments))

    def _add(self, calls: DescriptorCalls, file: File) -> int:
        fd = next(self._machine.table.numbers)
        self._descriptors[fd] = _Opened(calls.mount, calls.is_clone, file)
        return fd

    def _find(self, fd: Any) -> _Opened:
        if _number(fd) not in self._descriptors:
            raise _Elsewhere
        return self._descriptors[_number(fd)]

    def _resolve(self, path: Any) -> _Place:
        name = f"/proc/self/fd/{path}" if isinstance(path, int) else os.fsdecode(path)
        if match := _BY_DESCRIPTOR.fullmatch(name):
            mount, is_clone, file = self._find(int(match[1]))
            assert not match[2] or file.inode is mount.root, "a path can only start at the root"
            return _Place(mount, is_clone, match[2] or file.inode)
        top = str(self._machine.mount_point)
        if not self._is_mounted or not f"{name}/".startswith(f"{top}/"):
            raise _Elsewhere
        return _Place(self._machine.linux, False, name[len(top) + 1 :])

    @property
    def _is_mounted(self) -> bool:
        return self._machine.linux is not None and self._machine.linux.is_attached

    def _mount_table(self) -> str:
        if not self._is_mounted:
            return ""
        access = "ro" if self._machine.command.is_read_only else "rw"
        return f"2 1 {DEVICE} / {self._machine.mount_point} {access} - fuseblk.scoutfs scoutfs {access},user_id=0\n"


def _number(fd: Any) -> int:
    return fd if isinstance(fd, int) else fd.fileno()


class _Stream:
    """Result of `open` for a simulated file: unbuffered, and read or written as a whole."""

    def __init__(self, libc: _Libc, fd: int, mode: str) -> None:
        self._libc = libc
        self._fd = fd
        self._is_text = "b" not in mode

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._libc.close(self._fd)

    def fileno(self) -> int:
        return self._fd

    def read(self) -> bytes | str:
        data = b""
        while part := self._libc.pread(self._fd, 1 << 17, len(data)):
            data += part
        return data.decode() if self._is_text else data

    def write(self, data: Any) -> int:
        return self._libc.pwrite(self._fd, data.encode() if self._is_text else data, 0)


class _Output(io.TextIOBase):
    """Standard output or error, which goes to the history for the processes of `start`."""

    def __init__(self, scheduler: Scheduler, real: Any) -> None:
        self._scheduler = scheduler
        self._real = real

    def write(self, text: str) -> int:
        libc = self._scheduler.current.process.globals.get("libc")
        if libc is None:
            self._real.write(text)
            self._real.flush()
        else:
            libc.print(text)
        return len(text)


class _Worker(workers.Worker):
    """Worker that accesses the memory of a caller of ioctl(2), which is that of the real process."""

    def __init__(self) -> None:
        self.shared = bytearray(SHARED_SIZE)
        self.is_ready = True

    async def run(self, *job: Any) -> None:
        if job[0] == "describe":
            return  # there are no bind mounts
        name, _, address, size, to_thread, _ = job
        assert name == "copy", f"the job {job} is not simulated"
        assert address
        if to_thread:
            ctypes.memmove(address, bytes(self.shared[:size]), size)
        else:
            self.shared[:size] = ctypes.string_at(address, size)
        await trio.lowlevel.checkpoint()

    def copied(self, size: int) -> bytes:
        return bytes(self.shared[:size])

    def is_alive(self) -> bool:
        return True

    def kill(self, when_ended: Callable[[], None] = lambda: None) -> None:
        when_ended()


def _install(scheduler: Scheduler) -> None:
    """Redirect the functions, on top of `stdlib.install`."""

    def redirected(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **keywords: Any) -> Any:
            libc = scheduler.current.process.globals.get("libc")
            if libc is not None:
                with contextlib.suppress(_Elsewhere):
                    return simulated(libc, *arguments, **keywords)
            return real(*arguments, **keywords)

        return call

    functions = {
        io.open: _Libc.open_stream,
        os.open: _Libc.open,
        os.stat: _Libc.stat,
        os.lstat: _Libc.stat,
        os.fstat: _Libc.stat,
        os.statvfs: _Libc.statvfs,
        os.mkdir: _Libc.mkdir,
        os.getxattr: _Libc.getxattr,
        os.setxattr: _Libc.setxattr,
        os.removexattr: _Libc.removexattr,
        os.close: _Libc.close,
        os.pread: _Libc.pread,
        os.pwrite: _Libc.pwrite,
        os.fsync: _Libc.fsync,
        os.geteuid: lambda libc: 0,
        socket.gethostname: _Libc.gethostname,
        fcntl.flock: _Libc.flock,
        fcntl.fcntl: _Libc.fcntl,
        linux.ioctl: _Libc.ioctl,
        linux.open_by_handle: _Libc.open_by_handle,
        linux.clone_mount: _Libc.clone_mount,
        linux.make_clone_writable: _Libc.make_clone_writable,
        linux.prctl: lambda libc, option, value: None,
        linux.use_one_heap: lambda libc: None,
    }
    replacements = {id(real): redirected(real, simulated) for real, simulated in functions.items()}
    builtins.open = io.open = replacements[id(io.open)]
    stdlib._replace_everywhere(replacements)
    sys.stdout = _Output(scheduler, sys.stdout)
    switch_process = scheduler.on_switch

    def redirect_errors(old: Process, new: Process) -> None:
        # Each member process replaces `sys.stderr` with its log.
        if not isinstance(sys.stderr, _Output):
            sys.stderr = _Output(scheduler, sys.stderr)
        switch_process(old, new)

    scheduler.on_switch = redirect_errors
    replace_helper_processes()


def replace_helper_processes() -> None:
    """Keep the nodes from starting real processes for ioctls and for F_GETLK."""
    workers.Worker = _Worker
    handlers._stand_in = lambda: 1
