"""Fence requests of a running server: mounts that must be dead before shared metadata is accessed (spec 02 §6).

The host of the server handles a request first, if the mount was one of its own (`LocalFencer`).  All other requests are
shown in the `fence/` directory of the mount, where the fence daemon handles them.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Literal

import trio

from scoutfs.advice import confirm_dead_advice
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import FenceOutcome, Host, LocalFencer, Registration, Verdict
from scoutfs.host.addresses import is_local
from scoutfs.host.workers import offload
from scoutfs.log import Log

__all__ = [
    "FenceError",
    "FenceOutcome",
    "FenceReason",
    "FenceRequests",
    "FenceTimeout",
    "FenceView",
    "Host",
    "LocalFencer",
    "Registration",
    "Verdict",
]

REQUEST_TIMEOUT = 30.0
"""Seconds after which an unanswered request fails."""

LEADERS_TIMEOUT = 15.0
"""Seconds that a new server waits until previous leaders are fenced."""

_KEY_RETRY_INTERVAL = 0.5

CONFIRMATION_INTERVAL = 1.0
"""Seconds between two looks for a confirmation while a request is open."""

Answer = Literal["fenced", "error"]


class FenceReason(StrEnum):
    """Reason for fencing a mount; the text of the file `reason` (spec 02 §6.1)."""

    QUORUM_BLOCK_LEADER = "quorum_block_leader"
    CLIENT_RECOVERY = "client_recovery"
    CLIENT_RECONNECT = "client_reconnect"
    CLIENT_EVICTED = "client_evicted"


class FenceError(ScoutfsError):
    """A mount could not be fenced (EIO)."""

    def __init__(self, rid: int) -> None:
        super().__init__(f"node {rid:016x} could not be fenced", errno.EIO)


class FenceTimeout(ScoutfsError):
    """A mount was not fenced in time (ETIMEDOUT)."""

    def __init__(self, rid: int, seconds: float) -> None:
        super().__init__(f"node {rid:016x} was not fenced within {seconds:.0f} s", errno.ETIMEDOUT)


@dataclass(frozen=True, slots=True)
class FenceView:
    """Content of the directory of a request (spec 02 §6.3).

    started: monotonic seconds
    fenced: the mount cannot write any more; unless it is also `dead`, it may still read
    dead: the host of the mount has proved that it has ended; only the server knows this
    confirmed: its death is confirmed on the device; only the server knows this
    """

    rid: int
    address: str
    reason: str
    started: float
    fenced: bool = False
    error: bool = False
    dead: bool = False
    confirmed: bool = False

    def age(self, now: float) -> int:
        """Return the whole seconds since creation, the value of `elapsed_secs`."""
        return max(0, int(now - self.started))


class _Request:
    def __init__(self, rid: int, address: str, reason: FenceReason, started: float) -> None:
        self.rid, self.address, self.reason, self.started = rid, address, reason, started
        self.fenced = self.error = self.dead = self.confirmed = False
        self.shown = False
        self.scope = trio.CancelScope()
        self.is_settled = False

    def give_up(self) -> None:
        self.is_settled = True
        self.scope.cancel()

    def given_up(self) -> bool:
        return self.is_settled

    def view(self) -> FenceView:
        state = self.fenced, self.error, self.dead, self.confirmed
        return FenceView(self.rid, self.address, str(self.reason), self.started, *state)


class FenceRequests:
    """Fence requests of one server, in order of creation.

    All methods must be called in the event loop of the server, except `answer` and `snapshot`, which are thread-safe.

    nursery: runs the tasks of the requests; they end with it, or with `clear`
    fencer: None leaves every request to the fence daemon
    fence_by_device: returns when the devices refuse the writes of a rid at an address for good; blocks, and raises
        ScoutfsError
    is_confirmed: returns True if the death of a rid is confirmed on the device; blocks
    daemon_runs: returns False if no fence daemon runs on this host; must not block
    on_change: called in the event loop with each new `snapshot`
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        log: Log,
        *,
        fencer: LocalFencer | None = None,
        fence_by_device: Callable[[int, str], None] | None = None,
        is_confirmed: Callable[[int], bool] | None = None,
        daemon_runs: Callable[[], bool] = lambda: True,
        on_change: Callable[[tuple[FenceView, ...]], None] | None = None,
    ) -> None:
        self._nursery, self._log = nursery, log
        self._fencer, self._on_change, self._daemon_runs = fencer, on_change, daemon_runs
        self._fence_by_device = fence_by_device
        self._is_confirmed = is_confirmed
        self._requests: dict[int, _Request] = {}
        self._views: tuple[FenceView, ...] = ()
        self._changed = trio.Event()
        self._token = trio.lowlevel.current_trio_token()

    def start(self, rid: int, address: str, reason: FenceReason) -> None:
        """Request the fencing of `rid`; does nothing if such a request exists.

        address: IP address from which the mount was last connected
        """
        if rid in self._requests:
            return
        request = _Request(rid, address, reason, trio.current_time())
        self._requests[rid] = request
        self._nursery.start_soon(self._service, request)
        if self._is_confirmed is not None:
            self._nursery.start_soon(self._await_confirmation, request)
        self._publish()

    async def is_dead(self, rid: int) -> bool:
        """Return True if this host has proof or a confirmation that the mount `rid` is dead, without a request."""
        fencer = self._fencer
        if fencer is not None and (await offload(fencer.look, rid)).dead:
            return True
        return await self._has_confirmation(rid)

    def can_fence(self, address: str) -> bool:
        """Return False if the mounts at an address are of another host, and nothing here would fence them."""
        return self._fence_by_device is not None or is_local(address) or self._daemon_runs()

    def mark_fenced(self, rid: int) -> None:
        """Note that `rid` can certainly not write any more; an unknown rid is ignored."""
        request = self._requests.get(rid)
        if request is not None and not request.fenced:
            request.fenced = True
            self._publish()

    def mark_dead(self, rid: int, proof: str) -> None:
        """Finish the request for a mount that has ended, whatever its fencing does.  An unknown rid is ignored."""
        request = self._requests.get(rid)
        if request is not None and not request.dead:
            self._log(logging.INFO, f"fenced rid {rid:016x}: {proof}")
            request.shown = request.fenced = request.dead = True
            request.error = False
            request.give_up()
            self._publish()

    def mark_error(self, rid: int) -> None:
        """Note that `rid` cannot be fenced, which overrides `mark_fenced`.  Ignored if that is needed no more."""
        request = self._requests.get(rid)
        if request is not None and not request.error and not request.is_settled:
            request.error = True
            self._log(logging.ERROR, f"error indicated by fence action for rid {rid:016x}")
            self._publish()

    def answer(self, rid: int, answer: Answer) -> None:
        """Note the answer of a fence daemon; thread-safe."""
        mark = self.mark_fenced if answer == "fenced" else self.mark_error
        try:
            self._token.run_sync_soon(mark, rid)
        except trio.RunFinishedError:
            return  # the server has ended, and its requests with it

    async def changed(self) -> None:
        """Wait until a request is added, removed, fenced or failed after this call."""
        await self._changed.wait()

    def remove(self, rid: int) -> None:
        """Remove the request of a mount that was reclaimed."""
        request = self._requests.pop(rid, None)
        if request is not None:
            request.give_up()
            self._publish()

    def clear(self) -> None:
        """Remove all requests when the server stops."""
        for request in self._requests.values():
            request.give_up()
        self._requests.clear()
        self._publish()

    def snapshot(self) -> tuple[FenceView, ...]:
        """Return the requests that `fence/` shows: all except those that this host is still handling itself."""
        return self._views

    def pending(self) -> tuple[FenceView, ...]:
        """Return all requests in order of creation, including those that this host is still handling itself."""
        return tuple(request.view() for request in self._requests.values())

    def _publish(self) -> None:
        views = tuple(request.view() for request in self._requests.values() if request.shown)
        if views != self._views:
            self._views = views
            if self._on_change is not None:
                self._on_change(views)
        self._changed.set()
        self._changed = trio.Event()

    async def _service(self, request: _Request) -> None:
        with request.scope:
            await trio.lowlevel.checkpoint_if_cancelled()  # a proof may have come with the request
            with trio.move_on_at(request.started + REQUEST_TIMEOUT):
                await self._fence_locally(request)
                await self._until_fenced(request)
                return
            if not request.fenced:
                request.shown = True
                self._log(
                    logging.ERROR,
                    f"fence request for rid {request.rid:016x} was not serviced in {REQUEST_TIMEOUT * 1000:.0f} ms",
                )
                if not request.error:
                    request.error = True
                    self._publish()

    async def _fence_locally(self, request: _Request) -> None:
        if self._fencer is None:
            reason = "local fencing is disabled"
        else:
            verdict = await offload(self._fencer.fence, request.rid, request.given_up)
            if verdict.dead:
                self.mark_dead(request.rid, verdict.text)
                return
            reason = verdict.text
        if self._fence_by_device is not None:
            await self._remove_key(request, self._fence_by_device)
            return
        if await self._take_confirmation(request):
            return
        self._log(logging.INFO, f"rid {request.rid:016x} at {request.address} is left to the fence daemon: {reason}")
        if not self._daemon_runs():
            advice = confirm_dead_advice([request.rid], request.address)
            self._log(logging.WARNING, f"scoutfs-fenced is not running on this host: start it; {advice}")
        request.shown = True
        self._publish()

    async def _remove_key(self, request: _Request, fence: Callable[[int, str], None]) -> None:
        """Fence by the devices.  After a failure, the fence daemon may answer while this is repeated."""
        while not request.fenced:
            try:
                await offload(fence, request.rid, request.address)
                self._log(
                    logging.INFO, f"fenced rid {request.rid:016x}: its key is no longer registered with the devices"
                )
                request.fenced = True
            except ScoutfsError as error:
                if not request.shown:
                    self._log(logging.WARNING, f"cannot fence rid {request.rid:016x} by its key, retrying: {error}")
            request.shown = True
            self._publish()
            if not request.fenced:
                await trio.sleep(_KEY_RETRY_INTERVAL)

    async def _await_confirmation(self, request: _Request) -> None:
        while not (request.fenced or request.is_settled):
            await trio.sleep(CONFIRMATION_INTERVAL)
            await self._take_confirmation(request)

    async def _take_confirmation(self, request: _Request) -> bool:
        """Finish a request if its mount is confirmed dead.  That is no proof, so it counts only as fenced."""
        confirmed = await self._has_confirmation(request.rid)
        if confirmed and not (request.fenced or request.is_settled):
            self._log(logging.INFO, f"fenced rid {request.rid:016x}: it is confirmed dead on the metadata device")
            request.shown, request.fenced, request.confirmed, request.error = True, True, True, False
            request.give_up()
            self._publish()
        return confirmed

    async def _has_confirmation(self, rid: int) -> bool:
        ask = self._is_confirmed
        return ask is not None and await offload(ask, rid)

    async def _until_fenced(self, request: _Request) -> None:
        while not request.fenced:
            await self._changed.wait()
