"""The node: one participant in the cluster, with one rid (spec 02 §1.3).

`wiring.build_node` builds it.  `Node.run` runs its tasks until it has left, or has been replaced after a fence.
"""

import logging
import signal
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import trio

from scoutfs.client.connection.renewals import Renewals
from scoutfs.client.node_lifecycle import Departure, Step
from scoutfs.host.workers import offload
from scoutfs.mount.control.caller_load import CallerLoad
from scoutfs.mount.control.control_dentry import ControlDentry
from scoutfs.mount.control.tree import Directory
from scoutfs.mount.fuse.free_space import FreeSpace
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.handlers.loss_reports import LOSS_TEXT, has_unreported_loss
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.ioctl.recalls import RecallRelay
from scoutfs.mount.session.access import VolumeAccess
from scoutfs.mount.session.context import MountContext
from scoutfs.mount.session.dispatch import Operations
from scoutfs.mount.session.expiry import invalidate_without_lease
from scoutfs.mount.session.frontend import Frontend, Frontends
from scoutfs.mount.session.leaving import Leaving
from scoutfs.mount.session.participation import Participation
from scoutfs.mount.session.rejoining import Rejoining
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.startup import MountCommand, MountFailure, Startup
from scoutfs.mount.session.steps import StepRunner
from scoutfs.waits import SAMPLE_INTERVAL, NewWaits, Waits, waits_text

HOLD_INTERVAL = 0.5
"""Seconds between attempts to claim the devices while another mount has claimed them exclusively."""


