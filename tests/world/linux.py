"""Linux's side of a FUSE mount: the connection, the caches of inodes, dentries and listings, and notifications.

The model follows fs/fuse of Linux 6.18 with `default_permissions`, for callers that are root.  Regular files use the
page cache of `tests.mount.file_inode`.  Its functions are coroutines, but here they never suspend: `KernelThread`
blocks the simulated thread instead, and `run` drives them.
"""

import contextlib
import errno
import fcntl
import itertools
import math
import os
import select
import stat
import struct
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from scoutfs.mount.control.tree import NAME
from scoutfs.mount.fuse import init_flags
from tests.mount import requests
from tests.mount.file_inode import PAGE, FileInode, Page
from tests.mount.requests import Failed, Requests
from tests.world.descriptors import Descriptor, Descriptors, error
from tests.world.scheduler import Process, WaitQueue

SETLK, SETLKW, DESTROY, NOTIFY_REPLY, SYNCFS = 32, 33, 38, 41, 50
_INVAL_INODE, _INVAL_ENTRY, _STORE, _RETRIEVE, _PRUNE = 2, 3, 4, 5, 9
_MINOR = 45
_HEADER = struct.Struct("=IiQ")
_FOREVER = 1 << 62


def run[Result](coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Return the result of a coroutine of the model."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the model has suspended")


def failure(number: int) -> Failed:
    """Return the exception of a system call."""
    return Failed(number, os.strerror(number))


class Connection(Descriptor, Requests):
    """Descriptor of /dev/fuse, and the requests that Linux sends through it.

    The dispatcher writes replies with writev(2) of the C library, so the descriptor is a real pipe.

    notified: handles a notification, given its code and its payload
    """

    operations = None

    def __init__(self, table: Descriptors, notified: Callable[[int, bytes], None]) -> None:
        self._replies, number = os.pipe()
        fcntl.fcntl(number, fcntl.F_SETPIPE_SZ, 1 << 20)
        os.set_blocking(self._replies, False)
        Descriptor.__init__(self, table, number)
        self.queue = deque[bytes]()
        """Requests that the node has not read."""
        self.has_ended = False
        self._notified = notified
        self._handles = {}
        self._uniques = itertools.count(2, 2)
        self._waiting: dict[int, tuple[WaitQueue, list[tuple[int, bytes]]]] = {}
        """By request number, the waiting thread, and a list for the errno and the payload of the reply."""
        self._latest: dict[int, int] = {}
        """By thread ID, the number of the thread's latest request."""
        self.sent = Counter[int]()
        """Numbers of requests, by opcode."""
        self.starvation: Callable[[int], float] = lambda opcode: 0.0
        """Function that returns the seconds for which a thread gets no processor after a reply has woken it."""

    def events(self) -> int:
        if self.has_ended:
            return select.POLLIN | select.POLLERR
        return select.POLLIN if self.queue else 0

    def post(self, opcode: int, ino: int, body: bytes = b"", pid: int = 0, unique: int = 0) -> int:
        """Queue a request without waiting for a reply; return its number."""
        unique = unique or next(self._uniques)
        header = struct.pack("=IIQQIII4x", 40 + len(body), opcode, unique, requests.node_id(ino), 0, 0, pid)
        self._latest[pid] = unique
        self.sent[opcode] += 1
        if not self.has_ended:
            self.queue.append(header + body)
            self.notify()
        return unique

    def interrupt_thread(self, tid: int) -> None:
        """Send INTERRUPT for the request that a thread is waiting for, if any."""
        if self._latest.get(tid) in self._waiting:
            self.post(requests.INTERRUPT, 0, struct.pack("=Q", self._latest[tid]))

    async def send(self, opcode: int, ino: int, body: bytes = b"", who: Any = requests.ROOT) -> bytes:
        """Send a request, and return its reply.  Raises Failed."""
        if self.has_ended:
            raise failure(errno.ENOTCONN)
        answered, reply = WaitQueue(self.scheduler), []
        self._waiting[self.post(opcode, ino, body, who.pid or self.scheduler.current.tid)] = answered, reply
        answered.wait_for(lambda: reply)
        if seconds := self.starvation(opcode):
            self.scheduler.sleep(seconds, b"R")
        [(number, payload)] = reply
        if number:
            raise failure(number)
        return payload

    def collect_replies(self) -> None:
        """Pass on what the dispatcher has written."""
        if not self._waiting and not self.has_ended:
            return
        with contextlib.suppress(BlockingIOError):
            data = os.read(self._replies, 1 << 20)
            while data:
                size = _HEADER.unpack_from(data)[0]
                self._reply(data[:size])
                data = data[size:]

    def receive(self, message: bytes) -> int:
        """Handle a write(2) of the node.  Raises OSError."""
        if self.has_ended:
            raise error(errno.ENODEV)
        self.collect_replies()
        _, code, unique = _HEADER.unpack_from(message)
        if unique:
            self._reply(message)
        else:
            self._notified(code, message[_HEADER.size :])
        return len(message)

    def end(self) -> None:
        """Abort the connection."""
        self.has_ended = True
        self.queue.clear()
        for unique in list(self._waiting):
            self._reply(_HEADER.pack(_HEADER.size, -errno.ECONNABORTED, unique))
        self.notify()

    release = Requests.release

    def _reply(self, message: bytes) -> None:
        _, number, unique = _HEADER.unpack_from(message)
        if unique in self._waiting:
            answered, reply = self._waiting.pop(unique)
            reply.append((-number, message[_HEADER.size :]))
            answered.wake_all()


