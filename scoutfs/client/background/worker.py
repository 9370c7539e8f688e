"""Background tasks of a mount: log merging, srch compaction, deletion of orphans (spec 04 §12.2, 05 §6.6)."""

from __future__ import annotations

import errno
import logging
import random
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

import trio

from scoutfs.client.background.compaction import compact
from scoutfs.client.background.deletion import Deletions
from scoutfs.client.background.merge import merge_part
from scoutfs.client.volume.volume_client import VolumeClient, new_seq
from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command
from scoutfs.format.srch import SrchCompact
from scoutfs.host.workers import run_in_thread
from scoutfs.log import Log, RepeatFilter
from scoutfs.metadata.blocks import StaleBlockError

MERGE_INTERVAL = 5.0
"""Seconds between two requests for log merge work."""
COMPACTION_INTERVAL = 10.0
"""Seconds between two requests for compaction work."""
ROOTS_INTERVAL = 5.0
"""Seconds between two requests for the roots of the trees."""
RETRY_INTERVAL = 1.0
"""Seconds between two checks if the mounts still use unlinked regular files; orphan scans check the rest."""
RETRY_SHARE = 10
"""These checks take at most this fraction of the time."""
VERSIONS_INTERVAL = 30.0
"""Seconds without an overwrite after which the data version of a file is closed; it can take twice as long."""
LAST_VERSIONS = 2.0
"""Seconds for which closing the data versions may delay an unmount."""
LAST_DELETIONS = 5.0
"""Seconds for which the deletion of unlinked inodes may delay an unmount."""
LAST_DELETIONS_STALL = 2.0
"""The same without progress: a deletion needs the answer of every mount, also of a lost one."""
ORPHAN_SCAN_DEFAULT_MS = 10_000
"""Milliseconds between two orphan scans, randomized by 20 %."""


