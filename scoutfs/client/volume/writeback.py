"""Background write-back of dirty file data, which keeps commits short and limits memory use."""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from scoutfs.client.volume.dirty_data import DirtyData
from scoutfs.errors import ScoutfsError
from scoutfs.host.memory import scaled
from scoutfs.log import RepeatFilter
from scoutfs.storage.device import DeviceError

BEGIN = 256
"""Memory of the dirty data, in blocks of 4 KiB, at which write-back begins."""
LIMIT = scaled(4096)
"""Memory of the dirty data at which writers block."""
UNFLUSHED_BEGIN = scaled(4096)
"""Memory of the written but unflushed data at which the device is flushed."""
UNFLUSHED_LIMIT = scaled(8192)
"""Memory of the unflushed data at which write-back waits for a flush.  Blocks stay in memory until they are flushed."""
RETRY_PAUSE = 2.0
"""Seconds between a failed write or flush and its retry."""


class SharedSync:
    """One cycle of writes to stable storage, shared by all tasks that asked for it since the previous one started."""

    def __init__(self) -> None:
        self.wanted = trio.Event()
        self.ended = trio.Event()
        self.has_succeeded = False


class Writeback:
    """Background tasks that write dirty data to the device and flush it concurrently."""

    def __init__(self, data: DirtyData, log: Callable[[int, str], None]) -> None:
        self._data = data
        self._scope = trio.CancelScope()
        self._wanted = trio.Event()
        """Event that starts another round of write-back."""
        self._progress = trio.Event()
        """Event that wakes blocked writers after each successful write or flush."""
        self._flushed = trio.Event()
        """Event that is set whenever no background flush is in progress."""
        self._flushed.set()
        self._next_sync = SharedSync()
        self._is_running = False
        """True while `run` is active, and so will wait for a durable write before the node ends."""
        self._stopped: ScoutfsError | None = None
        self._failures = RepeatFilter(log)

    def has_room(self) -> bool:
        """Return True if writers may add data without blocking.  Also starts write-back if enough data is dirty."""
        memory = self._data.dirty_memory
        if memory >= BEGIN:
            self._wanted.set()
        return memory < LIMIT

    def is_full(self) -> bool:
        """Return True if writers have to wait.  Unlike `has_room`, this may be called from any thread."""
        return self._data.dirty_memory >= LIMIT

    async def wait_for_room(self) -> None:
        """Wait until there is room for more dirty data.  Does not yield to other tasks if there is room already.

        Once write-back has been stopped, raises the error that was passed to `stop`.  Device errors only prolong the
        wait.
        """
        while not self.has_room():
            if self._stopped is not None:
                raise self._stopped
            await self._progress.wait()

    async def sync(self) -> bool:
        """Put all dirty data on stable storage.  Returns False if the caller has to fall back to a full commit."""
        if self._data.is_stable:
            return True
        if self._stopped is not None:
            return False
        write = self._data.start_durable_write() if self._is_running else None
        if write is not None:
            try:
                await write.wait()
            except DeviceError:
                return False
            return True
        sync = self._next_sync
        sync.wanted.set()
        await sync.ended.wait()
        return sync.has_succeeded

    def stop(self, error: ScoutfsError) -> None:
        """Stop write-back permanently.  Writers that are waiting for room fail with `error`."""
        self._scope.cancel()
        self._stopped = error
        self._next_sync.ended.set()
        self._report_progress()

    async def run(self) -> None:
        """Write and flush until cancelled or stopped.  Returns only when none of its writes is in flight."""
        self._is_running = True
        try:
            with self._scope:
                await self._run()
        finally:
            self._is_running = False
            await self._data.end_durable_write()

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve_syncs)
            while True:
                await self._wanted.wait()
                self._wanted = trio.Event()
                await self._attempt(self._data.write_back)
                if self._data.unflushed_memory >= UNFLUSHED_BEGIN and self._flushed.is_set():
                    self._flushed = trio.Event()
                    nursery.start_soon(self._flush)
                if self._data.unflushed_memory >= UNFLUSHED_LIMIT:
                    await self._flushed.wait()

    async def _serve_syncs(self) -> None:
        """Serve the `sync` calls that could not start a durable write of their own.

        Writes cannot be cancelled, so they run in this separate task.  That keeps the callers cancellable.
        """
        while True:
            await self._next_sync.wanted.wait()
            sync = self._next_sync
            self._next_sync = SharedSync()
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
        """Run a write or a flush.  If it fails, log the error and schedule a retry after a pause."""
        try:
            await step()
        except DeviceError as error:
            await trio.lowlevel.checkpoint_if_cancelled()  # after `stop`, I/O is expected to fail: do not log it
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
