# cython: annotation_typing=False, auto_pickle=False
"""Mutex for the item cache, its block reader and the open transaction."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, TypeVar

import trio

from scoutfs.client.volume.data_space import DataAllocator
from scoutfs.format.block import Ref
from scoutfs.host.workers import run_in_thread
from scoutfs.metadata.blocks import BlockReader, NotCached, NotFetched

Result = TypeVar("Result")


class FetchNeeded(trio.WouldBlock):
    """Signal that the caller should fetch the block `ref` without holding the mutex, and then retry."""

    def __init__(self, ref: Ref) -> None:
        super().__init__(ref)
        self.ref = ref


class MetadataMutex:
    """Mutex that serializes access to a node's metadata.

    A function runs directly in the event loop if all the blocks that it needs are in memory.  Otherwise it runs
    again, either after a fetch (see `scoutfs.metadata.fetches`) or in a thread.

    `space` is the data block allocator of the open transaction.
    """

    def __init__(self, reader: BlockReader) -> None:
        self.space: DataAllocator | None = None
        self._reader = reader
        self._guard = _Guard()

    def lock(self) -> _Guard:
        """Return an async context manager for the mutex.  It only yields to other tasks if the mutex is taken."""
        return self._guard

    def resize_block_cache(self, limit: int) -> None:
        """Set the limit of the block cache, in bytes.  If a thread may be using it, it shrinks with its next block."""
        self._reader.cache.limit = limit
        if not self._guard.held:
            self._reader.cache.trim()

    async def run(self, function: Callable[[], Result], fetches_left: int = 0) -> Result:
        """Run a function and return its result.  The caller must hold the mutex.

        If the function raises NotCached, it must not have changed anything, because it is then run again in a thread.
        In the thread it runs to completion, even if the caller is cancelled.  If it must stay in the event loop, only
        the read runs in a thread.  The result is pinned, so that each repetition gets further.

        fetches_left: unless this is 0, a miss that a `BlockFetcher` can resolve raises FetchNeeded instead
        """
        try:
            while True:
                try:
                    return self._in_memory(function, ())
                except NotCached as error:
                    if fetches_left and isinstance(error, NotFetched):
                        raise FetchNeeded(error.ref) from None
                    missing = error.with_traceback(None)
                if missing.may_use_thread:
                    return await self.in_thread(function)
                await self.in_thread(self._reader.pin, missing)
        finally:
            self._reader.pinned.clear()

    def try_run(self, function: Callable[..., Result], a: tuple[Any, ...]) -> Result:
        """Run `function(*a)` under the mutex without blocking, and return its result.

        Raises WouldBlock, or its subclass FetchNeeded, if the mutex is taken or if the function raises NotCached.  In
        that case the function must not have changed anything.
        """
        if self._guard.held:
            raise trio.WouldBlock
        try:
            return self._in_memory(function, a)
        except NotFetched as missing:
            raise FetchNeeded(missing.ref) from None
        except NotCached as error:
            raise trio.WouldBlock from error

    def _in_memory(self, function: Callable[..., Result], a: tuple[Any, ...]) -> Result:
        """Run a function with blocking reads disabled, so that a cache miss raises NotCached."""
        reader, space = self._reader, self.space
        # Set the flags directly: a context manager would take longer than many of the functions that run here.
        reader.may_read = False
        if space is not None:
            space.may_block = False
        try:
            return function(*a)
        finally:
            reader.may_read = True
            if space is not None:
                space.may_block = True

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