class KernelLock:
    """Sleeping lock with the interface of `trio.Semaphore`, which may also be held shared."""

    def __init__(self, mount: Mount) -> None:
        self.value = 1
        self._readers = 0
        self._scheduler = mount.scheduler
        self._released = WaitQueue(mount.scheduler)

    def acquire_nowait(self) -> None:
        assert self.value
        self.value = 0

    def acquire(self) -> None:
        self._released.wait_for(lambda: self.value, state=b"D")
        self.value = 0
        self._released.wait_for(lambda: not self._readers, state=b"D")

    def release(self) -> None:
        self.value = 1
        self._released.wake_all()

    @contextlib.contextmanager
    def exclusive(self) -> Iterator[None]:
        self.acquire()
        # A real thread leaves the kernel before its process exits, but a simulated one stops where it is.
        at_exit = self._scheduler.current.process.at_exit
        at_exit[self] = self.release
        try:
            yield
        finally:
            at_exit.pop(self)()

    @contextlib.contextmanager
    def shared(self) -> Iterator[None]:
        def release() -> None:
            self._readers -= 1
            self._released.wake_all()

        thread = self._scheduler.current
        thread.is_in_lookup = True
        self._released.wait_for(lambda: self.value, state=b"D")
        thread.is_in_lookup = False
        self._readers += 1
        thread.process.at_exit[release] = release
        try:
            yield
        finally:
            thread.process.at_exit.pop(release)()


class KernelThread:
    """Current thread while it runs in the kernel."""

    def __init__(self, mount: Mount, pid: int = 0) -> None:
        self._mount = mount
        self.who = requests.caller(pid=pid or mount.scheduler.current.tid)

    async def preempt(self, step: str = "") -> None:
        self._mount.scheduler.block(0.0)

    async def sleep[Result](self, state: bytes, waiting: Awaitable[Result]) -> Result:
        return await waiting

    async def take(self, lock: KernelLock) -> None:
        await self.preempt()
        lock.acquire()

    @contextlib.asynccontextmanager
    async def holding(self, lock: KernelLock) -> AsyncIterator[None]:
        await self.preempt()
        with lock.exclusive():
            yield

    async def request(self, name: str, *arguments: Any, **keywords: Any) -> Any:
        return await getattr(self._mount.connection, name)(*arguments, self.who, **keywords)


@dataclass
class Dentry:
    """Cached result of a lookup; `inode` is None for a name that does not exist."""

    inode: Inode | None
    valid_until: float


