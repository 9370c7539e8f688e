"""Steps of a mount from a fence to its next life (docs/design.md#rejoining).

Until they are done, the ended life answers the kernel: with EIO, and with the files of `.scoutfs`.
"""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from scoutfs.client.connection.discovery import has_left
from scoutfs.client.node_lifecycle import VOTE_TIMEOUT, next_pause
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import SIZE_MAX
from scoutfs.format.block import FormatError
from scoutfs.host.workers import Tier, offload
from scoutfs.log import RepeatFilter
from scoutfs.mount.control.state import NodeView
from scoutfs.mount.file_locks.lost import LostLocks, granted_locks, holders_text, local_locks, lockable_files
from scoutfs.mount.fuse.notify import BlockingNotifications, Notifications
from scoutfs.mount.host.threads import all_threads
from scoutfs.mount.session.carried_state import CarriedState, Loss
from scoutfs.mount.session.dispatch import Operations
from scoutfs.mount.session.kernel_connection import KernelConnection
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.retirement import Retirement
from scoutfs.mount.session.writable import ReadWriteAccess

POLL_INTERVAL = 0.2
"""Seconds between two checks of a condition."""
RETRY_INTERVAL = 1.0
"""Seconds between two attempts to open the devices."""
PAGES_TIMEOUT = 10.0
"""Seconds for the kernel to drop the pages of open files: a user can keep a page locked."""
HOLDERS_INTERVAL = 2.0
"""Seconds between two searches for the holders of lost file locks, each of which reads all descriptors of the host."""
_DETACHED = "its directory was unmounted: stop the programs that still use it"


class Rejoining:
    """The end of one life.

    successor: blocking function that ends the life and returns the next one, see `NodeResources.successor`
    """

    def __init__(
        self,
        view: NodeView,
        operations: Operations,
        writing: ReadWriteAccess | None,
        carried: CarriedState,
        attached: KernelConnection,
        successor: Callable[[], NodeResources],
    ) -> None:
        self._view, self._operations, self._writing, self._carried = view, operations, writing, carried
        self._attached, self._successor, self._options = attached, successor, view.options.given
        self._begun = trio.current_time()
        file_locks = None if writing is None else writing.file_locks
        self._granted_locks = None if file_locks is None else file_locks.state.granted
        if self._granted_locks is not None:
            locked_files = partial(granted_locks, self._granted_locks)
        elif writing is not None:
            locked_files = partial(lockable_files, operations.open_files)
        else:
            locked_files = partial(local_locks, attached.device, operations.open_files)
        self._lost_locks = LostLocks(attached.device, locked_files)

    def ended(self, reason: str) -> str:
        """Record what the life has lost; return the line for the log."""
        lost_changes = self._carried.lost_changes
        lost_changes.fenced(tid for _, tid in all_threads())
        unsynced = 0 if self._writing is None else self._writing.record_losses(lost_changes)
        locks = [] if self._granted_locks is None else self._granted_locks()
        loss = Loss(unsynced, len(self._operations.open_files()), len(locks))
        self._carried.ended(reason, loss)
        until = "has rejoined the cluster" if self._options.rejoins else "is unmounted and mounted again"
        return f"{reason}: all requests fail until it {until}; {loss}"

    async def signal_lock_holders(self) -> None:
        """Send the signal of the option `lost_lock_signal`, after `ended`."""
        number = self._options.lost_lock_signal
        if number is not None and (signaled := await self._lost_locks.signal_holders(number)):
            self._view.log(logging.WARNING, f"sent {number.name} for the lost file locks to {holders_text(signaled)}")

    async def next_life(self, stop_writers: Callable[[], Awaitable[None]], *, is_member: bool) -> NodeResources:
        """Wait until the mount may join the cluster again, and return its next life.

        stop_writers: returns when the member and the check of the key have ended
        """
        volume, carried = self._view.volume, self._carried
        carried.pause = next_pause(carried.pause, carried.fences, trio.current_time() - self._begun)
        not_before = trio.current_time() + carried.pause

        self._waits("for its I/O to complete")
        await stop_writers()
        while volume.meta.health.pending or volume.data.health.pending:
            await trio.sleep(POLL_INTERVAL)
        # Before the inodes are retired: Linux does not tell us when a process closes a descriptor of a retired one.
        await self._await_lock_holders()
        self._waits("for the kernel to drop its caches")
        await self._drop_caches()
        self._waits("for the leader to reclaim it")
        with trio.move_on_after(VOTE_TIMEOUT if is_member else math.inf):
            while not await offload(has_left, volume, self._view.rid):
                await trio.sleep(POLL_INTERVAL)
        self._waits(f"{carried.pause:.0f} s, because it was fenced again")
        await trio.sleep_until(not_before)
        self._waits("for its devices")
        failures = RepeatFilter(self._view.log)
        while True:
            # again: where Linux keeps the locks, it grants them even now
            await self._await_lock_holders()
            try:
                if not self._attached.may_be_shown():
                    raise ScoutfsError(_DETACHED, errno.ENOENT)
                return await offload(self._successor)
            except (ScoutfsError, FormatError) as error:
                self._waits(f"for its devices: {error}")
                failures.changed("rejoin", logging.INFO, f"cannot rejoin yet, retrying: {error}")
            await trio.sleep(RETRY_INTERVAL)

    async def _await_lock_holders(self) -> None:
        """Wait until no program believes that it holds a lock, and meanwhile name those that do.

        Such a program would open files by name on the next life, and change them under the lock's present holder.
        """
        messages = RepeatFilter(self._view.log)
        search_at = -math.inf
        while not await self._lost_locks.are_given_up():
            if trio.current_time() >= search_at:
                holders = self._carried.lock_holders = await self._lost_locks.holders()
                text = (
                    "for programs to give up their lost file locks; stop these processes and their children, and the"
                    f" node rejoins by itself: {holders_text(holders)}"
                )
                self._waits(text)
                messages.changed("locks", logging.WARNING, f"cannot rejoin yet: waiting {text}")
                search_at = trio.current_time() + HOLDERS_INTERVAL
            await trio.sleep(POLL_INTERVAL)
        self._carried.lock_holders = []

    async def _drop_caches(self) -> None:
        """Leave the kernel nothing that the next life would take for its own."""
        cache = None if self._writing is None else self._writing.cache
        files = self._operations.open_files()
        with trio.move_on_after(PAGES_TIMEOUT):
            notifications = BlockingNotifications(Notifications(self._attached.fuse))
            await notifications.invalidate_pages([(ino, 0, SIZE_MAX) for ino in files])
        if cache is not None:
            await cache.invalidate_all()
            with trio.move_on_after(PAGES_TIMEOUT):
                await cache.spare_closed_files()
        retirement = Retirement(self._attached.probe_size, (lambda ino: None) if cache is None else cache.remember)
        self._operations.retiring, failures = retirement.entry, RepeatFilter(self._view.log)
        while True:
            inos = {*self._operations.open_files(), *(() if cache is None else cache.left_behind().files)}
            if await offload(retirement.retire, inos, tier=Tier.REQUEST):
                return
            self._waits(text := "for its open files to be closed, because its directory is covered or unmounted")
            failures.changed("files", logging.WARNING, f"cannot rejoin yet: waiting {text}")
            await trio.sleep(RETRY_INTERVAL)
            if cache is not None:
                await cache.invalidate_all()

    def _waits(self, text: str) -> None:
        self._view.rejoining = f"; it is waiting {text}"
