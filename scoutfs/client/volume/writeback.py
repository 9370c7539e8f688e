"""Write-back of dirty data in the background, so that commits are short and memory use is limited."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from scoutfs.client.volume.dirty_data import DirtyData
from scoutfs.errors import ScoutfsError
from scoutfs.log import RepeatFilter
from scoutfs.storage.device import DeviceError

BEGIN = 256
"""Number of dirty blocks of 4 KiB at which write-back begins."""
LIMIT = 4096
"""Number of dirty blocks at which writers block."""
UNSETTLED_BEGIN = 4096
"""Number of blocks received by the device at which it is flushed."""
UNSETTLED_LIMIT = 8192
"""Number of blocks received by the device at which write-back waits for the flush: they stay in memory until then."""
RETRY_PAUSE = 2.0
"""Seconds between a failed write or flush and its retry."""


class _Sync:
    """Write and flush that serves all callers of `Writeback.sync` since the start of the last one."""

    def __init__(self) -> None:
        self.wanted, self.ended, self.has_succeeded = trio.Event(), trio.Event(), False


class Writeback:
    """Background tasks that write dirty data to the device, and flush the device meanwhile."""

    def __init__(self, data: DirtyData, log: Callable[[int, str], None]) -> None:
        self._data = data
        self._scope = trio.CancelScope()
        self._wanted, self._progress = trio.Event(), trio.Event()
        self._flushed = trio.Event()
        """Set while no flush of the device is in progress."""
        self._flushed.set()
        self._next_sync = _Sync()
        self._stopped: ScoutfsError | None = None
        self._failures = RepeatFilter(log)

    def has_room(self) -> bool:
        """Return True if writers may add data without blocking; start write-back if there is much dirty data."""
        count = self._data.count
        if count >= BEGIN:
            self._wanted.set()
        return count < LIMIT

    async def wait_for_room(self) -> None:
        """Wait until there is room for more dirty data; no checkpoint if there is room now.

        Raises the error of `stop`.  A device that fails only delays this.
        """
        while not self.has_room():
            if self._stopped is not None:
                raise self._stopped
            await self._progress.wait()

    async def sync(self) -> bool:
        """Put all dirty data on stable storage; return False if that takes a commit, which also retries failures."""
        if self._stopped is not None:
            return False
        sync = self._next_sync
        sync.wanted.set()
        await sync.ended.wait()
        return sync.has_succeeded

    def stop(self, error: ScoutfsError) -> None:
        """Write nothing more; writers that wait for room get `error`."""
        self._scope.cancel()
        self._stopped = error
        self._next_sync.ended.set()
        self._report_progress()

    async def run(self) -> None:
        """Write and flush until cancelled or stopped."""
        with self._scope:
            await self._run()

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve_syncs)
            while True:
                await self._wanted.wait()
                self._wanted = trio.Event()
                await self._attempt(self._data.write_back)
                if self._data.unflushed_count >= UNSETTLED_BEGIN and self._flushed.is_set():
                    self._flushed = trio.Event()
                    nursery.start_soon(self._flush)
                if self._data.unflushed_count >= UNSETTLED_LIMIT:
                    await self._flushed.wait()

    async def _serve_syncs(self) -> None:
        """Sync in a task of its own: a write cannot be cancelled, but the wait of a caller can."""
        while True:
            await self._next_sync.wanted.wait()
            sync, self._next_sync = self._next_sync, _Sync()
            try:
                with suppress(DeviceError):
                    sync.has_succeeded = await self._data.make_stable()
            finally:
                sync.ended.set()
            self._report_progress()

    async def _flush(self) -> None:
        await self._attempt(self._data.flush_early)
        self._flushed.set()

    async def _attempt(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run a step.  After a failure, log it, and pause before the next attempt."""
        try:
            await step()
        except DeviceError as error:
            await trio.lowlevel.checkpoint_if_cancelled()  # the end of the lease is no news
            text = f"writing data failed, retrying every {RETRY_PAUSE:.0f} s: {error}"
            self._failures.once(step, logging.ERROR, text)
            await trio.sleep(RETRY_PAUSE)
            self._wanted.set()
        else:
            self._failures.clear(step)
            self._report_progress()

    def _report_progress(self) -> None:
        self._progress.set()
        self._progress = trio.Event()
