"""Notifications: messages that a FUSE server sends to the kernel without a request (kernel-caches §1, §3).

A notification that is documented as non-blocking may be sent from the event loop.  The others can block on a lock that
an unanswered request holds, so `BlockingNotifications` sends them from threads.
"""

import errno
import math
import mmap
import os
import select
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import batched, count, islice
from weakref import WeakValueDictionary

import trio

from scoutfs.host.scheduling import offload_watched
from scoutfs.host.workers import Tier, event_loop, offload
from scoutfs.mount.fuse.backlog import Backlog
from scoutfs.mount.fuse.protocol import node_of, send_each

_HEADER = struct.Struct("<IiQ")
_INVAL_INODE = struct.Struct("<Qqq")
_INVAL_ENTRY = struct.Struct("<QII")
_STORE = struct.Struct("<QQI4x")
_RETRIEVE = struct.Struct("<QQ16x")
_PRUNE = struct.Struct("<IIQ")
_CODE_INVAL_INODE = 2
_CODE_INVAL_ENTRY = 3
_CODE_STORE = 4
_CODE_RETRIEVE = 5
_CODE_PRUNE = 9
_EXPIRE_ONLY = 1
_PRUNE_BATCH = 500
"""Maximum number of inodes in one PRUNE message."""
_EXPIRY_BATCH = 1000
"""Maximum number of dentries whose messages are built before any of them is sent."""
_NO_INO = 2**64 - 1
_OFFSET_MAX = 2**63 - 1
_UNREADABLE = memoryview(mmap.mmap(-1, 1, prot=0))
"""One byte of memory that the kernel cannot read, see `Notifications.grow`."""
_BLOCKED_TIMEOUT = 1.0
"""Seconds after which an invalidation is assumed to be blocked.

This is a fallback for when /proc belongs to another PID namespace, and so does not show the thread's state.
"""

LISTING_SIZE = 1 << 40
"""Upper bound in bytes of a cached listing."""
THREADS = 64
"""Maximum number of notifications for dentries and inodes that may be blocked at the same time."""


