"""A fair queue for reads, which keeps one user's flood of reads from delaying everyone else (spec 05 §10.7).

The kernel has a single queue for all requests, and asynchronous I/O can add 65,535 reads to it in one go.  The
dispatcher moves such reads into this backlog, which is much faster than answering them, and so quickly gets to the
requests that were queued after them.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from itertools import count
from typing import NamedTuple

import trio

from scoutfs.mount.fuse.buffers import AT_ONCE, ReplyBuffers
from scoutfs.mount.fuse.protocol import Request

LONG = 256
"""Backlog length from which all new reads are queued instead of being started immediately."""
BATCH = 8
"""Number of requests that are started together."""
PATIENCE = 0.05
"""Seconds after which the next batch starts even if earlier requests are still blocked, which can last a long time."""


class _Deferred(NamedTuple):
    number: int
    request: Request
    serve: Callable[[], Awaitable[None]]


class Backlog:
    """Requests that were received but not yet started.  They are served round-robin by user, then by thread.

    Later queues, such as those for buffers and items, are not fair.  Requests are therefore held here while many recent
    ones are unfinished or all buffers are in use.

    buffers: the reply buffers that the reads use
    """

    def __init__(self, buffers: ReplyBuffers) -> None:
        self._buffers = buffers
        self._users = OrderedDict[int, OrderedDict[int, deque[_Deferred]]]()
        """Queued requests by uid and thread ID.  At each level, the first entry is served next."""
        self._by_inode: dict[int, OrderedDict[int, None]] = {}
        """Sequence numbers of the queued requests for each inode, in ascending order."""
        self._numbers = count()
        self._length = 0
        self._is_running = False
        self._unfinished: set[int] = set()
        """Sequence numbers of the unfinished requests that were started since `PATIENCE` last expired."""
        self._finished = trio.lowlevel.ParkingLot()
        """Wait queue that is woken whenever a request finishes."""
        self._watchers = trio.lowlevel.ParkingLot()
        """Wait queue that is woken whenever a request starts."""

    def is_congested(self) -> bool:
        """Return True if a new read must be queued, because it would overtake many others or find no free buffer."""
        return self._length >= LONG or self._buffers.has_buffer_waiters()

    def has_inode(self, ino: int) -> bool:
        """Return True if a request for inode `ino` is still queued."""
        return ino in self._by_inode

    def has_thread(self, request: Request) -> bool:
        """Return True if an earlier request from the same thread is still queued."""
        return request.pid != 0 and request.pid in self._users.get(request.uid, ())

    def add(self, request: Request, serve: Callable[[], Awaitable[None]], nursery: trio.Nursery) -> None:
        """Queue a request.  When its turn comes, `serve` runs as a task in `nursery`."""
        deferred = _Deferred(next(self._numbers), request, serve)
        threads = self._users.setdefault(request.uid, OrderedDict())
        threads.setdefault(request.pid, deque()).append(deferred)
        self._by_inode.setdefault(request.ino, OrderedDict())[deferred.number] = None
        self._length += 1
        if not self._is_running:
            self._is_running = True
            nursery.start_soon(self._run, nursery)

    async def wait_started(self, ino: int) -> None:
        """Wait until all currently queued requests for inode `ino` have reached their handlers."""
        end = next(self._numbers)
        while ino in self._by_inode and next(iter(self._by_inode[ino])) < end:
            await self._watchers.park()

    async def _run(self, nursery: trio.Nursery) -> None:
        while self._length:
            for _ in range(min(BATCH, self._length)):
                nursery.start_soon(self._serve_next)
            await trio.lowlevel.checkpoint()
            with trio.move_on_after(PATIENCE) as waiting:
                while len(self._unfinished) >= AT_ONCE:
                    await self._finished.park()
                async with self._buffers.few:
                    pass
            if waiting.cancelled_caught:
                self._unfinished.clear()
        self._is_running = False

    async def _serve_next(self) -> None:
        # New tasks start in arbitrary order, so each one picks its request only when it runs.
        if self._length:
            deferred = self._take_next()
            self._watchers.unpark_all()
            self._unfinished.add(deferred.number)
            try:
                await deferred.serve()
            finally:
                self._unfinished.discard(deferred.number)
                self._finished.unpark()

    def _take_next(self) -> _Deferred:
        uid, threads = self._users.popitem(last=False)
        pid, requests = threads.popitem(last=False)
        deferred = requests.popleft()
        if requests:
            threads[pid] = requests
        if threads:
            self._users[uid] = threads
        numbers = self._by_inode[deferred.request.ino]
        del numbers[deferred.number]
        if not numbers:
            del self._by_inode[deferred.request.ino]
        self._length -= 1
        return deferred
