# cython: annotation_typing=False, auto_pickle=False
"""Mutex for the item cache, its block reader and the open transaction."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, TypeVar

import trio

from scoutfs.client.volume.data_space import DataAllocator
from scoutfs.client.volume.quick_reads import QuickReads
from scoutfs.host.workers import run_in_thread
from scoutfs.metadata.blocks import BlockReader, NotCached

Result = TypeVar("Result")


class MetadataMutex:
    """Mutex that serializes access to a node's metadata.

    A function runs directly in the event loop if all the blocks that it needs are in memory, and in a thread otherwise.
    `space` is the data block allocator of the open transaction.
    """

    def __init__(self, reader: BlockReader) -> None:
        self.space: DataAllocator | None = None
        self._reader = reader
        self._guard, self._quick_reads = _Guard(), QuickReads()
        self._is_trying = self._has_read = False
        reader.read_soon = self._read_soon

    def lock(self) -> _Guard:
        """Return an async context manager for the mutex.  It only yields to other tasks if the mutex is taken."""
        return self._guard

    def resize_block_cache(self, limit: int) -> None:
        """Set the limit of the block cache, in bytes.  If a thread may be using it, it shrinks with its next block."""
        self._reader.cache.limit = limit
        if not self._guard.held:
            self._reader.cache.trim()

    async def run(self, function: Callable[[], Result]) -> Result:
        """Run a function and return its result.  The caller must hold the mutex.

        If the function raises NotCached, it must not have changed anything, because it is then run again in a thread.
        In the thread it runs to completion, even if the caller is cancelled.
        """
        try:
            return self._in_memory(function, ())
        except NotCached:
            return await self.in_thread(function)

    def try_run(self, function: Callable[..., Result], a: tuple[Any, ...]) -> Result:
        """Run `function(*a)` under the mutex without blocking, and return its result.

        Raises WouldBlock if the mutex is taken or if the function raises NotCached.  In that case the function must not
        have changed anything.
        """
        if self._guard.held:
            raise trio.WouldBlock
        try:
            return self._in_memory(function, a)
        except NotCached as error:
            raise trio.WouldBlock from error

    def _in_memory(self, function: Callable[..., Result], a: tuple[Any, ...]) -> Result:
        """Run a function with blocking reads disabled, so that a cache miss raises NotCached."""
        reader, space = self._reader, self.space
        # Set the flags directly: a context manager would take longer than many of the functions that run here.
        reader.may_read, self._is_trying, self._has_read = False, True, False
        if space is not None:
            space.may_block = False
        try:
            return function(*a)
        finally:
            reader.may_read, self._is_trying = True, False
            if space is not None:
                space.may_block = True

    def _read_soon(self, read: Callable[[], bytes]) -> bytes:
        if not self._is_trying:
            raise NotCached
        is_first, self._has_read = not self._has_read, True
        return self._quick_reads.run(read, is_first=is_first)

    async def in_thread(self, function: Callable[..., Result], *arguments: object) -> Result:
        """Run a blocking function in a thread and return its result.  Cancelling the caller does not interrupt it."""
        return await run_in_thread(function, *arguments)


class _Guard:
    """Async context manager that acquires and releases the mutex."""

    def __init__(self) -> None:
        self.held = False
        self._lock = trio.Lock()

    async def __aenter__(self) -> None:
        try:
            self._lock.acquire_nowait()
        except trio.WouldBlock:
            await self._lock.acquire()
        self.held = True

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._lock.release()
        # If a task was waiting, trio has already handed the lock over to it.
        self.held = self._lock.locked()
