"""Write-back of dirty mapped pages in large requests, ahead of their invalidation (spec 05 §10.8).

INVAL_INODE sends one WRITE for each dirty page, and waits for its reply.  Nothing else tells that a file has dirty
pages.  So after a few such requests, a thread of the mount opens the file under a private name in `.scoutfs`, and
starts its ordinary write-back.  The invalidation continues meanwhile, and finds the further pages clean.

The invalidation alone is sufficient, so it never waits for a thread that has not opened its file: the path may be
blocked by a request that needs the revoked lock.  The requests of the thread itself are answered without a lock.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Generic, NoReturn, TypeVar

import trio

from scoutfs.mount.fuse.notify import BlockingNotifications

SINGLE_WRITES = 4
"""Number of WRITE requests during the invalidation of a file after which its write-back is started."""
SMALL = 64 << 10
"""Bytes up to which single WRITE requests cost less than those of a thread that opens the file."""
LANES = 8
"""Maximum number of threads that invalidate files with dirty pages; each waits for one WRITE at a time."""

_Value = TypeVar("_Value")


@dataclass(eq=False)
class _File:
    """File whose pages are being invalidated.

    ranges: start and length of these pages, in bytes
    writes: number of WRITE requests since the last write-back has ended
    is_busy: a write-back is running, or its thread could not open the file
    """

    ino: int
    nursery: trio.Nursery
    ranges: list[tuple[int, int]] = field(default_factory=list)
    writes: int = 0
    is_busy: bool = False
    was_opened: bool = False


@dataclass(eq=False)
class _Transfer:
    """Bytes of a file that may be clean in the kernel and not yet written here."""

    start: int
    end: int
    ended: trio.Event = field(default_factory=trio.Event)


class _ByInode(Generic[_Value]):
    """Sets of values by inode number."""

    def __init__(self) -> None:
        self._values: dict[int, set[_Value]] = {}

    def of(self, ino: int) -> list[_Value]:
        return list(self._values.get(ino, ()))

    def add(self, ino: int, value: _Value) -> None:
        self._values.setdefault(ino, set()).add(value)

    def remove(self, ino: int, value: _Value) -> None:
        self._values[ino].remove(value)
        if not self._values[ino]:
            del self._values[ino]


class BulkWriteBack:
    """Invalidations of pages that may be dirty.  To be used in one event loop."""

    def __init__(self, notifications: BlockingNotifications) -> None:
        self._notifications = notifications
        self._files, self._transfers = _ByInode[_File](), _ByInode[_Transfer]()
        self.threads: dict[int, _File] = {}
        """Files by the ID of the thread that writes them back."""

    async def invalidate(self, pages: Sequence[tuple[int, int, int]], mappable: set[int]) -> None:
        """Invalidate pages, each range given by inode number, start and length; return when dirty ones are written.

        mappable: the files among them that may have dirty pages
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
        """Record a WRITE of dirty pages."""
        for file in self._files.of(ino):
            file.writes += 1
            is_large = sum(length for _, length in file.ranges) > SMALL
            if is_large and file.writes >= SINGLE_WRITES and not file.is_busy:
                file.is_busy, file.was_opened = True, False
                file.nursery.start_soon(self._write_back, file)

    @contextmanager
    def writing(self, ino: int, start: int, end: int) -> Iterator[None]:
        """Make invalidations of these bytes wait for the end of the block, which writes dirty pages."""
        self._transfers.add(ino, transfer := _Transfer(start, end))
        try:
            yield
        finally:
            self._transfers.remove(ino, transfer)
            transfer.ended.set()

    def wanted_by(self, pid: int) -> int | None:
        """Return the inode that the thread `pid` may look up and open, None if there is none."""
        file = self.threads.get(pid)
        return file.ino if file is not None and file in self._files.of(file.ino) else None

    def opened(self, pid: int) -> AbstractContextManager[None]:
        """Return the context in which the thread `pid` has open the file that it has `wanted_by`."""
        file = self.threads[pid]
        file.was_opened = True
        return self.writing(file.ino, min(at for at, _ in file.ranges), max(map(sum, file.ranges)))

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
        await self._notifications.start_write_back(self.threads, file, file.ranges)
        if file.was_opened:
            # a program may dirty the pages again before the invalidation reaches them
            await self._wait_for_writes([file])
            file.is_busy, file.writes = False, 0

    async def _wait_for_writes(self, files: Sequence[_File]) -> None:
        """Wait for the write-back that has been started.  Before Linux 6.16 an invalidation does not."""
        await self._wait_for_transfers(files)  # of threads, which may have yet to queue their requests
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
    """File that a thread has open only to start its write-back; `opened` is the context of `BulkWriteBack.opened`."""

    def __init__(self, ino: int, opened: AbstractContextManager[None]) -> None:
        self.ino, self._stack = ino, ExitStack()
        self._stack.enter_context(opened)

    def read(self, *arguments: object, **keywords: object) -> NoReturn:
        """Raise OSError (EBADF)."""
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    write = read

    def close(self) -> None:
        """Record that the thread has queued its requests."""
        self._stack.close()
