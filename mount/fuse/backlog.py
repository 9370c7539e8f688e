"""A fair queue for reads and direct writes, which keeps one user's flood from delaying the others (kernel-caches §7).

The kernel has a single queue for all requests, and asynchronous I/O can add 65,535 to it in one go.  The
dispatcher moves those into this backlog, which is much faster than answering them, and so quickly gets to the
requests that were queued after them.
"""

import os
from collections import OrderedDict, deque
from collections.abc import Callable
from itertools import count

import trio

from scoutfs.mount.fuse.buffers import AT_ONCE, ReplyBuffers
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.shares import WEIGHT_MIN, Deferred, Shares, Stream, stream_of, weight_of

LONG = 256
"""Number of queued requests, or of suspended reads and writes, from which new ones are not started immediately."""
BATCH = 8
"""Number of tasks that are started together."""
PATIENCE = 0.05
"""Seconds after which the next batch starts even if earlier requests are still blocked, which can last a long time."""


class Backlog:
    """Requests that were received but not yet started.  They are served round-robin by user, then by thread.

    Later queues, such as those for buffers and items, are not fair.  Requests are therefore held here while many recent
    ones are unfinished or all buffers are in use.

    buffers: the reply buffers that the reads use
    offline_reads: see `Shares`
    """

    def __init__(self, buffers: ReplyBuffers, offline_reads: Callable[[int], int] = lambda uid: 0) -> None:
        self._shares = Shares(offline_reads)
        self._buffers = buffers
        self._users = OrderedDict[int, OrderedDict[int, deque[Deferred]]]()
        """Queued requests by uid and thread ID.  At each level, the first entry is served next."""
        self._by_inode: dict[int, OrderedDict[int, None]] = {}
        """Sequence numbers of the queued requests for each inode, ascending.  Writes have reached their handlers."""
        self._numbers = count()
        self._length = 0
        self._is_running = False
        self._resuming = 0
        """Number of tasks for held requests that have not run yet."""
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
        """Return True if a request for inode `ino`, other than a write, is still queued."""
        return ino in self._by_inode

    def has_thread(self, request: Request) -> bool:
        """Return True if an earlier request from the same thread is still queued."""
        return request.pid != 0 and request.pid in self._users.get(request.uid, ())

    def takes_write(self, request: Request) -> bool:
        """Return True if a new direct write must be queued behind earlier requests of its thread.

        Appends and the parts of a large call stay in order.  Other writes may overtake a short backlog, or a thread
        that always has a few writes in flight would never get out of it.
        """
        if self._shares.holds(request):
            return True
        threads = self._users.get(request.uid)
        if threads is None or request.pid not in threads:
            return False
        previous = threads[request.pid][-1].request
        return self._length >= LONG or request.flags & os.O_APPEND != 0 or weight_of(previous) > WEIGHT_MIN

    def add(self, deferred: Deferred, nursery: trio.Nursery) -> None:
        """Queue a request.  When its turn comes, it is served by a task in `nursery`."""
        request = deferred.request
        deferred.number = next(self._numbers)
        threads = self._users.setdefault(request.uid, OrderedDict())
        threads.setdefault(request.pid, deque()).append(deferred)
        if request.name != "write":
            self._by_inode.setdefault(request.ino, OrderedDict())[deferred.number] = None
        self._length += 1
        if not self._is_running:
            self._is_running = True
            nursery.start_soon(self._run, nursery)

    async def wait_started(self, ino: int) -> None:
        """Wait until all currently queued requests for inode `ino` have reached their handlers.

        Direct reads may be held back instead (`Shares`).  They lock no pages, and may be waiting for the caller.
        """
        end = next(self._numbers)
        while ino in self._by_inode and next(iter(self._by_inode[ino])) < end:
            await self._watchers.park()

    async def _run(self, nursery: trio.Nursery) -> None:
        while self._length:
            for _ in range(min(BATCH, self._length)):
                nursery.start_soon(self._serve_next, nursery)
            await trio.lowlevel.checkpoint()
            with trio.move_on_after(PATIENCE) as waiting:
                while len(self._unfinished) >= AT_ONCE:
                    await self._finished.park()
                async with self._buffers.few:
                    pass
            if waiting.cancelled_caught:
                self._unfinished.clear()
        self._is_running = False

    async def _serve_next(self, nursery: trio.Nursery) -> None:
        # New tasks start in arbitrary order, so each one picks its requests only when it runs.  It serves several small
        # writes, because a task costs about as much as they do.
        weight = 0
        while self._length and weight < BATCH * WEIGHT_MIN:
            deferred = self._take_next()
            if self._shares.admit(deferred):
                await self._serve(deferred, nursery)
            if deferred.request.name != "write" or len(self._unfinished) >= AT_ONCE:
                break
            weight += weight_of(deferred.request)

    async def _serve(self, deferred: Deferred, nursery: trio.Nursery) -> None:
        self._unfinished.add(deferred.number)
        try:
            await deferred.serve()
        finally:
            self._unfinished.discard(deferred.number)
            self._finished.unpark()
        self._shares.finish(deferred.request)
        if self._shares.holds(deferred.request):
            # Two successors, so that a stream regains its depth.  One is enough while a batch is about to start.
            for _ in range(2 if self._resuming < BATCH else 1):
                self._resuming += 1
                nursery.start_soon(self._serve_held, stream_of(deferred.request), nursery)

    async def _serve_held(self, stream: Stream, nursery: trio.Nursery) -> None:
        self._resuming -= 1
        if (deferred := self._shares.take_held(stream)) is not None:
            await self._serve(deferred, nursery)

    def _take_next(self) -> Deferred:
        uid, threads = self._users.popitem(last=False)
        pid, requests = threads.popitem(last=False)
        deferred = requests.popleft()
        if requests:
            threads[pid] = requests
        if threads:
            self._users[uid] = threads
        if deferred.request.name != "write":
            numbers = self._by_inode[deferred.request.ino]
            del numbers[deferred.number]
            if not numbers:
                del self._by_inode[deferred.request.ino]
            self._watchers.unpark_all()
        self._length -= 1
        return deferred
