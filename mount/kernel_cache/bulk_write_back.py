"""Write-back of dirty mapped pages in large requests, ahead of their invalidation (kernel-caches §8).

INVAL_INODE sends one WRITE for each dirty page, and waits for each reply.  These requests are the only sign that a file
has dirty pages.  So after a few of them, a thread of the node opens the file under a private name in `.scoutfs`, and
starts ordinary write-back.  The invalidation continues meanwhile, and finds the remaining pages clean.

This is only an optimization, so the invalidation never waits for a thread that has not opened its file: the path may be
blocked by a request that needs the revoked lock.  The thread's own requests are answered without a cluster lock.
"""

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import NoReturn

import trio

from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.own_calls import OwnCalls

SINGLE_WRITES = 4
"""Number of single-page WRITE requests during a file's invalidation after which bulk write-back starts."""
SMALL = 64 << 10
"""Number of cached bytes up to which single-page WRITE requests are cheaper than starting bulk write-back."""
LANES = 8
"""Maximum number of threads that invalidate files with dirty pages in parallel.  Each waits for one WRITE at a time."""


@dataclass(eq=False)
class _File:
    """File whose pages are being invalidated.

    ranges: (start, length) of these pages, in bytes
    writes: number of WRITE requests since the last bulk write-back ended
    is_busy: a bulk write-back is running, or its thread could not open the file
    was_opened: the thread of the latest bulk write-back has opened the file
    """

    ino: int
    nursery: trio.Nursery
    ranges: list[tuple[int, int]] = field(default_factory=list)
    writes: int = 0
    is_busy: bool = False
    was_opened: bool = False


@dataclass(eq=False)
class _Transfer:
    """Byte range under write-back.  The kernel may consider the range clean before the node has written the data."""

    start: int
    end: int
    ended: trio.Event = field(default_factory=trio.Event)


class _ByInode[Value]:
    """Multimap from inode numbers to sets of values."""

    def __init__(self) -> None:
        self._values: dict[int, set[Value]] = {}

    def of(self, ino: int) -> list[Value]:
        return list(self._values.get(ino, ()))

    def add(self, ino: int, value: Value) -> None:
        self._values.setdefault(ino, set()).add(value)

    def remove(self, ino: int, value: Value) -> None:
        self._values[ino].remove(value)
        if not self._values[ino]:
            del self._values[ino]


class BulkWriteBack:
    """Invalidator for pages that may be dirty, which speeds up their write-back.  Use it from a single event loop."""

    def __init__(self, notifications: BlockingNotifications, own_calls: OwnCalls) -> None:
        self._own_calls = own_calls
        self._notifications = notifications
        self._files = _ByInode[_File]()
        self._transfers = _ByInode[_Transfer]()

    async def invalidate(self, pages: Sequence[tuple[int, int, int]], mappable: set[int]) -> None:
        """Invalidate (inode number, start, length) ranges, and wait until their dirty pages have been written.

        mappable: the inodes among them that may have dirty pages
        """
        if not mappable:
            await self._notifications.invalidate_pages(pages)
            return
        async with trio.open_nursery() as nursery:
            files = {ino: _File(ino, nursery) for ino in mappable}
            for ino, start, length in pages:
                if ino in files:
                    files[ino].ranges.append((start, length))
            with self._watching(list(files.values())):
                await self._in_lanes(pages, min(LANES, len(files)))
            nursery.cancel_scope.cancel()
        await self._wait_for_writes(list(files.values()))

    def write_arrived(self, ino: int) -> None:
        """Count a WRITE of dirty pages, and start bulk write-back if an invalidation has caused enough of them."""
        for file in self._files.of(ino):
            file.writes += 1
            is_large = sum(length for _, length in file.ranges) > SMALL
            if is_large and file.writes >= SINGLE_WRITES and not file.is_busy:
                file.is_busy, file.was_opened = True, False
                file.nursery.start_soon(self._write_back, file)

    @contextmanager
    def writing(self, ino: int, start: int, end: int) -> Iterator[None]:
        """Return a context for writing dirty pages.  Invalidations of this byte range wait until the context exits."""
        transfer = _Transfer(start, end)
        self._transfers.add(ino, transfer)
        try:
            yield
        finally:
            self._transfers.remove(ino, transfer)
            transfer.ended.set()

    def wanted(self, file: _File) -> int | None:
        """Return the inode that a write-back thread should open, or None if it is no longer needed."""
        return file.ino if file in self._files.of(file.ino) else None

    def opened(self, file: _File) -> AbstractContextManager[None]:
        """Record that a write-back thread has opened its file, and return a `writing` context for its pages.

        The caller must keep the context entered until the file is closed.
        """
        file.was_opened = True
        start = min(at for at, _ in file.ranges)
        end = max(at + length for at, length in file.ranges)
        return self.writing(file.ino, start, end)

    @contextmanager
    def _watching(self, files: Sequence[_File]) -> Iterator[None]:
        for file in files:
            self._files.add(file.ino, file)
        try:
            yield
        finally:
            for file in files:
                self._files.remove(file.ino, file)

    async def _in_lanes(self, pages: Sequence[tuple[int, int, int]], lanes: int) -> None:
        async with trio.open_nursery() as nursery:
            for lane in range(lanes):
                nursery.start_soon(self._notifications.invalidate_pages, pages[lane::lanes])

    async def _write_back(self, file: _File) -> None:
        await self._own_calls.start_write_back(file, file.ranges)
        if file.was_opened:
            # A program may dirty the pages again before the invalidation reaches them, so allow another round.
            await self._wait_for_writes([file])
            file.is_busy = False
            file.writes = 0

    async def _wait_for_writes(self, files: Sequence[_File]) -> None:
        """Wait for all write-back that has been started.  Before Linux 6.16, an invalidation does not wait for it."""
        await self._wait_for_transfers(files)  # our threads may not have queued their WRITE requests yet
        await self._notifications.read_queue(files[0].ino)
        await self._wait_for_transfers(files)

    async def _wait_for_transfers(self, files: Sequence[_File]) -> None:
        transfers = [
            transfer
            for file in files
            for transfer in self._transfers.of(file.ino)
            if any(start < transfer.end and transfer.start < start + length for start, length in file.ranges)
        ]
        for transfer in transfers:
            await transfer.ended.wait()


class WriteBackHandle:
    """Handle that a thread of the node opens only to start write-back.

    opened: result of `BulkWriteBack.opened`, which stays entered until the handle is closed
    """

    def __init__(self, ino: int, opened: AbstractContextManager[None]) -> None:
        self.ino = ino
        self._stack = ExitStack()
        self._stack.enter_context(opened)

    def read(self, *arguments: object, **keywords: object) -> NoReturn:
        """Raise OSError (EBADF): the handle cannot be used for I/O."""
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    write = read

    def close(self) -> None:
        """Close the handle.  The thread has queued its WRITE requests by now."""
        self._stack.close()
