"""Replacement of the standard library's clocks, threads, sockets, randomness and /proc, and of AIO, by simulated ones.

Replacing them at this boundary, instead of passing them through the product, has two advantages: the request path pays
nothing, and new code cannot reach a real clock by mistake.  The replacement is permanent, so each world gets a process
of its own (`tests.world.world.simulate`).
"""

import builtins
import contextlib
import errno
import fcntl
import io
import math
import os
import queue
import random
import secrets
import select
import socket
import subprocess
import sys
import threading
import time
import types
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import outcome
import trio

from scoutfs.host.workers import WorkerPool
from scoutfs.mount.callers import credentials
from scoutfs.mount.fuse import protocol
from scoutfs.storage import aio, device, lease
from tests.world.aio import Context
from tests.world.descriptors import FIRST_FD, Descriptors, Epoll, Poll, error
from tests.world.linux import Connection
from tests.world.network import Network, TrioSocket
from tests.world.scheduler import Process, Scheduler, WaitQueue

EPOCH = 1_800_000_000
"""Start of each world in seconds since 1970."""

_MODULES = ("scoutfs", "trio", "threading", "queue", "random", "secrets", "time", "socket", "select", "os", "fcntl")
"""Packages in which references to the replaced objects are replaced too."""
_WALL_CLOCKS = (time.CLOCK_REALTIME, 5)
"""CLOCK_REALTIME and CLOCK_REALTIME_COARSE."""


def install(scheduler: Scheduler, table: Descriptors, network: Network) -> None:
    """Make this process run on the simulation from now on."""
    replacements = {
        **_clocks(scheduler),
        **_threads(scheduler),
        **_randomness(scheduler),
        **_files(scheduler, table),
        **_processes(scheduler),
        aio.Context: partial(Context, table),
        device.is_aligned: partial(_is_aligned_on_purpose, device.is_aligned),
        socket.socket: network.socket,
        socket.socketpair: network.socketpair,
        trio.socket.from_stdlib_socket: TrioSocket,
        select.epoll: partial(Epoll, table),
        select.poll: partial(Poll, table),
    }
    _replace_everywhere({id(old): new for old, new in replacements.items()})
    builtins.open = io.open = replacements[io.open]
    lease.boot_time.__setstate__((time.monotonic, (), {}, None))
    os.environ = dict(os.environ)  # noqa: B003 - only this process reads it, and it changes with the host
    os.environ.pop("NOTIFY_SOCKET", None)
    sys.setswitchinterval = replacements[sys.setswitchinterval]
    scheduler.on_switch = _switch_process
    # trio shuffles runnable tasks.  These are the hooks that it has for Hypothesis.
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio._core._run._r.seed(scheduler.random.getrandbits(64))
    _forbid_compiled_tasks()


def _forbid_compiled_tasks() -> None:
    """Fail when a compiled coroutine becomes a task, and not only in the rare case that it waits for a `trio.Lock`."""
    spawn = trio._core._run.Runner.spawn_impl

    def checked(*arguments: Any, **options: Any) -> trio.lowlevel.Task:
        task = spawn(*arguments, **options)
        assert isinstance(task.coro, types.CoroutineType), f"start {task.name} through scoutfs.host.waiting.interpreted"
        return task

    trio._core._run.Runner.spawn_impl = checked


def _replace_everywhere(replacements: dict[int, Any]) -> None:
    """Replace objects in the globals of modules, and in the default arguments of the product's functions."""

    def replaced(value: Any) -> Any:
        return replacements.get(id(value), value)

    def replace_defaults(value: Any) -> None:
        if isinstance(value, types.FunctionType):
            value.__defaults__ = value.__defaults__ and tuple(map(replaced, value.__defaults__))
            value.__kwdefaults__ = {name: replaced(default) for name, default in (value.__kwdefaults__ or {}).items()}

    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in _MODULES:
            for attribute, value in list(vars(module).items()):
                if id(value) in replacements:
                    setattr(module, attribute, replaced(value))
                elif name.startswith("scoutfs"):
                    for function in vars(value).values() if isinstance(value, type) else (value,):
                        replace_defaults(function)


