"""Execution of operations on file data, which may first have to finish a truncate or wait for offline data."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Concatenate, Protocol

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.data.allocation import Preallocation
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.errors import TruncatePending
from scoutfs.files.inode import SIZE_MAX
from scoutfs.files.inode_item import InodeItem
from scoutfs.host.event_loop import next_turn
from scoutfs.log import Log
from scoutfs.mount.fuse.buffers import ReplyBuffers
from scoutfs.mount.fuse.prefetch import Prefetcher
from scoutfs.mount.handlers.access_times import AccessTimes
from scoutfs.mount.handlers.backed_pages import BackedPages
from scoutfs.mount.handlers.extent_tables import ExtentTables
from scoutfs.mount.handlers.loss_reports import report_loss
from scoutfs.mount.handlers.lost_changes import LostChanges
from scoutfs.mount.handlers.staging import StagingWaits
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits
from scoutfs.mount.handlers.write_order import WriteOrder
from scoutfs.mount.host.access_mode import DEFAULT_MODE, MountMode
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache


class Executor(Protocol):
    """Object that runs operations: the volume client, or a lock that is being revoked."""

    async def run[**P, Result](
        self, operation: Callable[Concatenate[WriteBatch, P], Result], *a: P.args, **k: P.kwargs
    ) -> Result:
        """Call `operation` with a write batch and the given arguments, and return its result."""


class OperationRunner:
    """Runner for operations on file data.

    It finishes any pending truncate first, and waits for offline data to be staged.  Operations on names and attributes
    need neither, and go to the client directly.

    device: MAJOR:MINOR of the mount
    lost_changes: changes that earlier fences have discarded
    may_recall: returns False while the mount has the option `norecall`
    """

    def __init__(
        self,
        client: VolumeClient,
        cache: KernelInodeCache,
        log: Log,
        preallocation: Callable[[], Preallocation] = Preallocation,
        device: str = "",
        lost_changes: LostChanges | None = None,
        mode: MountMode = DEFAULT_MODE,
        may_recall: Callable[[], bool] = lambda: True,
    ) -> None:
        self.lost_changes = lost_changes or LostChanges()
        self.report_loss = partial(report_loss, client, self.lost_changes)
        """Function that raises ChangesLost for changes discarded by a fence.  Every kind of sync must call it.

        See `loss_reports.report_loss`.
        """
        self.client = client
        self.cache = cache
        self.preallocation = preallocation
        self.backed = BackedPages(client, cache, self.upkeep, device, log)
        self.access_times = AccessTimes(client, cache, mode)
        self.staging = StagingWaits(client, cache, self.backed, log, may_recall)
        self.tables = ExtentTables(client)
        self.write_order = WriteOrder()
        self.buffers = ReplyBuffers()
        self.prefetcher = Prefetcher(self.buffers, client.dirty_data.read)
        self.linkable: set[int] = set()
        """O_TMPFILE files that the kernel still holds, and that have never had a link.

        Only they may be linked without having a name.  The kernel's own check is not enough, because another node may
        have removed the last link of a file.
        """

    async def run[**P, Result](
        self, operation: Callable[Concatenate[WriteBatch, P], Result], *a: P.args, **k: P.kwargs
    ) -> Result:
        """Run an operation on the volume client, finishing any pending truncate first."""
        return await self.run_through(self.client, operation, *a, **k)

    async def upkeep[Result](self, operation: Callable[..., Result], ino: int, *arguments: Any) -> Result:
        """Run a housekeeping operation on a file, whose changes are invisible to programs."""
        return await self.run(self.client.upkeep.run, operation, ino, *arguments)

    async def run_through[**P, Result](
        self,
        through: Executor,
        operation: Callable[Concatenate[WriteBatch, P], Result],
        *a: P.args,
        **k: P.kwargs,
    ) -> Result:
        """Run an operation on the executor `through`, finishing any pending truncate first.  Raises OfflineError."""
        while True:
            try:
                return await through.run(operation, *a, **k)
            except TruncatePending as pending:
                await self._finish_truncate(through, pending.ino)

    async def truncate(
        self,
        ino: int,
        size: int,
        caller: Caller,
        pid: int,
        and_then: Callable[[Executor], Awaitable[InodeItem]] | None = None,
    ) -> InodeItem:
        """Set the size of a file and free its blocks past EOF; return the updated inode.

        ino: number of the inode
        size: new size in bytes
        pid: thread of the caller
        and_then: further change to the inode, made under the same lock

        The kernel blocks write-back of the file until the reply, and a revocation may be waiting for that write-back.
        In that case the truncate runs under the revoked lock.
        """

        async def change(through: Executor) -> InodeItem:
            old_size = await self.run_through(through, _resize, ino, size, caller)
            self.cache.resized(ino, size)
            if size <= old_size:
                await self._finish_truncate(through, ino)
            if and_then is not None:
                return await and_then(through)
            return await through.run(WriteBatch.open, ino)

        locks = KernelLocks(pid, (0, SIZE_MAX), inode=True)
        try:
            return await self.staging.once_staged(
                Waits.CHANGE_SIZE, locks, partial(self.cache.pages.run_admitted, ino, change)
            )
        except BaseException:
            # The kernel keeps the old size after a failure, but the file may already have the new one.
            self.cache.changed(ino)
            raise

    @staticmethod
    async def _finish_truncate(through: Executor, ino: int) -> None:
        while not await through.run(finish_truncate, ino):
            await next_turn()


def _resize(batch: WriteBatch, ino: int, size: int, caller: Caller) -> int:
    """Set the size of a file, and return its previous size."""
    old_size = batch.open(ino).size
    set_size(batch, ino, size, caller)
    return old_size
