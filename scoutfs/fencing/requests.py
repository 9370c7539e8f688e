"""A server's requests to fence nodes before it touches the metadata that they may be writing (spec 02 §6).

If the node is on the server's own host, `LocalFencer` handles the request.  Other requests are published in the
`fence/` control directory, where the fence daemon picks them up.
"""

import errno
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Literal

import trio

from scoutfs.advice import confirm_dead_advice
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import FenceOutcome, HostIdentity, LocalFencer, Registration, Verdict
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
    "HostIdentity",
    "LocalFencer",
    "Registration",
    "Verdict",
]

REQUEST_TIMEOUT = 30.0
"""Seconds after which an unanswered request fails."""

LEADERS_TIMEOUT = 15.0
"""Seconds that a new server waits for previous leaders to be fenced."""

_KEY_RETRY_INTERVAL = 0.5

CONFIRMATION_INTERVAL = 1.0
"""Seconds between checks for an on-disk confirmation of death while a request is open."""

Answer = Literal["fenced", "error", "discard"]
"""The fence daemon's answer to a request, or the administrator's answer to a replay that fails."""


class FenceReason(StrEnum):
    """The reason for fencing a node, as shown in the request's `reason` file (spec 02 §6.1)."""

    QUORUM_BLOCK_LEADER = "quorum_block_leader"
    CLIENT_RECOVERY = "client_recovery"
    CLIENT_RECONNECT = "client_reconnect"
    CLIENT_EVICTED = "client_evicted"


class FenceError(ScoutfsError):
    """A node could not be fenced (EIO)."""

    def __init__(self, rid: int) -> None:
        super().__init__(f"node {rid:016x} could not be fenced", errno.EIO)


class FenceTimeout(ScoutfsError):
    """A node was not fenced in time (ETIMEDOUT)."""

    def __init__(self, rid: int, seconds: float) -> None:
        super().__init__(f"node {rid:016x} was not fenced within {seconds:.0f} s", errno.ETIMEDOUT)


@dataclass(frozen=True, slots=True)
class FenceView:
    """A snapshot of a fence request, as shown in its directory (spec 02 §6.3).

    started: the time of the request, in monotonic seconds
    fenced: the node can no longer write; unless it is also `dead`, it may still read
    dead: the node's host has proved that it exited; not shown in the directory
    confirmed: the node's death is confirmed on the device; not shown in the directory
    replay_error: the reason why the fenced node's intent log could not be replayed, or empty
    may_discard_log: the administrator has agreed to give up that log; not shown in the directory
    """

    rid: int
    address: str
    reason: str
    started: float
    fenced: bool = False
    error: bool = False
    dead: bool = False
    confirmed: bool = False
    replay_error: str = ""
    may_discard_log: bool = False

    def age(self, now: float) -> int:
        """Return the request's age in whole seconds, as shown in `elapsed_secs`."""
        return max(0, int(now - self.started))


class _Request:
    """A fence request in progress.  The fields that it shares with `FenceView` are described there."""

    def __init__(self, rid: int, address: str, reason: FenceReason, started: float) -> None:
        self.rid = rid
        self.address = address
        self.reason = reason
        self.started = started
        self.fenced = False
        self.error = False
        self.dead = False
        self.confirmed = False
        self.replay_error = ""
        self.may_discard_log = False
        self.shown = False  # published in the `fence/` directory
        self.scope = trio.CancelScope()  # of the task that services the request
        self.is_settled = False  # no further fencing is needed or wanted

    def give_up(self) -> None:
        self.is_settled = True
        self.scope.cancel()

    def given_up(self) -> bool:
        return self.is_settled

    def view(self) -> FenceView:
        state = self.fenced, self.error, self.dead, self.confirmed, self.replay_error, self.may_discard_log
        return FenceView(self.rid, self.address, str(self.reason), self.started, *state)


