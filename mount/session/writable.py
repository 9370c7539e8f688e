"""File access in a cluster: cluster locks, transactions, background work and the state of Linux's caches."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any

import trio

from scoutfs.advice import forced_unmount_advice
from scoutfs.client.background.worker import Background
from scoutfs.client.connection.client import Client
from scoutfs.client.volume.held_locks import NoKernel, RevokedLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.data.allocation import Preallocation
from scoutfs.format.space import SpaceState
from scoutfs.format.uses import FileUse
from scoutfs.host.memory import usable_memory
from scoutfs.host.waiting import interpreted
from scoutfs.log import Log
from scoutfs.metadata.block_cache import cache_limit
from scoutfs.mount.control.running_options import RunningOptions
from scoutfs.mount.file_locks.handlers import LockHandlers
from scoutfs.mount.file_locks.lost import LockedFiles, granted_locks, lockable_files
from scoutfs.mount.file_locks.releases import Releases
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.lane import Lane
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.files import ReadWriteFiles
from scoutfs.mount.handlers.lost_changes import VOLUME, LostChanges
from scoutfs.mount.handlers.project_space import ProjectSpace
from scoutfs.mount.host.access_mode import MountMode
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.kernel_cache import growth
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.options import COMPACT_DELAY
from scoutfs.mount.session.kernel_connection import KernelConnection
from scoutfs.mount.session.preflight import Prepared

WRITE_BACK_REPORT_DELAY = 2.0
"""Seconds after which a leaving node reports that it is still writing back memory-mapped files."""
LOANS_TIMEOUT = 5.0
"""Seconds for which an unmount tries to free the blocks on loan.  Without a server, that could block forever."""
COMMIT_INTERVAL = 2.0
"""Seconds between commits on a mount that sync(2) does not reach.  This limits what a crash can lose."""

POLL_INTERVAL = 0.5
"""Seconds between two checks for failing commits during an unmount."""

_APPLIED_OPTIONS = (
    "ino_alloc_per_lock",
    "lock_idle_count",
    "metadata_cache_mb",
    "orphan_scan_delay_ms",
    COMPACT_DELAY.name,
)
"""Options that `option_changed` passes on to the parts of the node."""


class ReadWriteAccess:
    """Read-write implementation of `VolumeAccess`, which documents the members.  Create it before `client` runs.

    A mount with `ro` uses it too.  Linux then refuses changes, and `Call.writable` refuses those made by ioctl.

    report_damage: receives errors that do not fail a request
    lost_changes: changes that fences of earlier nodes of this mount have discarded
    """

    keeps_pages = True

    def __init__(
        self,
        prepared: Prepared,
        client: Client,
        kernel: KernelConnection,
        options: RunningOptions,
        report_damage: Report,
        lost_changes: LostChanges,
        log: Log,
    ) -> None:
        self._options = options
        self._kernel = kernel
        self._volume = prepared.volume
        self._file_locks = None if options.given.local_lock else client.share_file_locks(self._wait_for_releases)
        self._lock_handlers: LockHandlers | None = None
        self._client = VolumeClient(prepared.volume, client, log, self._use_of)
        self._background = Background(self._client, log)
        self.cache = KernelInodeCache(
            self._client,
            kernel.notifications,
            kernel.own_calls,
            self._end_loans,
            kernel.device,
            lambda: self.files.root.is_in_doubt(),
        )
        self.project_account = ProjectSpace(self._client).account
        self.files = ReadWriteFiles(
            self._client,
            self.cache,
            prepared.root,
            report_damage,
            log,
            acl=options.given.acl,
            device=kernel.device,
            preallocation=self._preallocation,
            needs_flush=self._file_locks is not None,
            lost_changes=lost_changes,
            mode=MountMode(kernel.is_read_only, kernel.is_noatime),
            may_recall=lambda: options.given.recall,
        )
        self.runner = self.files.runner
        self.waiters = self.runner.staging.waiters
        self.buffers = self.runner.buffers
        self.lane = Lane(self._client.volume.data, self.runner.tables, self._client.dirty_data.prepare_read)
        self.mapped = self.cache.pages.mapped
        self.space = self._client.transactions
        for name in _APPLIED_OPTIONS:
            self.option_changed(name, options[name])

    @property
    def has_releaser(self) -> bool:
        return SpaceState.HAS_RELEASER in self._client.space.state

    @property
    def waiting_for(self) -> str:
        return self._client.waiting_for

    @property
    def failing(self) -> str:
        return self._client.transactions.failing

    def oldest_write(self) -> float | None:
        if self.failing or not self._client.transactions.is_writing:
            return None
        return max(self._volume.meta.health.blocked_for, self._volume.data.health.blocked_for)

    def lock_handlers(self, callers: Callers, unanswered: Callable[[], list[Request]]) -> LockHandlers | None:
        if self._file_locks is None:
            return None
        releases = Releases(self._kernel.notifications, unanswered, self.waiters)
        self._lock_handlers = LockHandlers(self._file_locks, releases, self.files, callers)
        return self._lock_handlers

    async def list_locks(self) -> dict[str, Any] | None:
        return None if self._file_locks is None else await self._file_locks.listing()

    def metrics(self) -> dict[str, Any]:
        transactions = self._client.transactions
        commits = {
            "count": transactions.commits,
            "total_secs": round(transactions.commit_secs, 6),
            "intent_log_records": self._client.intent_log.records,
            "intent_log_problem": self._client.intent_log.problem or None,
            "age_secs": round(trio.current_time() - transactions.committed_at, 3),
        }
        groups = self._client.metrics()
        groups["caches"]["inodes"] = self.cache.count
        return {"commits": commits, **groups}

    def option_changed(self, name: str, value: int) -> None:
        if name == "lock_idle_count":
            self._client.locks.idle_count = value
        elif name == "metadata_cache_mb":
            self._client.resize_block_cache(cache_limit(value, usable_memory()))
        elif name == "orphan_scan_delay_ms":
            self._background.orphan_scan_delay_ms = value
        elif name == COMPACT_DELAY.name:
            self._background.compact_delay_ms = value
        elif name == "ino_alloc_per_lock":
            self._client.ino_pools.reset(value)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self._client.serve)
            nursery.start_soon(self._background.run)
            nursery.start_soon(interpreted, self.cache.run)
            nursery.start_soon(self.runner.staging.run)
            nursery.start_soon(interpreted, self.runner.access_times.run)
            if not self._kernel.is_fuseblk:
                nursery.start_soon(self._commit_often)
            task_status.started()

    async def refusal(self) -> str:
        try:
            if self._client.client.connected:
                await self._client.transactions.wait_open()
        except ScoutfsError as error:
            if self._client.transactions.is_refused:
                return str(error)
        return ""

    async def leave(self, report_delay: Callable[[str], None], *, is_in_use: bool) -> None:
        with trio.move_on_after(LOANS_TIMEOUT):
            await self.runner.backed.leave()
        if not is_in_use:
            self.cache.forget_all()
            self._client.serve_kernel(NoKernel())
        await self.files.store_access_times()
        # Without a server this would block silently.  The commit below waits too, but reports why.
        with trio.move_on_after(growth.INTERVAL):
            await self.cache.growth.flush()

        def report_unless_failing(text: str) -> None:
            if not self.failing:
                report_delay(text)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_failures, report_delay)
            await self._client.leave(report_unless_failing)
            nursery.cancel_scope.cancel()

    async def write_back_mappings(self, report_delay: Callable[[str], None]) -> list[int]:
        async def report() -> None:
            await trio.sleep(WRITE_BACK_REPORT_DELAY)
            report_delay(self.waiting_for or "memory-mapped files are being written back")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(report)
            unwritten = await self.cache.pages.drop_mappable()
            nursery.cancel_scope.cancel()
        return unwritten

    def record_losses(self, lost: LostChanges) -> int:
        inos = self._client.unsynced_inodes()
        for ino in inos:
            lost.add(ino)
        for link in self._client.unsynced_links():
            lost.add_name(link)
        if self._client.has_unsynced_quota_rules():
            lost.add(VOLUME)
        return len(inos)

    def end_waits(self) -> None:
        for waiter in self.waiters:
            self.cache.pages.wake_waiters(waiter.ino)

    def count_file_locks(self) -> int:
        return 0 if self._file_locks is None else len(self._file_locks.state.granted())

    def locked_files(self, open_files: Callable[[], Iterable[int]]) -> Awaitable[LockedFiles]:
        if self._file_locks is None:
            return lockable_files(open_files)
        return granted_locks(self._file_locks.state.granted)

    async def _commit_often(self) -> None:
        with suppress(ScoutfsError):  # the node was abandoned
            while True:
                await trio.sleep(COMMIT_INTERVAL)
                await self._client.sync()

    async def _report_failures(self, report_delay: Callable[[str], None]) -> None:
        last = ""
        while True:
            if self.failing and self.failing != last:
                last = self.failing
                report_delay(f"{last}; {forced_unmount_advice('the cause cannot be repaired')}")
            await trio.sleep(POLL_INTERVAL)

    async def _wait_for_releases(self, ino: int) -> None:
        assert self._lock_handlers is not None, "the handlers exist before the client runs"
        await self._lock_handlers.wait_for_releases(ino)

    async def _end_loans(self, lock: RevokedLock, first: int) -> None:
        await self.runner.backed.end_under(lock, first)

    def _use_of(self, ino: int) -> FileUse:
        return self.runner.access_times.use_of(ino)

    def _preallocation(self) -> Preallocation:
        options = self._options
        return _preallocation(options["data_prealloc_blocks"], options["data_prealloc_contig_only"])


@lru_cache(maxsize=1)  # each write asks for it
def _preallocation(blocks: int, contig_only: int) -> Preallocation:
    return Preallocation(blocks, bool(contig_only))
