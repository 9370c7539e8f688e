"""Access to the thread that calls ioctl(2): its credentials, memory and descriptors (spec 06 §11.3).

The thread cannot end, run another program or change its credentials before the reply, so its number can be trusted
until then.  The exception is an aborted connection, which releases all callers at once.
"""

from __future__ import annotations

import errno
import logging
import os
import select
import threading
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from typing import Any, TypeVar
from weakref import WeakValueDictionary

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Caller
from scoutfs.files.errors import NotPermitted
from scoutfs.host.workers import WorkerPool
from scoutfs.log import Log
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host import callers
from scoutfs.mount.host.credentials import proven_caller
from scoutfs.mount.ioctl.limits import CALLS_MAX, USER_REQUESTS_MAX, Permits

SHORT_WAIT = 0.0005
"""Seconds for which the event loop itself waits for a worker: most copies take less time than suspending a request."""
POLL_INTERVAL = 0.001
"""Seconds between two checks whether a thread has begun to sleep."""

_OUT_OF_REACH = (
    "an ioctl was refused because the calling process is out of reach: the mount needs CAP_SYS_PTRACE, and /proc of a"
    " pid namespace that has the process; the commands of scoutfs work without that"
)

_Result = TypeVar("_Result")


class Callers:
    """Threads and limits for the calls of one mount.

    fuse: descriptor of the connection
    device: "MAJOR:MINOR" of the mount
    """

    def __init__(self, fuse: int, device: str, log: Log) -> None:
        self._fuse, self.device, self._log = fuse, device, log
        self._all = trio.Semaphore(CALLS_MAX)
        self._shares = WeakValueDictionary[int, Permits]()
        self._is_logged = False
        self.has_proc = False
        """True if /proc belongs to the pid namespace of the mount."""
        with suppress(OSError):
            self.has_proc = os.readlink("/proc/self") == str(os.getpid())

    @cached_property
    def pool(self) -> WorkerPool:
        """Threads that no other part of the mount uses: a caller can block one for ever."""
        return WorkerPool(0, self._log)

    def is_aborted(self) -> bool:
        """Return True if the kernel has ended the connection.  Thread-safe."""
        poll = select.poll()
        poll.register(self._fuse, 0)
        return bool(poll.poll(0))

    def out_of_reach(self) -> NotPermitted:
        """Return the error for a caller that cannot be examined; log the remedy once."""
        if not self._is_logged:
            self._is_logged = True
            self._log(logging.WARNING, _OUT_OF_REACH)
        return NotPermitted(_OUT_OF_REACH)

    @asynccontextmanager
    async def calling(self, request: Request) -> AsyncIterator[CallingThread]:
        """Admit a call when the share of its user has room; root has no limit.  Only a fatal signal cancels it."""
        request.ignores_caught_signals = True
        thread, share = CallingThread(self, request), Permits()
        if request.uid:
            share = self._shares.setdefault(request.uid, Permits(trio.Semaphore(USER_REQUESTS_MAX), self._all))
        await share.acquire()
        try:
            yield thread
        finally:
            await thread.leave(share.release)


class CallingThread:
    """Thread that waits in ioctl(2).  The caller of a coroutine must hold no cluster lock: a page fault may need it.

    All methods raise OSError, and NotPermitted if the thread is out of reach.
    """

    def __init__(self, host: Callers, request: Request) -> None:
        self._host, self._request = host, request
        self._tid = request.pid if host.has_proc else 0
        self._has_left, self._copier = False, 0
        self._job: Future[Any] | None = None

    @cached_property
    def caller(self) -> Caller:
        """Credentials, read when they are first needed."""
        found = proven_caller(self._request) if self._tid else None
        self._need_waiting()
        if found is None:
            raise self._host.out_of_reach()
        return found

    async def read(self, address: int, size: int, refused_flags: int = 0) -> bytearray:
        """Return bytes of its memory.  Raises EINVAL if the descriptor of the call has one of `refused_flags`."""

        def read() -> bytearray:
            buffer = bytearray(size)
            self._copy(address, buffer, to_thread=False)
            # last, because the thread is likely to sleep by now
            if refused_flags and callers.status_flags(self._tid, self._descriptor()) & refused_flags:
                raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
            return buffer

        return await self._work(read)

    async def write(self, address: int, data: bytes) -> None:
        """Write into its memory."""
        if data:
            await self._work(lambda: self._copy(address, bytearray(data), to_thread=True))

    async def need_writable_mount(self) -> None:
        """Raise EROFS if the descriptor of the call is on a read-only bind mount, which the request does not show."""
        found = await self._work(lambda: callers.describe(self._tid, self._descriptor(), self._host.device))
        if (found.device, found.ino) != (self._host.device, self._request.ino):
            raise ScoutfsError("the descriptor was replaced during the call", errno.EBADF)
        _check_writable(found)

    async def inode_of(self, fd: int) -> int:
        """Return the inode number of a descriptor of a file to change.  Raises EBADF, EXDEV and EROFS."""

        def describe() -> callers.Descriptor:
            if callers.status_flags(self._tid, fd) & os.O_PATH:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            return callers.describe(self._tid, fd, self._host.device)

        found = await self._work(describe)
        if found.device != self._host.device:
            raise ScoutfsError("the files are on different mounts", errno.EXDEV)
        _check_writable(found)
        return found.ino

    async def leave(self, release: Callable[[], None]) -> None:
        """Return when the call may be answered; call `release` when no worker is blocked for it any more.

        A worker is left behind only by a killed caller, or at the end of the mount.  It must have looked the thread up
        before the reply, which frees the number: then it sleeps in the system call that copies.
        """
        self._has_left = True
        if self._job is None or self._job.done():
            release()
            return
        _call_after(self._job, release)
        with trio.CancelScope(shield=True), suppress(OSError):
            while (copier := self._copier) and callers.first_argument(copier) != self._tid:
                await trio.sleep(POLL_INTERVAL)

    async def _work(self, function: Callable[[], _Result]) -> _Result:
        if not self._tid:
            raise self._host.out_of_reach()
        self._job = job = Future[Any]()
        self._host.pool.start_thread_soon(function, job.set_result)
        try:
            job.result(SHORT_WAIT)
        except TimeoutError:
            done = trio.Event()
            _call_after(job, done.set)
            await done.wait()
        try:
            result: _Result = job.result().unwrap()
        except PermissionError as error:
            raise self._host.out_of_reach() from error
        self._need_waiting()
        return result

    def _copy(self, address: int, buffer: bytearray, *, to_thread: bool) -> None:
        # set before the check, as `leave` sets its flag before it reads this
        self._copier = threading.get_native_id()
        try:
            self._need_waiting()
            if buffer:
                callers.copy(self._tid, address, buffer, to_thread=to_thread)
        finally:
            self._copier = 0

    def _descriptor(self) -> int:
        """Return the descriptor of the call, which /proc shows once the thread sleeps."""
        while (fd := callers.first_argument(self._tid)) is None:
            self._need_waiting()
            time.sleep(POLL_INTERVAL / 20)
        return fd

    def _need_waiting(self) -> None:
        if self._has_left or self._host.is_aborted():
            raise OSError(errno.ECONNABORTED, os.strerror(errno.ECONNABORTED))


def _check_writable(file: callers.Descriptor) -> None:
    if file.is_read_only:
        raise ScoutfsError("the file is on a read-only mount", errno.EROFS)


def _call_after(job: Future[Any], function: Callable[[], None]) -> None:
    """Call a function in this event loop when a job is done."""
    token = trio.lowlevel.current_trio_token()

    def deliver(job: Future[Any]) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(function)

    job.add_done_callback(deliver)