class Notifications:
    """Sender of notifications over one FUSE connection.

    fd: descriptor of the connection; with None nothing is sent, as if the kernel had nothing cached
    """

    def __init__(self, fd: int | None) -> None:
        self.has_kernel = fd is not None
        self.maps_direct_io = False
        """True if the kernel can map a file that is opened for direct I/O; set by FUSE_INIT."""
        self.is_before_6_16 = True
        """True if the kernel is older than Linux 6.16, going by its protocol version; set by FUSE_INIT."""
        self.backlog: Backlog | None = None
        """Requests that were read from the kernel's queue but have not started; set by `Operations`."""
        self._fd = fd
        self._watches: dict[int, tuple[list[int], ...]] = {}
        """Lists that collect the invalidations of an inode, by inode number.  See `watching`."""
        self._markers: dict[int, trio.Event] = {}
        """Events that `read_queue` is waiting for, by the unique ID of the expected NOTIFY_REPLY."""
        self._uniques = count(2, 2)  # odd IDs denote interrupts
        self._unread = select.poll()
        if fd is not None:
            self._unread.register(fd, select.POLLIN)

    @cached_property
    def supports_prune(self) -> bool:
        """True if this kernel can evict individual inodes with FUSE_NOTIFY_PRUNE.  Detected once, after FUSE_INIT."""
        return self._send(_CODE_PRUNE, _PRUNE.pack(1, 0, 0) + struct.pack("<Q", _NO_INO)) == 0

    def expire_dentries(self, names: Iterable[tuple[int, bytes]]) -> None:
        """Expire dentries, each given by the inode number of its directory and its name.

        Blocks on requests that hold the inode lock of these directories.
        """
        if self._fd is None:
            return
        messages = (_expiry(dir_ino, name) for dir_ino, name in names)
        while batch := b"".join(islice(messages, _EXPIRY_BATCH)):
            send_each(self._fd, batch)

    def drop_dentry(self, dir_ino: int, name: bytes) -> None:
        """Remove a dentry, even one that is in use, and detach any mount on it.  Blocks like `expire_dentries`."""
        self._send(_CODE_INVAL_ENTRY, _INVAL_ENTRY.pack(node_of(dir_ino), len(name), 0) + name + b"\0")

    def invalidate_attributes(self, ino: int) -> bool:
        """Invalidate the attributes and ACLs of an inode.  Does not block.

        Returns False if the kernel does not know the inode, or does not know it yet.
        """
        return self._invalidate(ino, -1, 0) != errno.ENOENT

    def invalidate_pages(self, ino: int, start: int, length: int) -> None:
        """Invalidate pages of a file; dirty ones are written back first.  Blocks on pending requests."""
        if start + length > _OFFSET_MAX:
            length = 0  # means "to the end of the file"
        self._invalidate(ino, start, length)

    def _invalidate(self, ino: int, start: int, length: int) -> int:
        for starts in self._watches.get(ino, ()):
            starts.append(start)
        return self._send(_CODE_INVAL_INODE, _INVAL_INODE.pack(node_of(ino), start, length))

    @contextmanager
    def watching(self, ino: int) -> Iterator[list[int]]:
        """Yield a list that receives the start offset of each invalidation of an inode, or -1 for attributes only.

        After any invalidation, the kernel ignores the attributes in the replies to requests that were already pending.
        """
        starts: list[int] = []
        # The tuple is replaced rather than modified, because other threads iterate over it.
        self._watches[ino] = (*self._watches.get(ino, ()), starts)
        try:
            yield starts
        finally:
            self._watches[ino] = tuple(other for other in self._watches[ino] if other is not starts)
            if not self._watches[ino]:
                del self._watches[ino]

    def grow(self, ino: int, size: int) -> None:
        """Raise the cached size of a file without changing any page.  May then block on the lock of the last page.

        This sends a STORE for the last byte from unreadable memory.  `fuse_notify_store` raises the size first, and
        only then fails to read the byte.
        """
        payload = _STORE.pack(node_of(ino), size - 1, 1)
        if self._fd is not None:
            header = _HEADER.pack(_HEADER.size + len(payload) + 1, _CODE_STORE, 0)
            with suppress(OSError):
                os.writev(self._fd, [header, payload, _UNREADABLE])

    async def read_queue(self, ino: int) -> None:
        """Wait until all requests for a file that are now in the kernel's queue have been dispatched.

        RETRIEVE makes the kernel append a NOTIFY_REPLY to its queue, which serves as a marker.  It fails if the kernel
        does not know the file, but then no request for the file can be queued either.
        """
        unique = next(self._uniques)
        if self._unread.poll(0):
            error_number = self._send(_CODE_RETRIEVE, _RETRIEVE.pack(unique, node_of(ino)))
            if not error_number:
                await self._markers.setdefault(unique, trio.Event()).wait()
        if self.backlog is not None:
            await self.backlog.wait_started(ino)

    def marker_read(self, unique: int) -> None:
        """Handle a NOTIFY_REPLY, by waking the `read_queue` that is waiting for it."""
        if (marker := self._markers.pop(unique, None)) is not None:
            marker.set()

    def knows(self, ino: int) -> bool:
        """Return True if the kernel has an inode cached.  Does not block.

        An invalidation would give the same answer, but it has side effects: see `watching`.
        """
        return self._send(_CODE_RETRIEVE, _RETRIEVE.pack(next(self._uniques), node_of(ino))) != errno.ENOENT

    def prune_inodes(self, inos: Iterable[int]) -> None:
        """Drop unused inodes.  Call this in a thread of its own."""
        for batch in batched(list(map(node_of, inos)), _PRUNE_BATCH, strict=False):
            self._send(_CODE_PRUNE, _PRUNE.pack(len(batch), 0, 0) + struct.pack(f"<{len(batch)}Q", *batch))

    def _send(self, code: int, payload: bytes) -> int:
        """Send one notification; return 0 or the error number.

        Errors are harmless: they mean that the kernel does not know the object, or has disconnected.
        """
        if self._fd is None:
            return errno.ENOENT
        try:
            os.write(self._fd, _HEADER.pack(_HEADER.size + len(payload), code, 0) + payload)
        except OSError as error:
            return error.errno or errno.EIO
        return 0