class FenceRequests:
    """The fence requests of one server, in creation order.

    All methods must be called in the server's event loop, except `answer` and `snapshot`, which are thread-safe.

    nursery: runs each request's tasks, which stop when it is cancelled or on `clear`
    fencer: fences nodes on this host; None disables local fencing
    fence_by_device: given a rid and its address, blocks until the devices permanently reject its writes; raises
        ScoutfsError
    test_storage: writes to both devices; blocks, and raises ScoutfsError
    failed_flushes: returns `Health.failed_flushes` of the device with the fence records
    is_confirmed: returns True if a rid's death is confirmed on the device; blocks
    daemon_runs: returns False if no fence daemon is running on this host; must not block
    on_change: called in the event loop with each new `snapshot`
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        log: Log,
        *,
        fencer: LocalFencer | None = None,
        fence_by_device: Callable[[int, str], None] | None = None,
        test_storage: Callable[[], None] = lambda: None,
        failed_flushes: Callable[[], int] = lambda: 0,
        is_confirmed: Callable[[int], bool] | None = None,
        daemon_runs: Callable[[], bool] = lambda: True,
        on_change: Callable[[tuple[FenceView, ...]], None] | None = None,
    ) -> None:
        self._nursery = nursery
        self._log = log
        self._fencer = fencer
        self._on_change = on_change
        self._daemon_runs = daemon_runs
        self._fence_by_device = fence_by_device
        self._test_storage = test_storage
        self._failed_flushes = failed_flushes
        self._removals = 0  # calls of `fence_by_device` that have not returned
        self._is_confirmed = is_confirmed
        self._requests: dict[int, _Request] = {}
        self._views: tuple[FenceView, ...] = ()
        self._changed = trio.Event()
        self._token = trio.lowlevel.current_trio_token()

    def start(self, rid: int, address: str, reason: FenceReason) -> None:
        """Request that node `rid` be fenced, unless a request already exists.

        address: the IP address from which the node last connected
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
        """Return True if node `rid` is proved or confirmed dead.  This does not create a fence request."""
        fencer = self._fencer
        if fencer is not None and (await offload(fencer.look, rid)).dead:
            return True
        return await self._has_confirmation(rid)

    def can_fence(self, address: str) -> bool:
        """Return True if this host can fence nodes at `address`: locally, through the devices or through the daemon."""
        return self._fence_by_device is not None or is_local(address) or self._daemon_runs()

    def mark_fenced(self, rid: int) -> None:
        """Mark the request for `rid` as fenced, meaning that the node cannot write.  An unknown rid is ignored."""
        request = self._requests.get(rid)
        if request is not None and not request.fenced:
            request.fenced = True
            self._publish()

    def mark_dead(self, rid: int, proof: str) -> None:
        """Complete the request for a node that is proved dead, even if fencing failed.  An unknown rid is ignored."""
        request = self._requests.get(rid)
        if request is not None and not request.dead:
            self._log(logging.INFO, f"fenced rid {rid:016x}: {proof}")
            request.shown = True
            request.fenced = True
            request.dead = True
            request.error = False
            request.give_up()
            self._publish()

    def mark_error(self, rid: int) -> None:
        """Mark the request for `rid` as failed, overriding `mark_fenced`.  Ignored if it is already settled."""
        request = self._requests.get(rid)
        if request is not None and not request.error and not request.is_settled:
            request.error = True
            self._log(logging.ERROR, f"error indicated by fence action for rid {rid:016x}")
            self._publish()

    def mark_unreplayed(self, rid: int, reason: str) -> None:
        """Publish why the intent log of a fenced node could not be replayed.  An unknown rid is ignored."""
        request = self._requests.get(rid)
        if request is not None:
            request.shown = True
            request.replay_error = reason
            self._publish()

    def allow_discard(self, rid: int) -> None:
        """Let the server give up the intent log of a node.  Ignored unless a replay of it has failed."""
        request = self._requests.get(rid)
        if request is not None and request.replay_error:
            request.may_discard_log = True
            self._publish()

    def answer(self, rid: int, answer: Answer) -> None:
        """Record an answer to a request.  Thread-safe."""
        mark = {"fenced": self.mark_fenced, "error": self.mark_error, "discard": self.allow_discard}[answer]
        try:
            self._token.run_sync_soon(mark, rid)
        except trio.RunFinishedError:
            return  # the server has exited, and its requests are gone

    async def changed(self) -> None:
        """Wait until the next time a request is added or removed, succeeds or fails."""
        await self._changed.wait()

    def remove(self, rid: int) -> None:
        """Remove the request for a node that has been reclaimed or no longer needs fencing."""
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

    async def drain(self) -> None:
        """Wait until no fence through the devices is in flight.  Call this after `clear`.

        A leader that has recorded its stop is not fenced, so its late commands could remove the keys of healthy nodes.
        """
        while self._removals:
            await self._changed.wait()

    def snapshot(self) -> tuple[FenceView, ...]:
        """Return the requests published in `fence/`, which excludes those that this host is still handling itself."""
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
            await trio.lowlevel.checkpoint_if_cancelled()  # the node may already have been proved dead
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
        """Fence a node by removing its reservation key.  After a failure, keep retrying and let the daemon try too."""
        pause = _KEY_RETRY_INTERVAL
        while not request.fenced:
            # Test first: if a device hangs, the server can abandon the test and stop, but has to `drain` a fence.
            could_commit = False
            with suppress(ScoutfsError):
                await offload(self._test_storage)
                could_commit = True
            failures = self._failed_flushes()
            try:
                await self._call_to_end(partial(fence, request.rid, request.address))
                self._log(
                    logging.INFO, f"fenced rid {request.rid:016x}: its key is no longer registered with the devices"
                )
                request.fenced = True
            except ScoutfsError as error:
                if not request.shown:
                    self._log(logging.WARNING, f"cannot fence rid {request.rid:016x} by its key, retrying: {error}")
                # A failed write of the record voids the commit in progress, so a slow one needs a longer pause.
                pause = 2 * pause if could_commit and self._failed_flushes() > failures else _KEY_RETRY_INTERVAL
            request.shown = True
            self._publish()
            if not request.fenced:
                await trio.sleep(pause)

    async def _call_to_end(self, fence: Callable[[], None]) -> None:
        """Call `fence` in a task of its own, which `drain` waits for even if the request times out or is removed."""
        errors: list[ScoutfsError] = []
        ended = trio.Event()

        async def call() -> None:
            try:
                await offload(fence)
            except ScoutfsError as error:
                errors.append(error)
            self._removals -= 1
            ended.set()
            self._publish()

        await trio.lowlevel.checkpoint_if_cancelled()
        self._removals += 1
        self._nursery.start_soon(call)
        await ended.wait()
        if errors:
            raise errors[0]

    async def _await_confirmation(self, request: _Request) -> None:
        while not (request.fenced or request.is_settled):
            await trio.sleep(CONFIRMATION_INTERVAL)
            await self._take_confirmation(request)

    async def _take_confirmation(self, request: _Request) -> bool:
        """Complete a request if the node is confirmed dead.

        A confirmation is weaker than proof, so the node is marked as fenced rather than dead.
        """
        confirmed = await self._has_confirmation(request.rid)
        if confirmed and not (request.fenced or request.is_settled):
            self._log(logging.INFO, f"fenced rid {request.rid:016x}: it is confirmed dead on the metadata device")
            request.shown = True
            request.fenced = True
            request.confirmed = True
            request.error = False
            request.give_up()
            self._publish()
        return confirmed

    async def _has_confirmation(self, rid: int) -> bool:
        ask = self._is_confirmed
        return ask is not None and await offload(ask, rid)

    async def _until_fenced(self, request: _Request) -> None:
        while not request.fenced:
            await self._changed.wait()