class Background:
    """Background tasks of a mount, which run until `stop`; errors are logged and the task is retried.

    orphan_scan_delay_ms: milliseconds between two orphan scans; may be changed at any time
    compact_delay_ms: milliseconds between two requests for compaction work; may be changed at any time
    """

    def __init__(self, files: VolumeClient, log: Log) -> None:
        self.orphan_scan_delay_ms = ORPHAN_SCAN_DEFAULT_MS
        self.compact_delay_ms = COMPACTION_INTERVAL * 1000
        self.deletions = Deletions(files)
        self._files, self._log = files, log
        self._failures = RepeatFilter(log)
        self._scope = trio.CancelScope()
        self._ended: trio.Event | None = None
        self._deleting = trio.Lock()
        self._retry_delay = RETRY_INTERVAL
        files.worker = self

    async def stop(self) -> None:
        """Stop all tasks and wait for their end.

        Inodes that were unlinked last are deleted first, up to a time limit; other mounts delete the rest.
        """
        with trio.move_on_after(LAST_DELETIONS):
            if self._files.client.connected:
                await self.finish_deletions(LAST_DELETIONS_STALL)
        with trio.move_on_after(LAST_VERSIONS), suppress(ScoutfsError):  # an open version is safe
            if self._files.client.connected:
                await self._files.close_idle_versions(every=True)
        self._scope.cancel()
        if self._ended is not None:
            await self._ended.wait()

    async def finish_deletions(self, timeout: float) -> None:
        """Delete the unlinked inodes that no mount uses; give up after `timeout` seconds without progress."""

        async def cancel_if_stalled() -> None:
            slices = None
            while slices != self.deletions.slices:
                slices = self.deletions.slices
                await trio.sleep(timeout)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_if_stalled)
            await self._delete_unused()
            nursery.cancel_scope.cancel()

    async def run(self) -> None:
        """Run all tasks until `stop`."""
        self._ended = trio.Event()
        try:
            with self._scope:
                await self._run()
        finally:
            self._ended.set()

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._repeat, "merging log trees", self._merge, lambda: MERGE_INTERVAL)
            nursery.start_soon(self._repeat, "compacting search files", self._compact, self._compact_delay)
            nursery.start_soon(self._repeat, "scanning for orphans", self._scan, self._scan_delay)
            nursery.start_soon(self._repeat, "deleting an inode", self._delete_dropped, lambda: 0.0)
            nursery.start_soon(self._repeat, "retrying a deletion", self._retry, lambda: self._retry_delay)
            nursery.start_soon(self._repeat, "refreshing the roots", self._forget_committed, lambda: ROOTS_INTERVAL)
            nursery.start_soon(self._repeat, "closing data versions", self._close_versions, lambda: VERSIONS_INTERVAL)

    async def _repeat(self, name: str, work: Callable[[], Awaitable[bool]], delay: Callable[[], float]) -> None:
        """Run a task in a loop: immediately if the last run returned True for more work, else after a delay."""
        more = False
        while True:
            if not more:
                await trio.sleep(delay())
            try:
                await self._files.client.wait_usable()
                more = await work()
                self._failures.clear(name)
            except ScoutfsError as error:
                if self._files.client.abandoned:
                    return
                more = False
                self._failures.once(name, logging.ERROR, f"{name} failed: {error}")
                await trio.sleep(1.0)

    async def _merge(self) -> bool:
        files = self._files
        try:
            request = await files.client.ask(Command.GET_LOG_MERGE)
        except ScoutfsError as error:
            if error.errno == errno.ENOENT:
                return False
            raise
        await self._execute(merge_part, request, Command.COMMIT_LOG_MERGE)
        return True

    async def _compact(self) -> bool:
        work = await self._files.client.ask(Command.SRCH_GET_COMPACT)
        if len(work) != SrchCompact.sizeof() or not SrchCompact.parse(work).nr:
            return False
        await self._execute(compact, work, Command.SRCH_COMMIT_COMPACT)
        return True

    async def _execute(self, work: Callable[..., bytes], request: bytes, commit: Command) -> None:
        """Execute a request of the server and send the result.

        A server that started meanwhile rejects the result, which is ignored.  Raises ScoutfsError if the work failed:
        the server will repeat the request, which must not be retried without a delay.
        """
        files, failures = self._files, list[str]()
        volume = files.volume
        answer = await run_in_thread(work, volume.meta, volume.fsid, request, new_seq, failures.append)
        try:
            await files.client.ask(commit, answer)
        except ScoutfsError as error:
            if error.errno != errno.ENOENT:
                raise
        if failures:
            files.client.counters.add("srch_compact_error", commit is Command.SRCH_COMMIT_COMPACT)
            raise ScoutfsError(failures[0])

    async def _forget_committed(self) -> bool:
        await self._files.forget_committed()
        return False

    async def _close_versions(self) -> bool:
        await self._files.close_idle_versions()
        return False

    async def _scan(self) -> bool:
        self._files.client.counters.add("orphan_scan")
        await self._files.kernel.prune_unlinked()
        await self._queue_unused()
        try:
            await self.deletions.delete_orphans(await self._files.client.roots())
        except StaleBlockError:
            return False  # blocks of the old tree were reused: the next scan reads a newer one
        except ScoutfsError:
            self._files.client.counters.add("orphan_scan_error")
            raise
        return False

    async def _delete_dropped(self) -> bool:
        await self._files.dropped_inodes.wait()
        await self._delete_queued()
        return True

    async def _retry(self) -> bool:
        start = trio.current_time()
        if self.deletions.awaits_files:
            await self._queue_unused()
        self._retry_delay = max(RETRY_INTERVAL, RETRY_SHARE * (trio.current_time() - start))
        return False

    async def _delete_unused(self) -> None:
        """Delete all inodes that were unlinked so far, unless a mount uses them."""
        await self._files.kernel.prune_unlinked()
        await self._delete_queued()
        with suppress(ScoutfsError):  # the background tasks report it
            await self._queue_unused()
        await self._delete_queued()

    async def _queue_unused(self) -> None:
        for ino in await self.deletions.unused():
            self._files.dropped_inodes.add(ino)

    async def _delete_queued(self) -> None:
        """Delete the queued inodes, after those that another task has taken; if cancelled, they stay in the queue."""
        queue = self._files.dropped_inodes
        async with self._deleting:
            inos = queue.take()
            try:
                await self._delete(inos)
            except trio.Cancelled:
                for ino in inos:
                    queue.add(ino)
                raise

    async def _delete(self, inos: Collection[int]) -> None:
        """Delete inodes; if that fails, delete each one separately."""
        try:
            await self.deletions.delete(*inos)
        except ScoutfsError as error:
            if len(inos) == 1:
                self._failed(f"deleting an inode failed: {error}")
            else:
                for ino in inos:
                    await self._delete((ino,))

    def _compact_delay(self) -> float:
        return self.compact_delay_ms / 1000

    def _scan_delay(self) -> float:
        return random.uniform(0.8, 1.2) * self.orphan_scan_delay_ms / 1000

    def _failed(self, text: str) -> None:
        """Log an error.  May be called from any thread."""
        if not self._files.client.abandoned:
            self._log(logging.ERROR, text)
