"""Steps by which a fenced node makes way for its successor (docs/design.md#rejoining).

`scoutfs.client.node_lifecycle` decides the order of the steps.  Until they are done, the fenced node answers the
kernel: it serves the files of `.scoutfs`, and fails all other requests with EIO.
"""

from __future__ import annotations

import errno
import logging
import math
from functools import partial

import trio

from scoutfs.client.connection.discovery import has_left
from scoutfs.client.node_lifecycle import RETRY_INTERVAL, Step
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import SIZE_MAX
from scoutfs.format.block import FormatError
from scoutfs.host.workers import Tier, offload
from scoutfs.log import RepeatFilter
from scoutfs.mount.callers.threads import all_threads
from scoutfs.mount.control.control_dentry import ControlDentry
from scoutfs.mount.control.listener import ControlListener
from scoutfs.mount.file_locks.lost import LostLocks, holders_text
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.session.access import VolumeAccess
from scoutfs.mount.session.carried_state import Loss
from scoutfs.mount.session.context import MountContext
from scoutfs.mount.session.dispatch import Operations
from scoutfs.mount.session.participation import Participation
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.retirement import Retirement
from scoutfs.mount.session.steps import StepFunction, StepRunner

POLL_INTERVAL = 0.2
"""Seconds between two checks of a condition."""
COMMANDS_INTERVAL = 0.5
"""Seconds between two checks for a waiting umount command."""
PAGES_TIMEOUT = 10.0
"""Seconds for the kernel to drop the pages of open files.  A user can keep a page locked forever."""
HOLDERS_INTERVAL = 2.0
"""Seconds between two searches for the holders of lost file locks.  Each one reads all descriptors of the host."""
DRAIN_TIMEOUT = 3.0
"""Seconds for the last requests of a node to be answered, and again for their replies to be written."""
DRAIN_POLL = 0.005

_DETACHED = "its directory was unmounted: stop the programs that still use it"


