"""Steps by which a fenced node makes way for its successor (docs/internals/design.md#rejoining).

`scoutfs.client.node_lifecycle` decides the order of the steps.  They end when the successor can join the cluster.
File access follows as soon as `frontend` allows it.
"""

import errno
import logging

import trio

from scoutfs.client.connection.discovery import has_left
from scoutfs.client.node_lifecycle import Step
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.host.workers import offload
from scoutfs.log import RepeatFilter
from scoutfs.mount.control.control_dentry import ControlDentry
from scoutfs.mount.control.listener import ControlListener
from scoutfs.mount.session.context import MountContext
from scoutfs.mount.session.frontend import Frontend, Frontends
from scoutfs.mount.session.participation import Participation
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.steps import StepFunction, StepRunner

POLL_INTERVAL = 0.2
"""Seconds between two checks of a condition."""
COMMANDS_INTERVAL = 0.5
"""Seconds between two checks for a waiting umount command."""

_DETACHED = "its directory was unmounted: stop the programs that still use it"


class Rejoining:
    """Steps that shut down a fenced node and prepare its successor."""

    def __init__(
        self,
        mount: MountContext,
        resources: NodeResources,
        steps: StepRunner,
        participation: Participation,
        frontend: Frontend,
        frontends: Frontends,
        control: ControlDentry,
        commands: ControlListener,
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
        self._frontend = frontend
        self._frontends = frontends
        self._control = control
        self._commands = commands
        self._registration_errors = RepeatFilter(mount.log)

    def functions(self) -> dict[Step, StepFunction]:
        """Return the implementations of the steps."""
        return {
            Step.STOP_WRITERS: self._stop_writers,
            Step.AWAIT_IO: self._await_io,
            Step.VACATE: self._vacate,
            Step.AWAIT_RECLAIM: self._await_reclaim,
            Step.PAUSE: self._pause,
            Step.REGISTER: self._register,
            Step.BACK_OFF: trio.sleep_forever,
            Step.AWAIT_COMMANDS: self._await_commands,
            Step.WITHDRAW: self._withdraw,
        }

    async def watch_for_fence(self) -> None:
        """Wait for a fence.  Then stop everything that still acts in the node's name, even if the node is leaving."""
        await self._participation.client.ended.wait()
        self._participation.kill_member()
        await self._frontend.signal_lock_holders()
        self._steps.fenced(wants_slot=self._participation.wants_slot)

    async def _stop_writers(self) -> None:
        self._waits("for its I/O to complete")
        await self._participation.await_writers()

    async def _await_io(self) -> None:
        volume = self._resources.prepared.volume
        while volume.meta.health.pending or volume.data.health.pending:
            await trio.sleep(POLL_INTERVAL)

    async def _vacate(self) -> None:
        self._steps.rejoining_text = ""
        await self._frontend.await_vacated()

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
        while self._commands.has_followers.is_set() or self._frontends.is_unmounted:
            await trio.sleep(COMMANDS_INTERVAL)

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