@dataclass(frozen=True, slots=True)
class MountOutcome:
    """Result of a mount.

    is_clean: True if its last node has left so that no leader has to fence it
    failure: None if the mount process exits with success
    """

    is_clean: bool
    failure: MountFailure | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """Node whose directory is attached.  Use it only in the event loop in which it was built.

    listening: control socket, None if it could not be created
    waits: returns the current waits of the node and its member
    """

    mount: MountContext
    resources: NodeResources
    participation: Participation
    access: VolumeAccess
    operations: Operations
    free_space: FreeSpace
    relay: RecallRelay
    control: ControlDentry
    control_directory: Directory
    listening: socket.socket | None
    steps: StepRunner
    startup: Startup
    leaving: Leaving
    rejoining: Rejoining
    frontend: Frontend
    frontends: Frontends
    callers: Callers
    caller_load: CallerLoad
    waits: Callable[[], Waits]

    async def run(
        self, command: MountCommand | None, task_status: trio.TaskStatus[MountOutcome | NodeResources]
    ) -> None:
        """Run until the node has left or has a successor, and report the outcome or the successor's resources.

        Return only when the node's frontend has been replaced, which can be much later.

        command: None for a node that replaces a fenced one
        """
        async with trio.open_nursery() as nursery:
            with self.mount.options.watched_by(self._option_changed):
                await self._start_tasks(nursery)
                result = await self._run_lifecycle(command)
            task_status.started(result)
            await self.frontend.replaced.wait()
            nursery.cancel_scope.cancel()
        self.callers.workers.kill_idle()

    async def _run_lifecycle(self, command: MountCommand | None) -> MountOutcome | NodeResources:
        """Run the steps of the lifecycle, and the tasks that only the mount's current node may have."""
        mount = self.mount
        functions = {Step.SERVE: trio.sleep_forever, Step.STAY_FENCED: trio.sleep_forever}
        async with trio.open_nursery() as nursery:
            await nursery.start(mount.host.watch_signals, self._signaled)
            nursery.start_soon(self._leave_when_disconnected)
            nursery.start_soon(self._keep_control_cached)
            nursery.start_soon(self._log_long_waits)
            nursery.start_soon(self.caller_load.run)
            if self.listening is not None:
                nursery.start_soon(self.leaving.commands.serve, self.listening)
            failure = await self.startup.run(command)
            await self.steps.run(functions | self.leaving.functions() | self.rejoining.functions())
            if self.steps.lifecycle.step is Step.ENDED:
                self._warn_commands()
            nursery.cancel_scope.cancel()
        lifecycle = self.steps.lifecycle
        if lifecycle.step is Step.ENDED:
            return MountOutcome(lifecycle.is_clean, self.startup.kernel_refusal or failure or self.leaving.failure)
        if lifecycle.successor_must_leave:
            mount.host.defer_signal(signal.SIGTERM)
        mount.carried.pause = lifecycle.pause
        assert self.rejoining.successor is not None
        return self.rejoining.successor

    def _warn_commands(self) -> None:
        """Report lost changes to the umount commands that are waiting for the node."""
        leaving = self.leaving
        leaving.commands.warn(LOSS_TEXT, partial(has_unreported_loss, self.mount.carried.lost_changes))
        if leaving.failure is not None:
            leaving.commands.warn(leaving.failure.text, lambda pid: True)

    async def _start_tasks(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self.rejoining.watch_for_fence)
        await nursery.start(self.access.run)
        await nursery.start(self.participation.run, self._run_leased_tasks, self.leaving.report_delay)
        nursery.start_soon(self.operations.inflight.watch)
        nursery.start_soon(self.free_space.run)
        nursery.start_soon(self._hold_devices)
        nursery.start_soon(self.leaving.serve_detached_fences)
        self.frontends.add(self.frontend)
        self.mount.carried.tree.root = self.control_directory

    async def _run_leased_tasks(self, renewals: Renewals) -> None:
        notifications = BlockingNotifications(self.mount.kernel.notifications)
        runner = self.access.runner
        assert runner is not None, "only a node of a cluster has a lease"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(invalidate_without_lease, renewals, self.operations, notifications, self.access.cache)
            nursery.start_soon(self.relay.run, runner.staging)

    async def _leave_when_disconnected(self) -> None:
        kernel = self.mount.kernel
        await self.frontends.disconnected.wait()
        if self.steps.lifecycle.is_leaving:
            return
        # An aborted connection had pending requests, or is still mounted.  Otherwise the only sign of an abort is that
        # a fuseblk mount ends without DESTROY.
        lacks_destroy = kernel.is_fuseblk and self.frontends.lacks_destroy
        was_aborted = kernel.was_found_lost or kernel.is_mounted() or lacks_destroy
        self.steps.request_end(Departure.UNMOUNTED)
        if was_aborted:
            await self.leaving.limit_after_abort()

    async def _log_long_waits(self) -> None:
        new_waits = NewWaits()
        while True:
            await trio.sleep(SAMPLE_INTERVAL)
            if text := waits_text(new_waits.sample(self.waits(), trio.current_time())):
                self.mount.log(logging.WARNING, text)

    async def _keep_control_cached(self) -> None:
        await self.operations.initialized.wait()
        if self.operations.is_kernel_too_old:
            self.startup.refuse_kernel()
            return
        self.mount.kernel.enlarge_readahead()
        await self.control.run()

    async def _hold_devices(self) -> None:
        """Open the devices exclusively once another mount releases them, to protect them from tools such as mkfs."""
        volume = self.resources.prepared.volume
        while not (volume.is_held or self.participation.client.ended.is_set()):
            await trio.sleep(HOLD_INTERVAL)
            # In a thread, because an open may wait until another process has flushed the device.
            await offload(volume.hold)

    def _signaled(self, number: int) -> None:
        # A second Ctrl-C means "do not wait".  A second SIGTERM does not, because systemd sends two in a row.
        is_repeated = number == signal.SIGINT and self.steps.lifecycle.departure is Departure.ASKED
        self.steps.request_end(Departure.FORCED if is_repeated else Departure.ASKED)

    def _option_changed(self, name: str, value: int) -> None:
        self.participation.option_changed(name, value)
        self.access.option_changed(name, value)
