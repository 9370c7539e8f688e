"""Access to the credentials, memory and descriptors of the thread that called ioctl(2) (spec 06 §11.3).

Until it gets its reply, the thread cannot exit, exec or change its credentials, so its thread ID can be trusted.  The
exception is an abort of the FUSE connection, which releases all callers immediately.
"""

import errno
import logging
import os
import select
from collections import deque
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
from scoutfs.mount.callers import ioctl_worker
from scoutfs.mount.callers.credentials import NO_CAPABILITIES, has_capability, proven_caller
from scoutfs.mount.callers.threads import has_own_proc
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.ioctl.workers import Worker, Workers

USER_REQUESTS_MAX = 16
"""Maximum number of concurrent ioctls per user.  Additional calls wait."""
CALLS_MAX = 256
"""Maximum number of concurrent ioctls for all unprivileged users together, since a container has thousands of uids.

Each call can block a worker process and hold 1 MiB of data.
"""

_OUT_OF_REACH = (
    "an ioctl was refused because the calling process is inaccessible: the mount needs CAP_SYS_PTRACE, a"
    " kernel.yama.ptrace_scope below 3, and a /proc whose PID namespace contains the process"
)


class Callers:
    """The worker processes and concurrency limits shared by all ioctl calls on a node.

    fuse: descriptor of the FUSE connection
    device: "MAJOR:MINOR" of the mounted filesystem
    """

    def __init__(self, fuse: int, device: str, log: Log) -> None:
        self._fuse = fuse
        self.device = device
        self._log = log
        self._all = trio.Semaphore(CALLS_MAX)
        self._shares = WeakValueDictionary[int, trio.Semaphore]()
        self._is_logged = False
        self.on_writable_mounts = deque[object](maxlen=USER_REQUESTS_MAX)
        """The handles that `refuse_read_only_mount` has passed last.  The archiver uses one for all its calls."""
        self.workers = Workers()
        self.has_proc = has_own_proc()

    def is_aborted(self) -> bool:
        """Return True if the kernel has closed the FUSE connection."""
        poll = select.poll()
        poll.register(self._fuse, 0)
        return bool(poll.poll(0))

    def inaccessible_error(self) -> NotPermitted:
        """Return the error for a caller that cannot be inspected.  The first time, also log how to fix the problem."""
        if not self._is_logged:
            self._is_logged = True
            self._log(logging.WARNING, _OUT_OF_REACH)
        return NotPermitted(_OUT_OF_REACH)

    @asynccontextmanager
    async def calling(self, request: Request) -> AsyncIterator[CallingThread]:
        """Wait until the concurrency limits admit a call, then yield its thread.  Root is exempt from the limits."""
        thread = CallingThread(self, request)
        permits: list[trio.Semaphore] = []

        def release() -> None:
            for permit in permits:
                permit.release()

        try:
            if request.uid:
                user_share = self._shares.setdefault(request.uid, trio.Semaphore(USER_REQUESTS_MAX))
                for permit in (user_share, self._all):
                    await permit.acquire()
                    permits.append(permit)
            yield thread
        finally:
            thread.leave(release)