class Rejoining:
    """Steps that shut down a fenced node and prepare its successor.

    session_over: set when the node has stopped reading FUSE requests
    """

    def __init__(
        self,
        mount: MountContext,
        resources: NodeResources,
        steps: StepRunner,
        participation: Participation,
        access: VolumeAccess,
        operations: Operations,
        retirement: Retirement,
        control: ControlDentry,
        commands: ControlListener,
        session_over: trio.Event,
    ) -> None:
        self.successor: NodeResources | None = None
        """Resources of the next node, once the step REGISTER has succeeded."""
        self._successor_turn = trio.CapacityLimiter(1)
        """Limiter for the threads that set `successor`.  A thread keeps its token even if its step is cancelled."""
        self._mount = mount
        self._log = mount.log
        self._resources = resources
        self._steps = steps
        self._participation = participation
        self._access = access
        self._operations = operations
        self._retirement = retirement
        self._control = control
        self._commands = commands
        self._session_over = session_over
        self._lost_locks = LostLocks(mount.kernel.device, partial(access.locked_files, operations.open_files))
        self._registration_errors = RepeatFilter(mount.log)

    def functions(self) -> dict[Step, StepFunction]:
        """Return the implementations of the steps."""
        return {
            Step.STOP_WRITERS: self._stop_writers,
            Step.AWAIT_IO: self._await_io,
            Step.AWAIT_LOCK_HOLDERS: self._await_lock_holders,
            Step.DROP_CACHES: self._drop_caches,
            Step.AWAIT_RECLAIM: self._await_reclaim,
            Step.PAUSE: self._pause,
            Step.RECHECK_LOCK_HOLDERS: self._await_lock_holders,
            Step.REGISTER: self._register,
            Step.BACK_OFF: trio.sleep_forever,
            Step.AWAIT_COMMANDS: self._await_commands,
            Step.STOP_SERVING: self._stop_serving,
            Step.WITHDRAW: self._withdraw,
        }

    def record_fence(self, reason: str) -> str:
        """Record the changes, open files and file locks lost in a fence, and return a log message.

        Call this before any request fails.
        """
        carried = self._mount.carried
        carried.lost_changes.fenced(tid for _, tid in all_threads())
        loss = Loss(
            unsynced_files=self._access.record_losses(carried.lost_changes),
            open_files=len(self._operations.open_files()),
            file_locks=self._access.count_file_locks(),
        )
        carried.record_fence(reason, loss)
        until = "has rejoined the cluster" if self._mount.options.given.rejoins else "is unmounted and mounted again"
        return f"{reason}: all requests fail until it {until}; {loss}"

    async def watch_for_fence(self) -> None:
        """Wait for a fence.  Then stop everything that still acts in the node's name, even if the node is leaving."""
        await self._participation.client.ended.wait()
        self._participation.kill_member()
        number = self._mount.options.given.lost_lock_signal
        if number is not None and (signaled := await self._lost_locks.signal_holders(number)):
            self._log(logging.WARNING, f"sent {number.name} for the lost file locks to {holders_text(signaled)}")
        self._steps.fenced(wants_slot=self._participation.wants_slot)

    async def _stop_writers(self) -> None:
        self._waits("for its I/O to complete")
        await self._participation.await_writers()

    async def _await_io(self) -> None:
        volume = self._resources.prepared.volume
        while volume.meta.health.pending or volume.data.health.pending:
            await trio.sleep(POLL_INTERVAL)

    async def _await_lock_holders(self) -> None:
        """Wait until no program believes that it holds a file lock, and meanwhile name the programs that do.

        Such a program would open files by name through the successor, and change them under the lock's new holder.
        """
        carried = self._mount.carried
        messages = RepeatFilter(self._log)
        search_at = -math.inf
        while not await self._lost_locks.are_all_released():
            if trio.current_time() >= search_at:
                carried.lock_holders = await self._lost_locks.holders()
                text = (
                    "for programs to give up their lost file locks; stop these processes and their children, and the"
                    f" node rejoins by itself: {holders_text(carried.lock_holders)}"
                )
                self._waits(text)
                messages.changed("locks", logging.WARNING, f"cannot rejoin yet: waiting {text}")
                search_at = trio.current_time() + HOLDERS_INTERVAL
            await trio.sleep(POLL_INTERVAL)
        carried.lock_holders = []

    async def _drop_caches(self) -> None:
        """Leave nothing in the kernel's caches that the successor would mistake for its own."""
        self._waits("for the kernel to drop its caches")
        cache = self._access.cache
        open_files = self._operations.open_files
        with trio.move_on_after(PAGES_TIMEOUT):
            notifications = BlockingNotifications(self._mount.kernel.notifications)
            await notifications.invalidate_pages([(ino, 0, SIZE_MAX) for ino in open_files()])
        messages = RepeatFilter(self._log)
        while True:
            await cache.invalidate_all()
            # Repeated for files that have been closed meanwhile, since the kernel cannot always evict their inodes.
            with trio.move_on_after(PAGES_TIMEOUT):
                await cache.spare_closed_files()
            inos = {*open_files(), *cache.left_behind().files}
            if await offload(self._retirement.retire, inos, tier=Tier.REQUEST):
                return
            text = "for its open files to be closed, because its directory is covered or unmounted"
            self._waits(text)
            messages.changed("files", logging.WARNING, f"cannot rejoin yet: waiting {text}")
            await trio.sleep(RETRY_INTERVAL)

    async def _await_reclaim(self) -> None:
        self._waits("for the leader to reclaim it")
        while not await offload(has_left, self._resources.prepared.volume, self._resources.rid):
            await trio.sleep(POLL_INTERVAL)

    async def _pause(self) -> None:
        self._waits(f"{self._steps.lifecycle.pause:.0f} s, because it was fenced again")
        try:
            await trio.sleep_forever()
        finally:
            self._waits("for its devices")

    async def _register(self) -> bool:
        try:
            if not self._mount.kernel.may_be_shown():
                raise ScoutfsError(_DETACHED, errno.ENOENT)
            await offload(self._register_successor, limiter=self._successor_turn)
        except (ScoutfsError, FormatError) as error:
            self._waits(f"for its devices: {error}")
            self._registration_errors.changed("rejoin", logging.INFO, f"cannot rejoin yet, retrying: {error}")
            return False
        return True

    def _register_successor(self) -> None:
        """Set `successor`.  Blocks.  A return value would be lost if an unmount cancelled the step."""
        self.successor = self._resources.successor(self._mount.options.given, self._mount.host.io, self._log)

    async def _await_commands(self) -> None:
        await self._control.release()
        while self._commands.has_followers.is_set() or self._operations.is_unmounted:
            await trio.sleep(COMMANDS_INTERVAL)

    async def _stop_serving(self) -> None:
        operations = self._operations
        self._mount.kernel.stop_serving()
        with trio.move_on_after(DRAIN_TIMEOUT):
            await self._session_over.wait()
        for request in operations.inflight.pending():
            request.scope.cancel()
        await self._session_over.wait()
        with trio.move_on_after(DRAIN_TIMEOUT):
            while not operations.direct.is_idle:
                await trio.sleep(DRAIN_POLL)
        self._mount.carried.take_from(operations, self._access.cache, self._steps.lifecycle.pause)

    async def _withdraw(self) -> None:
        """Withdraw the successor.  If an unmount cancelled REGISTER, first wait for the thread of that step."""
        if self.successor is not None or self._successor_turn.borrowed_tokens:
            await offload(self._withdraw_successor, limiter=self._successor_turn)

    def _withdraw_successor(self) -> None:
        successor, self.successor = self.successor, None
        if successor is not None:
            successor.withdraw()

    def _waits(self, text: str) -> None:
        self._steps.rejoining_text = f"; it is waiting {text}"