class Inode(FileInode):
    """Inode of any type."""

    def __init__(self, mount: Mount, ino: int, generation: int, mode: int) -> None:
        self.mount = mount
        self.requests = mount.connection
        self._valid_until = math.inf
        super().__init__()
        self.ino = ino
        self.generation = generation
        self.mode = mode
        self.changed_at = 0
        """Value of `Mount.attribute_version` at the last change of `version`."""
        self.lookups = 0
        self.users = 0
        """Number of open files and system calls that refer to it."""
        self.names = 0
        """Number of dentries that refer to it."""
        self.is_bad = False
        self.write_errors = 0
        """Number of failed write-backs.  Each open file reports new ones once."""
        self.is_mount_point = False
        self.background_reads = 0
        self.background_ended = WaitQueue(mount.scheduler)
        self.children: dict[bytes, Dentry] = {}
        self.listing: list[bytes] | None = None
        self.listing_version = 0
        """Number that grows whenever the cached listing is dropped."""

    @property
    def version(self) -> int:
        return self._version

    @version.setter
    def version(self, value: int) -> None:
        self._version = value
        self.mount.attribute_version += 1
        self.changed_at = self.mount.attribute_version

    @property
    def has_attributes(self) -> bool:
        return self._has_attributes and self.mount.scheduler.now < self._valid_until

    @has_attributes.setter
    def has_attributes(self, value: bool) -> None:
        self._has_attributes = value

    def new_lock(self) -> KernelLock:
        return KernelLock(self.mount)

    def in_background(self, caller: KernelThread, work: Callable[[KernelThread], Awaitable[None]]) -> None:
        def read() -> None:
            run(work(KernelThread(self.mount, caller.who.pid)))
            self.background_reads -= 1
            self.background_ended.wake_all()

        self.background_reads += 1
        self.mount.in_background(read)

    async def change_attributes(self, thread: KernelThread, entry: Any, version: int) -> None:
        if version == self.version:
            self._valid_until = self.mount.scheduler.now + entry.attr_timeout
        await super().change_attributes(thread, entry, version)

    async def launder(self, thread: KernelThread, index: int, page: Page) -> None:
        try:
            await super().launder(thread, index, page)
        except Failed:
            self.write_errors += 1

    def check(self) -> None:
        """Raise Failed (EIO) for an inode that has been replaced."""
        if self.is_bad:
            raise failure(errno.EIO)

    def invalidate_attributes(self) -> None:
        self.version += 1
        self.has_attributes = False

    def drop_listing(self) -> None:
        self.listing = None
        self.listing_version += 1

    def directory_changed(self) -> None:
        self.has_attributes = False
        self.drop_listing()


