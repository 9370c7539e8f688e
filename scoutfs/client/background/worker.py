"""A node's background tasks: log merging, srch compaction and orphan deletion (spec 04 §12.2, 05 §6.6)."""

import errno
import logging
import random
from collections.abc import Awaitable, Callable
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
"""Seconds between requests for log merge work."""
COMPACTION_INTERVAL = 10.0
"""Seconds between requests for compaction work."""
ROOTS_INTERVAL = 5.0
"""Interval in seconds for checking whether the item cache should be shrunk by fetching newer roots."""
RETRY_INTERVAL = 1.0
"""Seconds between checks of whether unlinked regular files are still in use.  Orphan scans check other inodes."""
RETRY_SHARE = 10
"""Minimum ratio of the pause between checks of unlinked files to the duration of the last check."""
VERSIONS_INTERVAL = 30.0
"""Seconds without an overwrite after which a file's data version is closed.

The check is periodic, so the actual delay can be up to twice as long.
"""
LAST_VERSIONS = 2.0
"""Maximum seconds by which closing data versions may delay an unmount."""
LAST_DELETIONS = 5.0
"""Maximum seconds by which deleting unlinked inodes may delay an unmount."""
LAST_DELETIONS_STALL = 2.0
"""Seconds that an unmount waits for stalled deletions.  Deletions stall if another node is unreachable."""
ORPHAN_SCAN_DEFAULT_MS = 10_000
"""Default milliseconds between orphan scans, with 20% jitter."""


class Background:
    """A node's background tasks, which run until `stop` is called.  A task that fails logs the error and retries.

    orphan_scan_delay_ms: milliseconds between orphan scans; may be changed at any time
    compact_delay_ms: milliseconds between requests for compaction work; may be changed at any time
    """

    def __init__(self, files: VolumeClient, log: Log) -> None:
        self.orphan_scan_delay_ms = ORPHAN_SCAN_DEFAULT_MS
        self.compact_delay_ms = COMPACTION_INTERVAL * 1000
        self.deletions = Deletions(files)
        self._files = files
        self._log = log
        self._failures = RepeatFilter(log)
        self._scope = trio.CancelScope()
        self._ended: trio.Event | None = None
        self._deleting = trio.Lock()
        self._retry_delay = RETRY_INTERVAL
        files.worker = self

    async def stop(self) -> None:
        """Stop all tasks and wait for them to finish.

        Recently unlinked inodes are deleted first, up to a time limit.  Other nodes will delete any that remain.
        """
        with trio.move_on_after(LAST_DELETIONS):
            if self._files.client.connected:
                await self.finish_deletions(LAST_DELETIONS_STALL)
        with trio.move_on_after(LAST_VERSIONS), suppress(ScoutfsError):  # leaving a version open is safe
            if self._files.client.connected:
                await self._files.close_idle_versions(every=True)
        self._scope.cancel()
        if self._ended is not None:
            await self._ended.wait()

    async def finish_deletions(self, timeout: float) -> None:
        """Delete the unlinked inodes that no node uses; give up after `timeout` seconds without progress."""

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
        """Run all background tasks until `stop` is called."""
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
        """Call `work` repeatedly, sleeping for `delay()` seconds between calls.

        The sleep is skipped if `work` returns True, which means that more work is pending.
        """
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
        """Execute a job from the server in a thread, and send back the result.

        After a failover, the new server rejects the result, and that rejection is ignored.  Raises ScoutfsError if the
        job failed, so that the caller pauses before the server hands out the same job again.
        """
        files = self._files
        failures: list[str] = []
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
            return await self.deletions.delete_orphans(await self._files.client.roots())
        except StaleBlockError:
            return False  # blocks of the old tree were reused; the next scan will read a newer one
        except ScoutfsError:
            self._files.client.counters.add("orphan_scan_error")
            raise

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
        """Delete all inodes that have been unlinked so far and that no node uses."""
        await self._files.kernel.prune_unlinked()
        await self._delete_queued()
        with suppress(ScoutfsError):  # the periodic tasks will log the error
            await self._queue_unused()
        await self._delete_queued()

    async def _queue_unused(self) -> None:
        for ino in await self.deletions.unused():
            self._files.dropped_inodes.add(ino)

    async def _delete_queued(self) -> None:
        """Wait for any batch in progress, and then delete the queued inodes.  Cancellation requeues the inodes."""
        queue = self._files.dropped_inodes
        async with self._deleting:
            inos = queue.take()
            try:
                await self.deletions.delete_all(inos)
            except ScoutfsError as error:
                if not self._files.client.abandoned:
                    self._log(logging.ERROR, f"deleting an inode failed: {error}")
            except trio.Cancelled:
                for ino in inos:
                    queue.add(ino)
                raise

    def _compact_delay(self) -> float:
        return self.compact_delay_ms / 1000

    def _scan_delay(self) -> float:
        return random.uniform(0.8, 1.2) * self.orphan_scan_delay_ms / 1000
