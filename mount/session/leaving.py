"""Steps by which a node leaves (spec 02 §8.3), and the umount commands that wait for them.

`scoutfs.client.node_lifecycle` decides the order of the steps.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from scoutfs.client.node_lifecycle import Departure, Step
from scoutfs.errors import ScoutfsError
from scoutfs.host.service_manager import notify_service_manager
from scoutfs.host.workers import Tier, offload
from scoutfs.log import Log
from scoutfs.mount.control.control_dentry import ControlDentry
from scoutfs.mount.control.listener import ControlListener
from scoutfs.mount.host.daemonize import ExitCode
from scoutfs.mount.host.syscalls import AttachError
from scoutfs.mount.session.access import VolumeAccess
from scoutfs.mount.session.kernel_connection import KernelConnection
from scoutfs.mount.session.participation import Participation
from scoutfs.mount.session.startup import MountFailure
from scoutfs.mount.session.steps import StepFunction, StepRunner, cancel_on

USE_TIMEOUT = 3.0
"""Seconds after which a waiting umount command is told that the filesystem is still in use."""
DETACH_TIMEOUT = 5.0
"""Seconds for which an abandoned node tries to detach its directory."""
ABORT_TIMEOUT = 5.0
"""Seconds that a node has to leave cleanly after a forced unmount (MNT_FORCE) of its last mount point."""
ABORT_CHECKS = 10
"""Number of checks during `ABORT_TIMEOUT` for a mount point or a command that still refers to the filesystem."""


class Leaving:
    """Departure of one node.

    disconnected: set when the FUSE connection has ended
    release_directory: called as soon as the mount point is free for other mounts
    """

    def __init__(
        self,
        steps: StepRunner,
        kernel: KernelConnection,
        participation: Participation,
        access: VolumeAccess,
        control: ControlDentry,
        disconnected: trio.Event,
        release_directory: Callable[[], None],
        log: Log,
    ) -> None:
        self._steps = steps
        self._kernel = kernel
        self._participation = participation
        self._client = participation.client
        self._access = access
        self._control = control
        self._disconnected = disconnected
        self._release_directory = release_directory
        self._log = log
        force = partial(steps.request_end, Departure.FORCED)
        self.commands = ControlListener(participation.obey, steps.ending, force, self._report_use)
        """Listener on the control socket."""
        self.failure: MountFailure | None = None
        """Exit status and message of the mount process if the node had to give up changes in order to leave."""

    def functions(self) -> dict[Step, StepFunction]:
        """Return the implementations of the steps."""
        return {
            Step.RELEASE_CONTROL: self._release_control,
            Step.DETACH: self._detach,
            Step.SAY_FAREWELL: self._say_farewell,
            Step.STOP_MEMBER: self._participation.stop_member,
            Step.CONFIRM_END: self._confirm_end,
            Step.REMOVE_KEY: self._participation.remove_key,
            Step.ABANDON: self._abandon,
        }

    def report_delay(self, text: str) -> None:
        """Log the reason why the node cannot leave yet, and send it to the waiting commands."""
        self._log(logging.INFO, f"cannot leave yet: {text}")
        self.commands.say(text)

    async def serve_detached_fences(self) -> None:
        """Keep fence requests visible after the directory is detached, moved or covered."""
        await self._participation.serve_detached_fences(self._is_detached)

    def _is_detached(self) -> bool:
        return self._disconnected.is_set() or not self._kernel.is_mounted()

    async def before_unmount(self, commit: Callable[[], Awaitable[None]]) -> None:
        """Block umount(2) until all changes are committed.

        Returns early if the node starts to leave, or if a command is already waiting for it on the control socket.
        """
        async with trio.open_nursery() as nursery:
            for event in (self._steps.ending, self.commands.has_followers):
                nursery.start_soon(cancel_on, event, nursery.cancel_scope)
            # umount(2) cannot return this error, and the node commits again when it leaves.
            with contextlib.suppress(OSError, ScoutfsError):
                await commit()
            nursery.cancel_scope.cancel()

    async def limit_after_abort(self) -> None:
        """Force the end of a node whose connection was aborted, once no directory or command refers to it.

        MNT_FORCE on any bind mount aborts the connection of all directories
        (docs/internals/design.md#mounting-and-unmounting).
        """
        text = "the kernel has aborted the connection, as for a forced unmount of this directory or of a bind mount"
        self._log(logging.WARNING, f"{text}: writing all changes and leaving; mount the volume again to use it")
        # One check is not enough: umount connects before it detaches, but the accept takes a few turns of the loop.
        unused_checks = 0
        while unused_checks < ABORT_CHECKS:
            await trio.sleep(ABORT_TIMEOUT / ABORT_CHECKS)
            is_used = self._kernel.may_be_shown() or self.commands.has_followers.is_set()
            unused_checks = 0 if is_used else unused_checks + 1
        self._steps.request_end(Departure.FORCED)

    async def _report_use(self) -> None:
        """Report to a waiting umount command that Linux still keeps the detached mount alive."""
        ending = self._steps.ending
        while not ending.is_set():
            await trio.sleep(USE_TIMEOUT)
            if not (ending.is_set() or self._kernel.is_mounted()):
                self.report_delay("an open file, a bind mount or another mount namespace still uses the volume")
                return

    async def _release_control(self) -> None:
        notify_service_manager("STOPPING=1")
        await self._control.release()

    async def _detach(self) -> None:
        if not self._disconnected.is_set():
            await self._detach_own_mount()
        self._release_directory()

    async def _detach_own_mount(self) -> None:
        # umount(2) takes a path, at which there may be another filesystem by now.
        if self._kernel.is_mounted():
            try:
                await offload(self._kernel.detach, tier=Tier.REQUEST_CALL)
            except AttachError as error:
                self._log(logging.WARNING, f"{error}: detaching it lazily, open files return errors from now on")
                await self._detach_lazily()
        elif self._kernel.may_be_shown():
            text = f"the mount at {self._kernel.directory} was moved or covered"
            self._log(logging.WARNING, f"{text}: it returns errors from now on; unmount it by hand")

    async def _detach_lazily(self) -> None:
        try:
            await offload(partial(self._kernel.detach, lazy=True), tier=Tier.REQUEST_CALL)
        except AttachError as error:
            self._log(logging.WARNING, f"cannot detach {error}")

    async def _say_farewell(self) -> bool:
        # The connection outlives the directory after a lazy detach, and also while a bind mount or a clone remains.
        is_in_use = not (self._disconnected.is_set() or self._kernel.is_lost())
        try:
            if is_in_use:
                await self._write_back_mappings()
            await self._access.leave(self.report_delay, is_in_use=is_in_use)
        except* ScoutfsError:
            if not self._client.ended.is_set():
                raise
        return not self._client.ended.is_set()

    async def _write_back_mappings(self) -> None:
        """Write back the stores to mappings, and report those that have to be given up.

        A partly offline file cannot be written: its data version would change, so the rest could never be staged.
        """
        unwritten = await self._access.write_back_mappings(self.report_delay)
        if not unwritten:
            return
        files = ", ".join(f"inode {ino}" for ino in unwritten)
        text = f"stores to mappings may be lost, because their write-back is waiting for offline data: {files}"
        self._log(logging.ERROR, text)
        self.failure = MountFailure(ExitCode.FAILURE, text)

    async def _confirm_end(self) -> bool:
        await self._client.confirm_end()
        self._log(logging.INFO, "unmounted")
        return not self._client.stays_recorded

    async def _abandon(self) -> None:
        self._participation.kill_member()
        self._client.abandon()
        self._log(logging.WARNING, "forcing unmount, data may be lost")
        if self._kernel.is_mounted():
            with trio.move_on_after(DETACH_TIMEOUT):
                await self._detach_lazily()
        self._release_directory()
