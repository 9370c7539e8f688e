"""Requests of this mount that are blocked until offline data is staged (spec 06 §5.8).  Pure."""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Callable, Iterator
from enum import IntFlag
from itertools import groupby
from typing import NamedTuple

from scoutfs.files.errors import OfflineError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.ioctl import WAITS_FOR_SPACE, WAITS_REMOTELY

READS_MAX = 8192
"""Number of reads of one user, other than root, that may wait at a time.

Linux allows 65,535 asynchronous requests for a mount.  While they are all blocked, so is everybody's readahead.
"""


class Waits(IntFlag):
    """Types of blocked requests."""

    READ = 1
    WRITE = 2
    CHANGE_SIZE = 4
    OFFLINE = READ | WRITE | CHANGE_SIZE
    SPACE = WAITS_FOR_SPACE
    """A change that needs blocks of a full volume."""
    REMOTE = WAITS_REMOTELY
    """A request of another node."""


class KernelLocks(NamedTuple):
    """Locks that the kernel holds until a request is answered.

    pid: thread of the caller, 0 if there is none
    pages: start and end of the bytes whose pages cannot be invalidated
    inode: the caller holds the inode lock
    reader: for a read, the user of the caller
    """

    pid: int = 0
    pages: tuple[int, int] | None = None
    inode: bool = False
    reader: int = 0


class Waiter:
    """Request that is blocked on block `block` of inode `ino`; `error` is the errno that ends it, or 0."""

    __slots__ = ("block", "error", "ino", "locks", "op")

    def __init__(self, ino: int, block: int, op: Waits, locks: KernelLocks) -> None:
        self.ino, self.block, self.op, self.locks = ino, block, op, locks
        self.error = 0

    def check(self) -> None:
        """Raise OSError if the request has to fail."""
        if self.error:
            raise OSError(self.error, os.strerror(self.error))


class AwaitedBlock(NamedTuple):
    """Block that requests are blocked on; `ops` combines the types of these requests."""

    ino: int
    block: int
    ops: Waits


class DataWaiters:
    """Table of the blocked requests, the oldest first.

    on_wait: called when a request begins to wait
    listened_at: monotonic time at which an archiver has last asked for the waiters
    relayed_at: the same for the archiver of another node
    """

    def __init__(self) -> None:
        self._waiters: dict[Waiter, None] = {}
        self._reads = Counter[int]()
        self.on_wait: Callable[[], None] = lambda: None
        self.listened_at = self.relayed_at = float("-inf")

    def __iter__(self) -> Iterator[Waiter]:
        return iter(self._waiters)

    def add(self, error: OfflineError, op: Waits, locks: KernelLocks, known: Waiter | None = None) -> Waiter:
        """Add or update a request that failed with `error`.

        known: result of an earlier call for the same request

        Raises OSError: the error that the archive has reported, or EAGAIN for more than `READS_MAX` reads.
        """
        if known is None:
            if locks.reader and self._reads[locks.reader] >= READS_MAX:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            self._reads[locks.reader] += 1
        known = known or Waiter(error.ino, 0, op, locks)
        known.block, known.op = error.offset // BLOCK_SIZE, op
        known.check()
        self._waiters[known] = None
        self.on_wait()
        return known

    def remove(self, waiter: Waiter) -> None:
        """Remove a request."""
        del self._waiters[waiter]
        self._reads[waiter.locks.reader] -= 1

    def behind(self, ino: int, block: int) -> Iterator[AwaitedBlock]:
        """Yield the awaited blocks after the given one, ordered by inode and block."""
        places = sorted((waiter.ino, waiter.block, waiter.op) for waiter in self._waiters if waiter.op & Waits.OFFLINE)
        for (found, at), waiters in groupby(places, key=lambda place: place[:2]):
            if (found, at) > (ino, block):
                ops = Waits(0)
                for _, _, op in waiters:
                    ops |= op
                yield AwaitedBlock(found, at, ops)

    def fail(self, ino: int, first: int, last: int, ops: Waits, number: int) -> int:
        """Fail the requests of types `ops` that are blocked on blocks from `first` to `last`; return their number."""
        found = [w for w in self._waiters if w.ino == ino and first <= w.block <= last and w.op & ops]
        for waiter in found:
            waiter.error = number
        return len(found)
