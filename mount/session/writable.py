"""Parts of a writable mount: volume client, background work and kernel cache state."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from scoutfs.advice import forced_unmount_advice
from scoutfs.client.background.worker import Background
from scoutfs.client.connection.client import Client
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.data.allocation import Preallocation
from scoutfs.log import Log
from scoutfs.mount.control.metrics import Commits
from scoutfs.mount.control.tree import RunningOptions
from scoutfs.mount.file_locks.handlers import LockHandlers
from scoutfs.mount.file_locks.releases import Releases
from scoutfs.mount.fuse.free_space import OwnSpace
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.kernel_cache import growth
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.options import COMPACT_DELAY
from scoutfs.mount.readwrite.files import ReadWriteFiles
from scoutfs.mount.readwrite.lost_changes import VOLUME, LostChanges
from scoutfs.mount.readwrite.project_space import ProjectSpace
from scoutfs.mount.readwrite.runner import OperationRunner
from scoutfs.storage.volume import Volume

LOANS_TIMEOUT = 5.0
"""Seconds for which an unmount tries to free the blocks on loan; without a server that may block."""
COMMIT_INTERVAL = 2.0
"""Seconds between commits if sync(2) does not reach the mount, so that little is lost."""

POLL_INTERVAL = 0.5
"""Seconds between two checks for failing commits during an unmount."""


class ReadWriteAccess:
    """Volume that the mount may change.  Create it before `client` runs.

    client: connection to the servers
    notifications: invalidations for the kernel
    options: current values of the mount options
    is_synced: the kernel passes on sync(2), so that commits can be rare
    """

    def __init__(
        self,
        volume: Volume,
        client: Client,
        notifications: Notifications,
        options: RunningOptions,
        log: Log,
        *,
        is_synced: bool = False,
    ) -> None:
        self._options, self._log, self._is_synced, self.notifications = options, log, is_synced, notifications
        self.file_locks = None if options.given.local_lock else client.share_file_locks()
        self._client = VolumeClient(volume, client, log)
        self._background = Background(self._client, log)
        self.cache = KernelInodeCache(self._client, notifications)
        self.project_space = ProjectSpace(self._client)
        self._files: ReadWriteFiles | None = None
        self._client.ino_pools.reset(options["ino_alloc_per_lock"])
        self.option_changed("lock_idle_count")
        self.option_changed("orphan_scan_delay_ms")
        self.option_changed(COMPACT_DELAY.name)

    @property
    def waiting_for(self) -> str:
        """Reasons why requests are blocked; empty if there are none."""
        return self._client.waiting_for

    @property
    def space(self) -> OwnSpace:
        """Changes of the free space by this mount."""
        return self._client.transactions

    @property
    def commits(self) -> Commits:
        """Commits of this mount."""
        return self._client.transactions

    def metrics(self) -> dict[str, dict[str, int]]:
        """Return the numbers of locks and the sizes of the caches for `.scoutfs/metrics`."""
        found = self._client.metrics()
        found["caches"]["inodes"] = self.cache.count
        return found

    @property
    def failing(self) -> str:
        """Reason why commits fail; empty if they do not."""
        return self._client.transactions.failing

    def record_losses(self, lost: LostChanges) -> int:
        """Record the uncommitted changes as lost; return the number of files and directories that have any."""
        inos = self._client.unsynced_inodes()
        for ino in inos:
            lost.add(ino)
        for link in self._client.unsynced_links():
            lost.add_name(link)
        if self._client.has_unsynced_quota_rules():
            lost.add(VOLUME)
        return len(inos)

    async def refusal(self) -> str:
        """Wait for the first transaction; return the reason if the server refuses it.  Does not wait for a server."""
        try:
            if self._client.client.connected:
                await self._client.transactions.wait_open()
        except ScoutfsError as error:
            return str(error) if self._client.transactions.is_refused else ""
        return ""

    def files(
        self, root: RootDirectory, report: Report, device: str, lost_changes: LostChanges, *, acl: bool
    ) -> ReadWriteFiles:
        """Return the handlers of requests for files; `device` is MAJOR:MINOR of the mount."""
        self._files = ReadWriteFiles(
            self._client,
            self.cache,
            root,
            report,
            self._log,
            acl=acl,
            device=device,
            preallocation=self._preallocation,
            needs_flush=self.file_locks is not None,
            lost_changes=lost_changes,
        )
        return self._files

    def lock_handlers(self, callers: Callers, pending: Callable[[], list[Request]]) -> LockHandlers | None:
        """Return the handlers of lock requests, None with `local_lock`; `files` must have been called.

        pending: returns the requests in flight
        """
        assert self._files is not None
        if self.file_locks is None:
            return None
        releases = Releases(self.notifications, pending, self.runner.staging.waiters)
        return LockHandlers(self.file_locks, releases, self._files, callers)

    @property
    def runner(self) -> OperationRunner:
        """Runner for operations on file data; `files` must have been called."""
        assert self._files is not None
        return self._files.runner

    def option_changed(self, name: str) -> None:
        """Apply the new value of an option."""
        if name == "lock_idle_count":
            self._client.locks.idle_count = self._options[name]
        elif name == "orphan_scan_delay_ms":
            self._background.orphan_scan_delay_ms = self._options[name]
        elif name == COMPACT_DELAY.name:
            self._background.compact_delay_ms = self._options[name]
        elif name == "ino_alloc_per_lock":
            self._client.ino_pools.reset(self._options[name])

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled; the client must run concurrently."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._client.serve)
            nursery.start_soon(self._background.run)
            nursery.start_soon(self.cache.run)
            if self._files is not None:
                nursery.start_soon(self._files.runner.staging.run)
            if not self._is_synced:
                nursery.start_soon(self._commit_often)
            task_status.started()

    async def _commit_often(self) -> None:
        with suppress(ScoutfsError):  # the mount was abandoned
            while True:
                await trio.sleep(COMMIT_INTERVAL)
                await self._client.sync()

    async def leave(self, report_delay: Callable[[str], None]) -> None:
        """Commit the last changes and send the farewell, after the last request of the kernel.

        report_delay: receives the reason of a delay, and the remedy if commits fail
        """
        if self._files is not None:
            with trio.move_on_after(LOANS_TIMEOUT):
                await self._files.runner.backed.leave()
        self.cache.forget_all()
        with trio.move_on_after(growth.INTERVAL):  # `leave` waits for a missing server, and says so
            await self.cache.growth.flush()

        def explain(text: str) -> None:
            # failing commits are the only relevant reason
            if not self.failing:
                report_delay(text)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_failures, report_delay)
            await self._client.leave(explain)
            nursery.cancel_scope.cancel()

    async def _report_failures(self, report_delay: Callable[[str], None]) -> None:
        last = ""
        while True:
            if self.failing and self.failing != last:
                last = self.failing
                report_delay(f"{last}; {forced_unmount_advice('the cause cannot be repaired')}")
            await trio.sleep(POLL_INTERVAL)

    def _preallocation(self) -> Preallocation:
        options = self._options
        return Preallocation(options["data_prealloc_blocks"], bool(options["data_prealloc_contig_only"]))
