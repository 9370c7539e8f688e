"""Table of this node's requests that are blocked until offline data is staged (spec 06 §5.8).  Pure."""

import errno
import os
from collections import Counter
from collections.abc import Iterator
from enum import IntFlag
from itertools import groupby
from typing import NamedTuple

import trio

from scoutfs.files.errors import OfflineError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.ioctl import WAITS_FOR_SPACE, WAITS_REMOTELY

READS_MAX = 8192
"""Maximum number of waiting reads per user.  Root is exempt.

Linux allows 65,535 asynchronous requests per mount.  If they were all blocked, readahead would stop for every user.
"""


class Waits(IntFlag):
    """Kinds of blocked requests."""

    READ = 1
    WRITE = 2
    CHANGE_SIZE = 4
    OFFLINE = READ | WRITE | CHANGE_SIZE
    SPACE = WAITS_FOR_SPACE
    """A change that is waiting for free blocks on a full volume."""
    REMOTE = WAITS_REMOTELY
    """A request that is waiting on another node."""


class KernelLocks(NamedTuple):
    """Locks that the kernel holds until a request is answered.

    pid: thread ID of the caller, or 0 if there is none
    pages: (start, end) of the byte range whose pages cannot be invalidated in the meantime
    inode: the caller holds the inode lock
    reader: user ID of the caller if the request is a read
    is_read_only: the request is a read that no write or store can follow, so the rest of the file may stay offline
    """

    pid: int = 0
    pages: tuple[int, int] | None = None
    inode: bool = False
    reader: int = 0
    is_read_only: bool = False


class Waiter:
    """Request that is blocked on logical block `block` of inode `ino`.  A nonzero `error` is the errno to fail with."""

    __slots__ = ("block", "error", "ino", "locks", "op", "program")

    def __init__(self, ino: int, block: int, op: Waits, locks: KernelLocks) -> None:
        self.ino = ino
        self.block = block
        self.op = op
        self.locks = locks
        self.error = 0
        self.program: str | None = None
        """Name of the caller's process; None until the relay has looked it up."""

    @property
    def is_read_only(self) -> bool:
        """True if the request needs only its own range of the file."""
        return self.locks.is_read_only and self.op is Waits.READ

    def check(self) -> None:
        """Raise OSError if an error has been set for the request."""
        if self.error:
            raise OSError(self.error, os.strerror(self.error))


class AwaitedBlock(NamedTuple):
    """File block that requests are waiting for.  `ops` combines the kinds of these requests."""

    ino: int
    block: int
    ops: Waits


class DataWaiters:
    """Table of blocked requests, oldest first.

    serial: counter that advances whenever a request may have started waiting, or has moved up in the table
    listened_at: monotonic time at which an archiver on this host last listed the waiters
    relayed_at: monotonic time at which an archiver on another node last did so
    """

    def __init__(self) -> None:
        self._waiters: dict[Waiter, None] = {}
        self._reads = Counter[int]()
        """Number of waiting reads, by user ID."""
        self.serial = 1
        self._changed = trio.Event()
        self.listened_at = float("-inf")
        self.relayed_at = float("-inf")

    def __iter__(self) -> Iterator[Waiter]:
        return iter(self._waiters)

    def __contains__(self, waiter: Waiter) -> bool:
        return waiter in self._waiters

    def limited_reads(self, uid: int) -> int:
        """Return the number of a user's waiting reads that count toward `READS_MAX`.  Those of root do not."""
        return self._reads[uid] if uid else 0

    def add(self, error: OfflineError, op: Waits, locks: KernelLocks, known: Waiter | None = None) -> Waiter:
        """Add a request that ran into offline data at the place given by `error`, and return its entry.

        known: the entry from an earlier call for the same request, which is then updated

        Raises OSError: the error that the archiver reported, or EAGAIN if the user has `READS_MAX` reads waiting.
        """
        if known is None:
            if self.limited_reads(locks.reader) >= READS_MAX:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            self._reads[locks.reader] += 1
            known = Waiter(error.ino, 0, op, locks)
        known.block = error.offset // BLOCK_SIZE
        known.op = op
        known.check()
        self._waiters[known] = None
        self.wake()
        return known

    def remove(self, waiter: Waiter) -> None:
        """Remove a request that has stopped waiting."""
        del self._waiters[waiter]
        self._reads[waiter.locks.reader] -= 1
        if self._waiters:
            self.wake()

    def wake(self) -> None:
        """Advance `serial`, and end each wait in `changed`."""
        self.serial += 1
        self._changed.set()
        self._changed = trio.Event()

    async def changed(self) -> None:
        """Wait until `serial` advances."""
        await self._changed.wait()

    def behind(self, ino: int, block: int) -> Iterator[AwaitedBlock]:
        """Yield the awaited offline blocks that sort after (`ino`, `block`), in order of inode and block."""
        places = sorted((waiter.ino, waiter.block, waiter.op) for waiter in self._waiters if waiter.op & Waits.OFFLINE)
        for (found, at), waiters in groupby(places, key=lambda place: place[:2]):
            if (found, at) > (ino, block):
                ops = Waits(0)
                for _, _, op in waiters:
                    ops |= op
                yield AwaitedBlock(found, at, ops)

    def fail(self, ino: int, first: int, last: int, ops: Waits, number: int, is_read_only: bool | None = None) -> int:
        """Set the errno `number` on the requests of kinds `ops` that wait for blocks `first` to `last` of a file.

        is_read_only: unless None, only the requests with this value of `Waiter.is_read_only`

        Returns the number of these requests.
        """
        found = [
            waiter
            for waiter in self._waiters
            if waiter.ino == ino and first <= waiter.block <= last and waiter.op & ops
            if is_read_only in (None, waiter.is_read_only)
        ]
        for waiter in found:
            waiter.error = number
        return len(found)