def _expiry(dir_ino: int, name: bytes) -> bytes:
    """Return the message that expires a dentry."""
    payload = _INVAL_ENTRY.pack(node_of(dir_ino), len(name), _EXPIRE_ONLY) + name + b"\0"
    return _HEADER.pack(_HEADER.size + len(payload), _CODE_INVAL_ENTRY, 0) + payload


class BlockingNotifications:
    """Sender of the notifications that can block.  Each runs in a thread, so that it does not delay the others.

    If the caller is cancelled, the notification continues in its thread.
    """

    def __init__(self, notifications: Notifications) -> None:
        self.has_kernel = notifications.has_kernel
        self.invalidate_attributes = notifications.invalidate_attributes
        self._notifications = notifications
        self._threads = trio.CapacityLimiter(THREADS)
        self._beginning = trio.Semaphore(THREADS)
        """Limit on concurrent calls of `begin_invalidation`."""
        self._turns = WeakValueDictionary[object, trio.CapacityLimiter]()
        """Limiters that serialize the calls of `invalidate_pages` for the same ranges."""
        self._unlimited = trio.CapacityLimiter(math.inf)
        """Limiter without a thread limit, for calls that may block on a later call or on a user's program."""

    async def grow(self, ino: int, size: int) -> None:
        """Raise the cached size of a file.  Returns once the size is set, even if the thread is still blocked."""
        with trio.CancelScope() as scope:
            await offload_watched(lambda _: self._notifications.grow(ino, size), scope.cancel, self._unlimited)

    async def begin_invalidation(self, ino: int, start: int, length: int) -> bool:
        """Start to invalidate pages of a file.  Return True when it has finished, or False when it blocks on a page."""
        async with self._beginning:
            with trio.move_on_after(_BLOCKED_TIMEOUT) as scope:
                await offload_watched(
                    lambda _: self._notifications.invalidate_pages(ino, start, length), scope.cancel, self._unlimited
                )
        return not scope.cancelled_caught

    async def read_queue(self, ino: int) -> None:
        """Wait as `Notifications.read_queue` does."""
        await self._notifications.read_queue(ino)

    async def expire_dentries(self, names: Iterable[tuple[int, bytes]]) -> None:
        """Expire dentries, each given by the inode number of its directory and its name."""
        await self._send(self._notifications.expire_dentries, names)

    async def drop_dentry(self, dir_ino: int, name: bytes) -> None:
        """Remove a dentry, see `Notifications.drop_dentry`."""
        await self._send(self._notifications.drop_dentry, dir_ino, name)

    async def invalidate_pages(self, pages: Iterable[tuple[int, int, int]]) -> None:
        """Invalidate pages, each range given by inode number, start and length; dirty ones are written back first.

        These calls share no thread limit: a user can keep any number of pages locked, and the release of a cluster lock
        must not queue behind them.  But calls for the same ranges run one at a time.  Otherwise each retry of a write
        would leave another blocked thread behind.
        """

        def forget(pages: Iterable[tuple[int, int, int]]) -> None:
            for ino, start, length in pages:
                self._notifications.invalidate_pages(ino, start, length)

        ranges = tuple(pages)
        turn = self._turns.setdefault(ranges, trio.CapacityLimiter(1))
        await offload(forget, ranges, limiter=turn, tier=Tier.INVALIDATION)

    async def invalidate_listings(self, dir_inos: Iterable[int], timeout: float) -> bool:
        """Invalidate the listings of directories, which the kernel stores as their pages.

        Returns False if the invalidation is still blocked after `timeout` seconds.  The time spent waiting for a thread
        does not count, because the kernel keeps serving the cached listings until the invalidation has begun.
        """
        scope = trio.CancelScope()

        def start_timer() -> None:
            scope.deadline = trio.current_time() + timeout

        def forget() -> None:
            event_loop().run_sync_soon(start_timer)
            for ino in dir_inos:
                self._notifications.invalidate_pages(ino, 0, LISTING_SIZE)

        with scope:
            await offload(forget, limiter=self._unlimited, tier=Tier.INVALIDATION)
        return not scope.cancelled_caught

    async def prune_inodes(self, inos: Iterable[int]) -> None:
        """Drop unused inodes."""
        await self._send(self._notifications.prune_inodes, inos)

    async def _send[*Arguments](self, function: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        await offload(function, *arguments, limiter=self._threads, tier=Tier.BACKGROUND)
