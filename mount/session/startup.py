"""Startup of a node: waiting until it is usable, and reporting the result to the mount command."""

import logging
import math
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import trio

from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.node_lifecycle import Departure
from scoutfs.log import Log
from scoutfs.mount.control.control_dentry import ControlDentry
from scoutfs.mount.host.daemonize import ExitCode
from scoutfs.mount.session.access import VolumeAccess
from scoutfs.mount.session.participation import Participation
from scoutfs.mount.session.steps import StepRunner, cancel_on
from scoutfs.waits import LONG_WAIT, Waits, waits_text

WAIT_TIMEOUT = 1.5
"""Seconds between checks of why the mount command is still waiting.  The reason is printed when it changes."""
CONTROL_TIMEOUT = 1.0
"""Seconds by which a lookup of `.scoutfs` may delay the readiness of the mount."""
ADMISSION_TIMEOUT = 5.0
"""Seconds for which a mount command without `wait` waits for a connected server to admit the node."""
OWN_SERVER_TIMEOUT = LONG_WAIT + 5.0
"""Seconds for which such a command waits for the server of the only member.  By then, a hung device has been named."""


@dataclass(frozen=True, slots=True)
class MountCommand:
    """Command that is waiting for the mount.

    wait: value of the option `wait` in seconds; with None, only the member of a single slot waits for a server
    say: prints the reason for a delay
    ready: lets the command return with success
    """

    wait: float | None
    say: Callable[[str], None]
    ready: Callable[[], None]


@dataclass(frozen=True, slots=True)
class MountFailure:
    """Exit status and message of a mount that has failed."""

    code: ExitCode
    text: str


_INTERRUPTED = MountFailure(ExitCode.INTERRUPTED, "interrupted while waiting for a server; unmounted again")


class Startup:
    """Startup sequence of one node.

    waiting_text: returns the reason why the volume is not usable
    waits: returns the current waits of the node and its member
    """

    def __init__(
        self,
        steps: StepRunner,
        participation: Participation,
        access: VolumeAccess,
        control: ControlDentry,
        waiting_text: Callable[[], str],
        waits: Callable[[], Waits],
        log: Log,
    ) -> None:
        self._steps = steps
        self._participation = participation
        self._client = participation.client
        self._access = access
        self._control = control
        self._waiting_text = waiting_text
        self._waits = waits
        self._log = log
        self.kernel_refusal: MountFailure | None = None
        """Set by `refuse_kernel`."""

    def refuse_kernel(self) -> None:
        """Make the node leave, because the kernel cannot expire a cached name without detaching the mounts on it."""
        remedy = "boot Linux 6.1.110 or a later 6.1, or 6.5 or later"
        self.kernel_refusal = self._give_up(f"this kernel is too old: it lacks FUSE_HAS_EXPIRE_ONLY: {remedy}")

    async def run(self, command: MountCommand | None) -> MountFailure | None:
        """Report readiness to a command; return a failure if the node is refused or not usable in time.

        After a failure the node leaves.

        command: None for a node that replaces a fenced one
        """
        if command is None:
            return None
        with trio.move_on_after(CONTROL_TIMEOUT):
            await self._control.cached.wait()
        try:
            if command.wait is not None:
                if not await self._is_usable_before(partial(self._explain_wait, command.wait, command.say)):
                    return self._time_out(command.wait)
            elif self._participation.is_only_member:
                is_usable = await self._is_usable_before(partial(self._report_obstacle, command.say))
                if not is_usable and self._steps.ending.is_set():
                    return _INTERRUPTED
        except NodeEnded as error:
            return self._give_up(f"stopped while waiting for a server: {error}")
        if refusal := await self._refusal_within(command.wait or ADMISSION_TIMEOUT):
            self._steps.request_end(Departure.ASKED)
            return MountFailure(ExitCode.FAILURE, refusal)
        with trio.move_on_after(CONTROL_TIMEOUT):
            await self._control.close_unneeded()
        if self.kernel_refusal is None:
            command.ready()
        return self.kernel_refusal

    def _time_out(self, seconds: float) -> MountFailure:
        if self._steps.ending.is_set():
            return _INTERRUPTED
        reason = self._waiting_text().strip() or "no server is responding"
        return self._give_up(f"not usable within {seconds:.0f} s: {reason}")

    def _give_up(self, text: str) -> MountFailure:
        self._log(logging.ERROR, text)
        self._steps.request_end(Departure.ASKED)
        return MountFailure(ExitCode.FAILURE, f"{text}; unmounted again")

    async def _refusal_within(self, seconds: float) -> str:
        """Wait up to `seconds` to learn whether the node is refused.  Return the reason, or an empty string.

        A node is refused if one of its devices is a copy, if the leader is too old, or if it is not a member and the
        server has no room for it.
        """
        refusal = ""
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + seconds
            nursery.start_soon(cancel_on, self._steps.ending, nursery.cancel_scope)
            await self._client.tried.wait()
            if self._client.refusal:
                nursery.cancel_scope.deadline = math.inf
                await self._client.ended.wait()
            elif self._participation.member is None:
                refusal = await self._access.refusal()
            nursery.cancel_scope.cancel()
        return self._client.refusal or refusal

    async def _is_usable_before(self, limit: Callable[[], Awaitable[None]]) -> bool:
        """Return True if the node connects to a server before `limit` returns, and before it is asked to leave.

        Raises NodeEnded if it is fenced first.
        """

        async def cancel_at_limit(scope: trio.CancelScope) -> None:
            await limit()
            scope.cancel()

        is_usable = False
        ended = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_on, self._steps.ending, nursery.cancel_scope)
            nursery.start_soon(cancel_at_limit, nursery.cancel_scope)
            try:
                await self._client.wait_usable()
                is_usable = True
            except NodeEnded as error:
                ended = error  # the nursery would wrap it in an exception group
            nursery.cancel_scope.cancel()
        if ended is not None:
            raise ended
        return is_usable

    async def _explain_wait(self, seconds: float, say: Callable[[str], None]) -> None:
        """Report what the node is waiting for, and again whenever the reason changes.  Return after `seconds`.

        A change in the numbers of the message alone does not count.
        """
        reported = ""
        with trio.move_on_after(seconds):
            while True:
                await trio.sleep(WAIT_TIMEOUT)
                text = self._waiting_text().strip()
                without_numbers = re.sub("[0-9]+", "", text)
                if text and without_numbers != reported:
                    reported = without_numbers
                    self._log(logging.INFO, text)
                    say(text)

    async def _report_obstacle(self, say: Callable[[str], None]) -> None:
        """Wait until the node's own server cannot start, or is overdue, and report the reason."""
        reason = ""
        with trio.move_on_after(OWN_SERVER_TIMEOUT):
            reason = await self._participation.wait_for_obstacle()
        reason = reason or waits_text(self._waits()) or self._waiting_text().strip()
        say(f"mounted, but file operations will block until the server has started: {reason}")