class Mount:
    """Superblock of one mount.

    kernel: process of the host's kernel threads
    """

    def __init__(self, table: Descriptors, kernel: Process) -> None:
        self.scheduler = table.scheduler
        self.connection = Connection(table, self._notified)
        self.attribute_version = 0
        self.is_attached = True
        """True while the mount point shows this mount."""
        self.is_covered = False
        """True while another mount hides this one, and the node cannot reach it through /proc either."""
        self.opens_handles = True
        """False if the node lacks the privileges for open_by_handle_at(2)."""
        self.open_files = 0
        self.files_on_clones = 0
        """Number of `open_files` that were opened through a clone of the mount, and so do not keep it busy."""
        self.root = Inode(self, 1, 0, stat.S_IFDIR)
        self.root.users = 1
        self.inodes = {1: self.root}
        self.rename_lock = KernelLock(self)
        """Lock of all renames between two directories."""
        self.flags = 0
        """Features that the node has enabled."""
        self.supports_prune = True
        """False to reject PRUNE notifications, as Linux did before 6.18."""
        self.parking_rate = 0.5
        """Fraction of the requests that the node's dispatcher may park."""
        self._kernel = kernel
        self._is_initialized = False
        self._initialized = WaitQueue(self.scheduler)
        self.in_background(self._initialize)

    @property
    def is_reachable(self) -> bool:
        return self.is_attached and not self.is_covered

    def in_background(self, work: Callable[[], object]) -> None:
        """Run a function in a kernel thread; a failure of its requests is ignored."""

        def ignore_failure() -> None:
            with contextlib.suppress(Failed):
                work()

        self.scheduler.start_thread(self._kernel, ignore_failure)

    def _initialize(self) -> None:
        try:
            offer = struct.pack("=IIIII44x", init_flags.MAJOR, _MINOR, 128 << 10, 0xFFFFFFFF, 0xFFFFFFFF)
            self.flags = struct.unpack_from("=12xI", run(self.connection.send(requests.INIT, 0, offer)))[0]
        finally:
            self._is_initialized = True
            self._initialized.wake_all()

    def detach(self, *, lazy: bool) -> bool:
        """Unmount, as umount2(2) does; return False if files are open."""
        if self.open_files > self.files_on_clones and not lazy:
            return False
        self.is_attached = False
        self.end_if_unused()
        return True

    def end_if_unused(self) -> None:
        """End the connection of a detached mount without open files."""
        if not self.is_attached and not self.open_files:
            with contextlib.suppress(Failed):
                run(self.connection.send(DESTROY, 0))
            self.connection.end()

    # -- inodes and dentries -------------------------------------------------------------------------------------------

    def instantiate(self, directory: Inode, name: bytes, entry: Any, sent_at: int) -> Inode | None:
        """Cache the result of a request that was sent at an `attribute_version`; return the inode with a new user."""
        inode = self._inode_of(entry) if entry.node else None
        if inode is not None:
            inode.lookups += 1
            inode.users += 1
        self.set_dentry(directory, name, Dentry(inode, self.scheduler.now + entry.entry_timeout))
        if inode is not None:
            version = inode.version if inode.changed_at <= sent_at else -1
            run(inode.change_attributes(KernelThread(self), entry, version))
        return inode

    def instantiate_unnamed(self, entry: Any, sent_at: int) -> Inode | None:
        """Do the same as `instantiate`, without a dentry."""
        nowhere: Any = SimpleNamespace(children={})
        inode = self.instantiate(nowhere, b".", entry, sent_at)
        self.set_dentry(nowhere, b".", None)
        return inode

    def _inode_of(self, entry: Any) -> Inode:
        inode = self.inodes.get(entry.st_ino)
        kind = stat.S_IFMT(entry.st_mode)
        if inode is not None and (inode.generation, inode.mode) != (entry.generation, kind):
            inode.is_bad = True
            inode = None
        if inode is None:
            inode = self.inodes[entry.st_ino] = Inode(self, entry.st_ino, entry.generation, kind)
            inode.size = entry.st_size
        return inode

    def set_dentry(self, directory: Inode, name: bytes, dentry: Dentry | None) -> None:
        """Replace or drop a dentry."""
        old = directory.children.pop(name, None)
        if dentry is not None:
            directory.children[name] = dentry
            if dentry.inode is not None:
                dentry.inode.names += 1
        if old is not None and old.inode is not None:
            is_kept = (dentry is not None and dentry.inode is old.inode) or self.connection.has_ended
            assert is_kept or not old.inode.is_mount_point, f"the mount on {name!r} was detached"
            old.inode.names -= 1
            self._evict_if_unused(old.inode)

    def put(self, inode: Inode | None) -> None:
        """Drop a user of an inode."""
        if inode is not None:
            inode.users -= 1
            self._evict_if_unused(inode)

    def _evict_if_unused(self, inode: Inode) -> None:
        if inode.users or inode.names or not inode.lookups:
            return
        if self.inodes.get(inode.ino) is inode:
            del self.inodes[inode.ino]
        count, inode.lookups = inode.lookups, 0
        self.connection.post(requests.FORGET, inode.ino, struct.pack("=Q", count))
        for name in list(inode.children):
            self.set_dentry(inode, name, None)

    def drop_unused(self, is_wanted: Callable[[Inode | None], bool] = lambda inode: True) -> None:
        """Drop the dentries that nothing refers to, as under memory pressure.  The node keeps `.scoutfs` open."""
        for directory in reversed(list(self.inodes.values())):
            for name, dentry in list(directory.children.items()):
                inode = dentry.inode
                if name != NAME and is_wanted(inode) and (inode is None or not (inode.users or inode.children)):
                    self.set_dentry(directory, name, None)

    # -- path walks ----------------------------------------------------------------------------------------------------

    def refresh(self, inode: Inode) -> None:
        """Request the attributes of an inode if they have expired, as each permission check does."""
        inode.check()
        run(inode.fstat(KernelThread(self)))

    def lookup(
        self, directory: Inode, name: bytes, *, is_forced: bool = False, is_locked: bool = False
    ) -> Inode | None:
        """Return the inode of a name with a new user, None if it does not exist.  Raises Failed.

        is_forced: the walk is repeated after ESTALE
        is_locked: the caller holds the inode lock of the directory
        """
        dentry = directory.children.get(name)
        cached = None if dentry is None else dentry.inode
        if cached is not None and cached.is_bad:
            self.set_dentry(directory, name, None)
        elif dentry is not None and not is_forced and self.scheduler.now < dentry.valid_until:
            if cached is not None:
                cached.users += 1
            return cached
        elif cached is not None and self._revalidate(directory, name, dentry):
            return cached
        elif cached is None:
            self.set_dentry(directory, name, None)
        with contextlib.nullcontext() if is_locked else directory.inode_lock.shared():
            sent_at = self.attribute_version
            try:
                entry = run(KernelThread(self).request("lookup", directory.ino, name))
            except Failed as failed:
                self.set_dentry(directory, name, None)
                if failed.errno == errno.ENOENT:
                    return None
                raise
            return self.instantiate(directory, name, entry, sent_at)

    def _revalidate(self, directory: Inode, name: bytes, dentry: Dentry) -> bool:
        """Return True, with a new user of its inode, if an expired dentry is still right.  No lock is held."""
        inode = dentry.inode
        inode.users += 1
        sent_at = self.attribute_version
        try:
            entry = run(KernelThread(self).request("lookup", directory.ino, name))
        except Failed as failed:
            entry = None
            if failed.errno in (errno.EINTR, errno.ENOMEM, errno.ENOTCONN, errno.ECONNABORTED):
                self.put(inode)
                raise
        if entry and entry.node and (entry.st_ino, entry.generation) == (inode.ino, inode.generation):
            inode.lookups += 1
            version = inode.version if inode.changed_at <= sent_at else -1
            run(inode.change_attributes(KernelThread(self), entry, version))
            dentry.valid_until = self.scheduler.now + entry.entry_timeout
            return True
        if entry and entry.node:
            self.connection.post(requests.FORGET, entry.st_ino, struct.pack("=Q", 1))
        if directory.children.get(name) is dentry:
            self.set_dentry(directory, name, None)
        self.put(inode)
        return False

    @contextlib.contextmanager
    def open_handle(self, node: int) -> Iterator[Inode]:
        """Yield a cached inode, as open_by_handle_at(2) does after the root has been opened.  Raises Failed."""
        self.refresh(self.root)
        if (inode := self.inodes.get(requests.node_id(node))) is None:
            raise failure(errno.ESTALE)
        inode.users += 1
        try:
            yield inode
        finally:
            self.put(inode)

    @contextlib.contextmanager
    def walk(self, names: list[bytes], *, start: Inode | None = None, is_forced: bool = False) -> Iterator[Inode]:
        """Yield the inode at the end of a path from `start` or the root.  Raises Failed."""
        self._initialized.wait_for(lambda: self._is_initialized)
        with contextlib.ExitStack() as stack:
            inode = start or self.root
            for name in names:
                self.refresh(inode)
                if name == b".":
                    continue
                inode = self.lookup(inode, name, is_forced=is_forced)
                if inode is None:
                    raise failure(errno.ENOENT)
                stack.callback(self.put, inode)
            yield inode

    # -- notifications -------------------------------------------------------------------------------------------------

    def _notified(self, code: int, payload: bytes) -> None:
        """Handle a notification in the thread of the node that sends it.  Raises OSError."""
        if code == _PRUNE:
            if not self.supports_prune:
                raise error(errno.EINVAL)
            nodes = struct.unpack_from(f"={struct.unpack_from('=I', payload)[0]}Q", payload, 16)
            self.drop_unused(lambda inode: inode is not None and requests.node_id(inode.ino) in nodes)
            return
        node = struct.unpack_from("=Q", payload, 8 if code == _RETRIEVE else 0)[0]
        inode = self.inodes.get(requests.node_id(node))  # that function is its own inverse
        if inode is None:
            raise error(errno.ENOENT)
        inode.users += 1
        try:
            if code == _INVAL_INODE:
                self._invalidate_inode(inode, *struct.unpack_from("=qq", payload, 8))
            elif code == _INVAL_ENTRY:
                self._expire_dentry(inode, payload[16:-1])
            elif code == _STORE:
                self._grow(inode, sum(struct.unpack_from("=QI", payload, 8)))
            else:
                self.connection.post(NOTIFY_REPLY, inode.ino, bytes(40), unique=struct.unpack_from("=Q", payload)[0])
        finally:
            self.put(inode)

    def _invalidate_inode(self, inode: Inode, start: int, length: int) -> None:
        inode.invalidate_attributes()
        if start >= 0:
            inode.drop_listing()
            if inode.pages:
                run(inode.invalidate(KernelThread(self), start, start + length if length > 0 else _FOREVER))

    def _expire_dentry(self, directory: Inode, name: bytes) -> None:
        with directory.inode_lock.exclusive():
            if name not in directory.children:
                raise error(errno.ENOENT)
            directory.directory_changed()
            directory.children[name].valid_until = -math.inf

    def _grow(self, inode: Inode, size: int) -> None:
        if size > inode.size:
            inode.write_update_attr(size)
        with inode.pages.setdefault((size - 1) // PAGE, inode.new_page()).lock.exclusive():
            raise error(errno.EFAULT)