def _is_aligned_on_purpose(is_aligned: Callable[[Any], bool], part: Any) -> bool:
    """Ignore buffers on the heap that are aligned by chance, because their writes would take another path."""
    return is_aligned(part) and not isinstance(part.obj, bytes | bytearray)


def _switch_process(old: Process, new: Process) -> None:
    """Exchange the global variables that differ between real processes."""
    old.globals["pools"] = WorkerPool.installed
    WorkerPool.installed = new.globals.get("pools", {})
    if new.machine is not None:
        os.environ.update(new.machine.environment)


def _clocks(scheduler: Scheduler) -> dict[Any, Any]:
    def monotonic() -> float:
        machine = scheduler.current.process.machine
        now = scheduler.read_clock()
        return now if machine is None else machine.uptime(now)

    def wall_clock() -> float:
        return EPOCH + scheduler.read_clock()

    def clock_gettime(clock: int) -> float:
        return wall_clock() if clock in _WALL_CLOCKS else monotonic()

    return {
        time.monotonic: monotonic,
        time.perf_counter: monotonic,
        time.monotonic_ns: lambda: int(monotonic() * 1e9),
        time.time: wall_clock,
        time.time_ns: lambda: int(wall_clock() * 1e9),
        time.clock_gettime: clock_gettime,
        time.clock_gettime_ns: lambda clock: int(clock_gettime(clock) * 1e9),
        time.sleep: scheduler.sleep,
        # Computing takes no virtual time.
        time.thread_time: lambda: 0.0,
        time.process_time: lambda: 0.0,
    }


def _threads(scheduler: Scheduler) -> dict[Any, Any]:
    class Lock:
        """Replacement for `threading.Lock`, on which conditions, events and semaphores are built."""

        __slots__ = ("_is_locked", "_waiters")

        def __init__(self) -> None:
            self._is_locked = False
            self._waiters = WaitQueue(scheduler)

        def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
            if self._is_locked:
                limit = math.inf if timeout < 0 else timeout
                if not blocking or not self._waiters.wait_for(lambda: not self._is_locked, limit):
                    return False
            self._is_locked = True
            return True

        def release(self, *exception: object) -> None:
            assert self._is_locked
            self._is_locked = False
            self._waiters.wake_all()

        def locked(self) -> bool:
            return self._is_locked

        __enter__ = acquire
        __exit__ = release

    class Thread:
        """Replacement for `threading.Thread`."""

        def __init__(self, target: Callable[..., object], name: str = "", args: tuple = (), daemon: bool = True):
            self._function = partial(target, *args)
            self._ended = threading.Event()

        def start(self) -> None:
            def run() -> None:
                self._function()
                self._ended.set()

            scheduler.start_thread(scheduler.current.process, run)

        def join(self, timeout: float | None = None) -> None:
            self._ended.wait(timeout)

        def is_alive(self) -> bool:
            return not self._ended.is_set()

    def start_thread_soon(function: Callable[[], object], deliver: Callable[[Any], object]) -> None:
        Thread(lambda: deliver(outcome.capture(function))).start()

    return {
        threading.Lock: Lock,
        threading._allocate_lock: Lock,
        threading.RLock: threading._PyRLock,
        threading.Thread: Thread,
        threading.get_native_id: lambda: scheduler.current.tid,
        queue.SimpleQueue: queue._PySimpleQueue,
        trio.lowlevel.start_thread_soon: start_thread_soon,
        # No simulated thread may install signal handlers.
        trio._util.is_main_thread: lambda: False,
    }


def _randomness(scheduler: Scheduler) -> dict[Any, Any]:
    source = random.Random(scheduler.random.getrandbits(64))
    random.seed(source.getrandbits(64))
    seed = random.Random.seed
    random.Random.seed = lambda self, a=None, version=2: seed(self, source.getrandbits(64) if a is None else a, version)
    return {os.urandom: source.randbytes, secrets.randbits: source.getrandbits}


