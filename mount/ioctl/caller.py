"""Access to the thread that calls ioctl(2): its credentials, memory and descriptors (spec 06 §11.3).

The thread cannot end, run another program or change its credentials before the reply, so its number can be trusted
until then.  The exception is an aborted connection, which releases all callers at once.
"""

from __future__ import annotations

import errno
import logging
import os
import select
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from weakref import WeakValueDictionary

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.errors import NotPermitted
from scoutfs.format.checksum import Buffer
from scoutfs.log import Log
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host import callers
from scoutfs.mount.host.credentials import NO_CAPABILITIES, has_capability, proven_caller
from scoutfs.mount.ioctl.workers import Worker, Workers

USER_REQUESTS_MAX = 16
"""Maximum number of calls of a user that are processed at the same time; later ones wait."""
CALLS_MAX = 256
"""The same for all users, since a container has thousands of uids; each may block a worker, and have 1 MiB of data."""

_OUT_OF_REACH = (
    "an ioctl was refused because the calling process is inaccessible: the mount needs CAP_SYS_PTRACE, and a /proc"
    " whose PID namespace contains the process"
)


class Callers:
    """Workers and limits for the calls of one mount.

    fuse: descriptor of the connection
    device: "MAJOR:MINOR" of the mount
    """

    def __init__(self, fuse: int, device: str, log: Log) -> None:
        self._fuse, self.device, self._log = fuse, device, log
        self._all = trio.Semaphore(CALLS_MAX)
        self._shares = WeakValueDictionary[int, trio.Semaphore]()
        self._is_logged, self.workers = False, Workers()
        self.has_proc = False
        """True if /proc belongs to the pid namespace of the mount."""
        with suppress(OSError):
            self.has_proc = os.readlink("/proc/self") == str(os.getpid())

    def is_aborted(self) -> bool:
        """Return True if the kernel has ended the connection."""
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
        """Admit a call when the share of its user has room; root has no limit."""
        thread, permits = CallingThread(self, request), list[trio.Semaphore]()

        def release() -> None:
            for permit in permits:
                permit.release()

        try:
            if request.uid:
                for permit in (self._shares.setdefault(request.uid, trio.Semaphore(USER_REQUESTS_MAX)), self._all):
                    await permit.acquire()
                    permits.append(permit)
            yield thread
        finally:
            thread.leave(release)


class CallingThread:
    """Thread that waits in ioctl(2).  The caller of a coroutine must hold no cluster lock: a page fault may need it.

    Its coroutines raise OSError, and NotPermitted if the thread is out of reach.
    """

    def __init__(self, host: Callers, request: Request) -> None:
        self._host, self._request = host, request
        self.tid = request.pid if host.has_proc else 0
        self._blocked: Worker | None = None

    @property
    def caller(self) -> Caller:
        """Credentials.  A thread that /proc does not show has no capabilities, even with uid 0."""
        request = self._request
        return self._proven or Caller(request.uid, request.gid, {request.gid}, NO_CAPABILITIES)

    def waits_by_choice(self) -> trio.CancelScope:
        """Return a scope for a wait that is no sign of a fault, and that any signal ends."""
        self._request.interruptible = scope = trio.CancelScope()
        return scope

    def is_in_group(self, gid: int | None) -> bool:
        """Return True if it is a member of a group."""
        return gid is not None and (gid == self._request.gid or gid in self.caller.groups)

    def has(self, capability: Capability) -> bool:
        """Return True if it has a capability."""
        found = self._host.has_proc and has_capability(self._request, capability)
        self._need_waiting()
        return found

    def need(self, capability: Capability, condition: str = "") -> None:
        """Raise NotPermitted unless it has a capability; `condition` ends the text of that error."""
        if self.has(capability):
            return
        if self._proven is None:
            raise self._host.out_of_reach()
        raise NotPermitted(f"this request needs CAP_{capability.name}{condition}")

    @cached_property
    def _proven(self) -> Caller | None:
        found = proven_caller(self._request) if self.tid else None
        self._need_waiting()
        return found

    async def read(self, address: int, size: int, refused_flags: int = 0) -> Buffer:
        """Return up to 1 MiB of its memory.  Raises EINVAL if the descriptor of the call has one of `refused_flags`."""
        async with self._worker() as worker:
            await worker.run("copy", self.tid, address, size, False, refused_flags)
            return worker.copied(size)

    async def write(self, address: int, data: bytes) -> None:
        """Write into its memory."""
        for at in range(0, len(data), callers.SHARED_SIZE):
            async with self._worker() as worker:
                size = min(callers.SHARED_SIZE, len(data) - at)
                worker.shared[:size] = data[at : at + size]
                await worker.run("copy", self.tid, address + at, size, True, 0)

    async def need_writable_mount(self) -> None:
        """Raise EROFS if the descriptor of the call is on a read-only bind mount, which the request does not show."""
        if await self._writable_inode(None) != self._request.ino:
            raise ScoutfsError("the descriptor was replaced during the call", errno.EBADF)

    async def inode_of(self, fd: int) -> int:
        """Return the inode number of a descriptor of a file to change.  Raises EBADF, EXDEV and EROFS."""
        if (ino := await self._writable_inode(fd)) is None:
            raise ScoutfsError("the files are on different mounts", errno.EXDEV)
        return ino

    def leave(self, release: Callable[[], None]) -> None:
        """End the call before its reply; call `release` when no worker is blocked for it any more."""
        if self._blocked is None:
            release()
        else:
            self._host.workers.give_back(self._blocked, release)

    async def _writable_inode(self, fd: int | None) -> int | None:
        async with self._worker() as worker:
            ino, is_read_only = await worker.run("describe", self.tid, fd, self._host.device) or (None, False)
        if is_read_only:
            raise ScoutfsError("the file is on a read-only mount", errno.EROFS)
        return ino

    @asynccontextmanager
    async def _worker(self) -> AsyncIterator[Worker]:
        if not self.tid:
            raise self._host.out_of_reach()
        worker = await self._host.workers.take()
        try:
            self._need_waiting()
            yield worker
        except PermissionError as error:
            raise self._host.out_of_reach() from error
        finally:
            if worker.is_ready:
                self._host.workers.give_back(worker, lambda: None)
            else:
                self._blocked = worker
        self._need_waiting()

    def _need_waiting(self) -> None:
        if self._host.is_aborted():
            raise OSError(errno.ECONNABORTED, os.strerror(errno.ECONNABORTED))
