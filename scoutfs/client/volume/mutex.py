# cython: annotation_typing=False, auto_pickle=False
"""Mutex for the item cache, its block reader and the open transaction."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, TypeVar

import trio

from scoutfs.client.volume.data_space import MountSpace
from scoutfs.client.volume.quick_reads import QuickReads
from scoutfs.host.workers import run_in_thread
from scoutfs.metadata.blocks import BlockReader, NotCached

Result = TypeVar("Result")


class MetadataMutex:
    """Mutex for the metadata of a mount.

    Functions that find all blocks in memory run in the event loop, others in a thread.  `space` is the data space of
    the open transaction.
    """

    def __init__(self, reader: BlockReader) -> None:
        self.space: MountSpace | None = None
        self._reader = reader
        self._guard, self._quick_reads = _Guard(), QuickReads()
        self._is_trying = self._has_read = False
        reader.read_soon = self._read_soon

    def lock(self) -> _Guard:
        """Return the context manager that holds the mutex; no checkpoint if it is free, and none at the end."""
        return self._guard

    async def run(self, function: Callable[[], Result]) -> Result:
        """Run a function while the caller holds the mutex; return its result.

        The function must have changed nothing when it raises NotCached: it is then run again in a thread.  There it
        runs to its end even if the caller is cancelled.
        """
        try:
            return self._in_memory(function, ())
        except NotCached:
            return await self.in_thread(function)

    def try_run(self, function: Callable[..., Result], a: tuple[Any, ...]) -> Result:
        """Run a function with its arguments under the mutex without blocking; return its result.

        Raises WouldBlock if the mutex is held or a device has to be read.  The function must have changed nothing when
        it raises NotCached.
        """
        if self._guard.held:
            raise trio.WouldBlock
        try:
            return self._in_memory(function, a)
        except NotCached as error:
            raise trio.WouldBlock from error

    def _in_memory(self, function: Callable[..., Result], a: tuple[Any, ...]) -> Result:
        """Run a function that raises NotCached where it would read from a device."""
        reader, space = self._reader, self.space
        # attributes, since context managers would take longer than many a function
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
        """Run a blocking function in a thread, to its end even if the caller is cancelled; return its result."""
        return await run_in_thread(function, *arguments)


class _Guard:
    """Holder of the mutex for the time of an `async with`."""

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
        # released to the next waiter, if there is one
        self.held = self._lock.locked()