def _processes(scheduler: Scheduler) -> dict[Any, Any]:
    def exit_now(code: int) -> NoReturn:
        scheduler.current.process.kill(code)
        while True:
            scheduler.block()

    def refuse(*arguments: object, **keywords: object) -> NoReturn:
        raise error(errno.EAGAIN)

    subprocess._USE_POSIX_SPAWN = False  # subprocess would start blkid with the function that is refused below
    return {
        os.getpid: lambda: scheduler.current.process.pid,
        os.kill: lambda tid, number: scheduler.current.process.machine.send_signal(tid, number),
        os._exit: exit_now,
        os.fork: refuse,
        sys.setswitchinterval: lambda seconds: None,
        os.posix_spawn: refuse,
        # capget(2) knows no simulated thread, so the node would refuse all privileged ioctls.
        credentials.has_capability: lambda request, capability: request.uid == 0,
        credentials._is_in_our_user_namespace: lambda pid: True,
    }


def _files(scheduler: Scheduler, table: Descriptors) -> dict[Any, Any]:
    """Return the functions for /proc, the FUSE connection and file locks.  Other files are real."""
    real_open, real_listdir, real_readlink, real_close = io.open, os.listdir, os.readlink, os.close
    real_write, real_flock = os.write, fcntl.flock
    unlocked = WaitQueue(scheduler)

    def is_simulated(path: Any) -> bool:
        if isinstance(path, int) or scheduler.current.process.machine is None:
            return False
        name = os.fsdecode(path)
        return name.startswith(("/proc", "/sys/", "/etc/machine-id")) and not name.startswith("/proc/self/fd")

    def open_file(path: Any, mode: str = "r", *arguments: Any, **keywords: Any) -> Any:
        if not is_simulated(path):
            return real_open(path, mode, *arguments, **keywords)
        text = scheduler.current.process.machine.read_proc(os.fsdecode(path))
        return io.BytesIO(text.encode()) if "b" in mode else io.StringIO(text)

    def listdir(path: Any) -> list[str]:
        if is_simulated(path):
            return scheduler.current.process.machine.list_proc(os.fsdecode(path))
        return sorted(real_listdir(path))

    def readlink(path: Any, **keywords: Any) -> str:
        return str(scheduler.current.process.pid) if path == "/proc/self" else real_readlink(path, **keywords)

    def write(fd: int, data: Any) -> int:
        found = table.by_number.get(fd)
        if found is None:
            return real_write(fd, data)
        return found.receive(bytes(data)) if isinstance(found, Connection) else found.send(data)

    def store_without_data(fd: int, parts: list[Any]) -> None:
        """Stand in for the only writev(2) of the mount process, whose last part is unreadable on purpose."""
        write(fd, b"".join(parts[:-1]))

    def send_each(fd: int, messages: bytes) -> None:
        while messages:
            size = int.from_bytes(messages[:4], sys.byteorder)
            with contextlib.suppress(OSError):
                write(fd, messages[:size])
            messages = messages[size:]

    def ioctl(fd: int, request: int, argument: bytes) -> bytes:
        """Stand in for TIOCOUTQ."""
        assert fd >= FIRST_FD or fd < 0
        return sum(map(len, table.find(fd).unsent)).to_bytes(4, sys.byteorder)

    def unlock(fd: int) -> None:
        real_flock(fd, fcntl.LOCK_UN)
        unlocked.wake_all()

    def try_lock(fd: int, operation: int) -> bool:
        try:
            real_flock(fd, operation | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        scheduler.current.process.at_exit["flock", fd] = partial(unlock, fd)
        return True

    def flock(fd: int, operation: int) -> None:
        if operation == fcntl.LOCK_UN:
            scheduler.current.process.at_exit.pop(("flock", fd), None)
            unlock(fd)
        elif not unlocked.wait_for(partial(try_lock, fd, operation), 0.0 if operation & fcntl.LOCK_NB else math.inf):
            raise error(errno.EAGAIN)

    def close(fd: int) -> None:
        scheduler.current.process.at_exit.pop(("flock", fd), None)
        real_close(fd)
        unlocked.wake_all()

    return {
        io.open: open_file,
        os.listdir: listdir,
        os.readlink: readlink,
        os.write: write,
        os.writev: store_without_data,
        os.close: close,
        os.fsync: lambda fd: None,
        protocol.send_each: send_each,
        fcntl.ioctl: ioctl,
        fcntl.flock: flock,
    }