class CallingThread:
    """A thread that is blocked in ioctl(2), waiting for our reply.

    Do not hold a cluster lock while awaiting these methods: they can cause a page fault that needs the same lock.  They
    raise OSError, or NotPermitted if the thread is inaccessible.
    """

    def __init__(self, host: Callers, request: Request) -> None:
        self._host = host
        self._request = request
        self.tid = request.pid if host.has_proc else 0
        self._blocked: Worker | None = None

    @property
    def caller(self) -> Caller:
        """The thread's credentials.  If /proc does not show the thread, it has no capabilities, even with uid 0."""
        request = self._request
        return self._proven or Caller(request.uid, request.gid, {request.gid}, NO_CAPABILITIES)

    def interruptible_wait(self) -> trio.CancelScope:
        """Return a cancel scope for a deliberate wait, which any signal interrupts and which never counts as a hang."""
        scope = trio.CancelScope()
        self._request.interruptible = scope
        return scope

    def is_in_group(self, gid: int | None) -> bool:
        """Return True if the thread is a member of the group `gid`."""
        return gid is not None and (gid == self._request.gid or gid in self.caller.groups)

    def has(self, capability: Capability) -> bool:
        """Return True if the thread has a capability."""
        found = self._host.has_proc and has_capability(self._request, capability)
        self._need_waiting()
        return found

    def need(self, capability: Capability, condition: str = "") -> None:
        """Raise NotPermitted unless the thread has a capability.  `condition` is appended to the error message."""
        if self.has(capability):
            return
        if self._proven is None:
            raise self._host.inaccessible_error()
        raise NotPermitted(f"this request needs CAP_{capability.name}{condition}")

    @cached_property
    def _proven(self) -> Caller | None:
        found = proven_caller(self._request) if self.tid else None
        self._need_waiting()
        return found

    async def read(self, address: int, size: int, refused_flags: int = 0) -> Buffer:
        """Read up to 1 MiB of the thread's memory.  Raises EINVAL if the ioctl's descriptor has any `refused_flags`."""
        async with self._worker() as worker:
            await worker.run("copy", self.tid, address, size, False, refused_flags)
            return worker.copied(size)

    async def write(self, address: int, data: bytes) -> None:
        """Write `data` to `address` in the thread's memory."""
        for at in range(0, len(data), ioctl_worker.SHARED_SIZE):
            async with self._worker() as worker:
                size = min(ioctl_worker.SHARED_SIZE, len(data) - at)
                worker.shared[:size] = data[at : at + size]
                await worker.run("copy", self.tid, address + at, size, True, 0)

    async def need_writable_mount(self) -> None:
        """Raise EROFS if the ioctl's descriptor is on a read-only bind mount.  The FUSE request does not show this."""
        if await self._writable_inode(None) != self._request.ino:
            raise ScoutfsError("the descriptor was replaced during the call", errno.EBADF)

    async def refuse_read_only_mount(self, file: object) -> None:
        """Do the same as `need_writable_mount` for an administrator, who could make a bind mount writable anyway.

        So a descriptor that cannot be inspected passes, and one that has passed is as good as one open for writing.

        file: the node's handle for the descriptor, if it has one
        """
        if file is None or file not in self._host.on_writable_mounts:
            with suppress(NotPermitted):
                await self._writable_inode(None)
            self._host.on_writable_mounts.append(file)

    async def inode_of(self, fd: int) -> int:
        """Return the inode number for the thread's descriptor `fd`, whose file is about to be modified.

        Raises EBADF for an invalid descriptor, EXDEV for another filesystem, and EROFS for a read-only mount.
        """
        ino = await self._writable_inode(fd)
        if ino is None:
            raise ScoutfsError("the files are on different mounts", errno.EXDEV)
        return ino

    def leave(self, release: Callable[[], None]) -> None:
        """Clean up before the ioctl's reply.  Call `release` as soon as no worker is blocked on this thread."""
        if self._blocked is None:
            release()
        else:
            self._host.workers.give_back(self._blocked, release)

    async def _writable_inode(self, fd: int | None) -> int | None:
        async with self._worker() as worker:
            description = await worker.run("describe", self.tid, fd, self._host.device)
        if description is None:
            return None
        ino: int = description[0]
        is_read_only = description[1]
        if is_read_only:
            raise ScoutfsError("the volume is mounted read-only at this path", errno.EROFS)
        return ino

    @asynccontextmanager
    async def _worker(self) -> AsyncIterator[Worker]:
        if not self.tid:
            raise self._host.inaccessible_error()
        worker = await self._host.workers.take()
        try:
            self._need_waiting()
            yield worker
        except PermissionError as error:
            raise self._host.inaccessible_error() from error
        finally:
            if worker.is_ready:
                self._host.workers.give_back(worker, lambda: None)
            else:
                self._blocked = worker
        self._need_waiting()

    def _need_waiting(self) -> None:
        """Raise ECONNABORTED if the FUSE connection is gone, in which case the thread ID can no longer be trusted."""
        if self._host.is_aborted():
            raise OSError(errno.ECONNABORTED, os.strerror(errno.ECONNABORTED))
