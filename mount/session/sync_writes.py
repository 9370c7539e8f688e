"""Answers to the writes of the sync page, which stand for sync(2) and syncfs(2) before Linux 6.18.

A sync writes the page if it is dirty, and in any case waits until no write of it is in progress.  For each write, the
node first dirties the page again, then commits, and then answers.  So a sync always finds the page either dirty, or
under a write whose commit has not begun.  Periodic write-back looks the same, and costs nothing on an idle node.

A write names no caller, and Linux passes its error to the first syncfs(2) that looks for one, however much later.
"""

import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.workers import Tier, offload
from scoutfs.log import Log
from scoutfs.mount.callers.processes import lineage
from scoutfs.mount.callers.threads import in_own_thread, syncfs_callers
from scoutfs.mount.handlers.lost_changes import VOLUME, LostChanges
from scoutfs.mount.host.sync_page import SyncPage
from scoutfs.mount.session import syncing
from scoutfs.mount.session.dispatch import Operations

POLL_INTERVAL = 0.002
"""Seconds between two checks for the end of the write-back of mappings."""


class SyncWrites:
    """Task that answers the writes of a mount's sync page, across all its nodes.

    serving: returns the handlers of the node that answers the kernel
    read_queue: see `Notifications.read_queue`
    """

    def __init__(
        self,
        page: SyncPage,
        serving: Callable[[], Operations],
        read_queue: Callable[[int], Awaitable[None]],
        log: Log,
    ) -> None:
        self._page = page
        self._serving = serving
        self._read_queue = read_queue
        self._log = log
        self._has_failed = False
        """True if the last commit has failed, so that Linux may still keep its error."""
        self._is_overdue = False
        """True while a commit that has timed out is still pending.  Further writes then fail at once, because one
        sync can wait for three of them in a row."""

    async def run(self) -> None:
        """Answer writes until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._page.next_write()
                    self._page.answer(await self._handle_write(nursery))
        finally:
            # umount(2) writes the page once more after DESTROY.  After an abort, no sync can succeed.
            self._page.answer_all(self._serving().is_unmounted)

    async def _handle_write(self, nursery: trio.Nursery) -> bool:
        """Do the work of a sync.  Return True if the write succeeds."""
        try:
            await self._in_time("dirty the page of its loop device", self._page.dirty)
            await self._commit(nursery)
            if self._has_failed:
                # The changes are durable now, so the earlier error is no longer true for any caller.
                await self._in_time("reset its loop device", self._page.forget_failure)
        except Exception as error:  # noqa: BLE001 - as for any request, the node must survive
            if not isinstance(error, OSError | ScoutfsError):
                self._serving().errors.unexpected("sync", error)
            self._has_failed = True
            return False
        self._has_failed = False
        return not await _must_report(self._serving().lost_changes)

    async def _in_time(self, action: str, call: Callable[[], None]) -> None:
        """Make a call on the page.  Raises OSError.

        Memory compaction may keep the page locked until its write has ended, so the call needs a timeout.
        """
        try:
            with trio.move_on_after(syncing.TIMEOUT):
                return await offload(call, tier=Tier.REQUEST)
            raise TimeoutError(errno.ETIMEDOUT, "the page stays locked")
        except OSError as error:
            self._log(logging.ERROR, f"sync may not reach this mount, which cannot {action}: {error.strerror}")
            raise

    async def _commit(self, nursery: trio.Nursery) -> None:
        """Commit everything, including the stores to mappings.  Raises OSError and ScoutfsError."""
        if self._is_overdue:
            raise TimeoutError
        operations = self._serving()
        # Not the access times: storing them at each periodic write-back would take locks from other readers.
        await operations.files.finish_deletions()
        try:
            await operations.commit_in_time("sync or write-back", partial(self._commit_with_stores, operations))
        except TimeoutError:
            self._is_overdue = True
            nursery.start_soon(self._finish_commit, operations)
            raise

    async def _finish_commit(self, operations: Operations) -> None:
        with contextlib.suppress(OSError, ScoutfsError):
            await operations.files.sync()
        self._is_overdue = False

    async def _commit_with_stores(self, operations: Operations) -> None:
        """Commit, also the write-back of mappings, which these kernels start for a sync, but do not wait for."""
        # A store to an offline file can wait beyond the timeout, and must not hold up the other changes.
        await operations.files.sync()
        # Twice, because Linux holds back the write of a page until an earlier one of the same page has been answered.
        for _ in range(2):
            for ino in operations.open_files():
                await self._read_queue(ino)
            writes = _write_backs(operations)
            while writes := writes & _write_backs(operations):
                await trio.sleep(POLL_INTERVAL)
        await operations.files.sync()


def _write_backs(operations: Operations) -> set[int]:
    return {request.unique for request in operations.inflight.pending() if request.name == "write" and request.pages}


async def _must_report(lost: LostChanges) -> bool:
    """Return True if a thread is in syncfs(2) that has not yet been told of the changes that a fence discarded."""
    if VOLUME not in lost:
        return False
    with trio.move_on_after(syncing.TIMEOUT):
        told = [lost.tell([VOLUME], [tid, *lineage(tid)]) for tid in await in_own_thread(syncfs_callers)]
        return any(told)
    return True
