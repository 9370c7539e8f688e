"""Reads that wait for their turn, so that one user's thousands of them delay nobody else (spec 05 §10.7).

The kernel has one queue for all requests, and asynchronous I/O can put 65,535 reads into it at once.  So the dispatcher
moves reads from there to here, which takes a fraction of the time for an answer, and reaches the requests behind them.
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
"""Number of waiting requests from which every further read waits here."""
BATCH = 8
"""Number of requests that start together."""
PATIENCE = 0.05
"""Seconds after which further requests start although the earlier ones are blocked, perhaps for long."""


class _Deferred(NamedTuple):
    number: int
    request: Request
    serve: Callable[[], Awaitable[None]]


class Backlog:
    """Requests that were read but not started.  Users take turns, and so do the threads of each user.

    The queues behind this one have no turns, for example those for buffers and for the items.  So requests stay here
    while many of the latest ones are unfinished, or all buffers are in use.

    buffers: those of the reads
    """

    def __init__(self, buffers: ReplyBuffers) -> None:
        self._buffers = buffers
        self._users = OrderedDict[int, OrderedDict[int, deque[_Deferred]]]()
        """Requests by user and thread; the first of each has the next turn."""
        self._by_inode: dict[int, OrderedDict[int, None]] = {}
        """Numbers of the requests for each inode, ascending."""
        self._numbers, self._length = count(), 0
        self._is_running = False
        self._unfinished: set[int] = set()
        """Numbers of the requests that have started since `PATIENCE` last ran out, and have not ended."""
        self._finished = trio.lowlevel.ParkingLot()
        self._watchers = trio.lowlevel.ParkingLot()

    def is_congested(self) -> bool:
        """Return True if a new read has to wait here: it would overtake many others, or find no buffer."""
        return self._length >= LONG or self._buffers.are_awaited()

    def has_thread(self, request: Request) -> bool:
        """Return True if an earlier request of the same thread waits."""
        return request.pid != 0 and request.pid in self._users.get(request.uid, ())

    def add(self, request: Request, serve: Callable[[], Awaitable[None]], nursery: trio.Nursery) -> None:
        """Queue a request; `serve` runs in a task of `nursery` when it has its turn."""
        deferred = _Deferred(next(self._numbers), request, serve)
        threads = self._users.setdefault(request.uid, OrderedDict())
        threads.setdefault(request.pid, deque()).append(deferred)
        self._by_inode.setdefault(request.ino, OrderedDict())[deferred.number] = None
        self._length += 1
        if not self._is_running:
            self._is_running = True
            nursery.start_soon(self._run, nursery)

    async def wait_started(self, ino: int) -> None:
        """Wait until the requests for an inode that are here now have reached their handlers."""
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
        # New tasks run in any order, so each takes its request only now.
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
