"""Watch over the clients of a server: finds out their state, and fences those that `eviction` names.

Spec 02 §6.4, §7; spec 03 §3.5, §3.6.
"""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.requests import FenceReason, FenceRequests
from scoutfs.format.net import MAX_DATA_LEN, Command, GreetingFlag
from scoutfs.format.payloads import NetStall, parse_payload
from scoutfs.format.quorum import SlotAddress
from scoutfs.log import Log, RepeatFilter
from scoutfs.network.session import Response, ServerSession
from scoutfs.server.clients import RECOVERY_TIME, ClientRecord, Clients
from scoutfs.server.fencing.eviction import Absence, Decision, Eviction, EvictionRule, Limits, Observation
from scoutfs.server.locks.lock_and_omap import LockAndOmapService

RECONNECT_TIMEOUT = 20.0
"""Seconds that a client has to reconnect; after that it is fenced."""

HEARD_TIME = 3.0
"""Seconds after its last sign of life in which a member counts for the majority that the leader hears.

This time, QUIET_TIME and the interval of the checks of a host follow `Limits.pace`.
"""

MEMBERS_INTERVAL = 1.0
"""Seconds between two reads of the quorum blocks while members of the previous server are missing."""

UNRESPONSIVE_INTERVAL = 0.5
"""Seconds between two checks for dead and unresponsive mounts."""

STEP_INTERVAL = 0.25
"""Seconds between two steps of the decision."""

QUESTION_INTERVAL = 1.0
"""Seconds between two tests of the storage, and between two questions to a mount or to its host."""

QUIET_TIME = 2.0
"""Seconds without a message of a mount after which its host is checked."""

FENCE_RETRY_INTERVAL = 5.0
"""Seconds from the start of a fence request that fails to the next one, at least."""

_RECOVERY, _HAND_OVER = "recovery", "hand-over"


@dataclass(frozen=True, slots=True)
class Surroundings:
    """Inputs of the decision to fence that come from outside the server.

    test_storage: writes to both devices; raises ScoutfsError
    host_answers: returns True if the host with this IP address answers on the network
    may_fence: gets the mounts that the server hears; returns False while the leader must not fence
    limits: returns the present timeouts
    predecessor: returns the mount of the previous leader, if its host was lost when the server started
    on_fenced: called with each mount that is fenced, until it is reclaimed
    """

    test_storage: Callable[[], Awaitable[None]]
    host_answers: Callable[[str], Awaitable[bool]]
    may_fence: Callable[[Collection[int]], bool] = lambda heard: True
    limits: Callable[[], Limits] = Limits
    predecessor: Callable[[], int | None] = lambda: None
    on_fenced: Callable[[int], None] = lambda rid: None


@dataclass(slots=True)
class _Signs:
    """Signs of life of a mount; see `Observation`.

    has_answered: False while `heard` is only the start of the watch
    knocked: start of the last check of its host
    asked: time of the last PROGRESS request
    question: session in which that request is unanswered
    is_blocked: True if that request or its response does not get through
    """

    heard: float
    has_answered: bool = False
    progress: float = -math.inf
    knocked: float = -math.inf
    asked: float = -math.inf
    question: ServerSession | None = None
    is_blocked: bool = False


class ClientRecovery:
    """Timers of the clients of one server, and the requests to fence them.

    clients: clients of the server
    fences: fence requests of the server
    locks: locks of the server
    work_waits: returns the commits and merges that other mounts wait for, by the rid that owes them
    running_members: reads the quorum blocks and returns the members that may run, rid to slot; None if they cannot
        be read
    is_unacknowledged: returns True if the host of a mount has not acknowledged all bytes that were sent to it
    own_rid: mount of the leader
    changed: called after each change of the clients or of time that may end the recovery or let mounts leave, and
        after new messages were queued
    """

    def __init__(
        self,
        clients: Clients,
        fences: FenceRequests,
        locks: LockAndOmapService,
        work_waits: Callable[[], Collection[tuple[int, Hashable]]],
        running_members: Callable[[], Awaitable[Mapping[int, int] | None]],
        surroundings: Surroundings,
        is_unacknowledged: Callable[[int], bool],
        own_rid: int | None,
        changed: Callable[[], None],
        log: Log,
    ) -> None:
        self._clients, self._fences, self._locks = clients, fences, locks
        self._work_waits, self._running_members = work_waits, running_members
        self._surroundings, self._is_unacknowledged = surroundings, is_unacknowledged
        self._own_rid = own_rid
        self._changed = changed
        self._log, self._repeats = log, RepeatFilter(log)
        self._eviction = Eviction(own_rid, clients.started)
        self._signs: dict[int, _Signs] = {}
        self._timers_due, self._step_due = trio.Event(), trio.Event()
        self._next_step = self._next_test = -math.inf
        self._awaited = 0
        self._given_up: dict[int, FenceReason] = {}
        """Mounts that are refused until they are fenced."""
        self._greeting: list[int] = []

    def restart_timers(self) -> None:
        """Calculate the next deadline again: clients have changed."""
        self._timers_due.set()

    def log_progress(self) -> None:
        """Log the begin and the end of the recovery of members."""
        awaited = self._clients.awaited(trio.current_time())
        if awaited and not self._awaited:
            self._log(logging.INFO, f"waiting for {len(awaited)} clients to recover")
        if self._awaited and not awaited:
            missing = ", ".join(f"{rid:016x} in slot {slot}" for rid, slot in sorted(self._clients.expected.items()))
            if missing:
                text = f"recovery timeout expired for members {missing}: they no longer count as mounted"
                self._log(logging.WARNING, text)
            else:
                self._log(logging.INFO, "all clients recovered")
        self._awaited = len(awaited)

    @contextmanager
    def greeting(self, rid: int) -> Iterator[None]:
        """Stop the timeouts of a mount while its greeting waits for this server."""
        self._greeting.append(rid)
        try:
            yield
        finally:
            self._greeting.remove(rid)

    def heard(self, rid: int) -> None:
        """Note a message of a mount."""
        if (signs := self._signs.get(rid)) is not None:
            signs.heard, signs.has_answered = trio.current_time(), True

    def greeted(self, rid: int) -> None:
        """Note a new connection of a mount: the mount runs, so it has tried to answer what it was asked before."""
        self.heard(rid)
        if (signs := self._signs.get(rid)) is not None and signs.question is not None:
            signs.is_blocked = True

    def answered(self, rid: int, response: Response) -> None:
        """Handle the response to PROGRESS.  Raises FormatError: close the connection."""
        if (signs := self._signs.get(rid)) is not None:
            signs.question, signs.is_blocked = None, False
            stalled = parse_payload(NetStall, response.payload, "PROGRESS").milliseconds / 1000
            signs.progress = max(signs.progress, signs.asked - stalled)

    async def watch_timeouts(self) -> None:
        """Report each deadline of `Clients`."""
        while True:
            self._changed()
            self._timers_due = trio.Event()
            with trio.move_on_at(self._clients.deadline(trio.current_time()) or math.inf):
                await self._timers_due.wait()

    async def watch_unresponsive(self) -> None:
        """Reclaim absent mounts that are known to be dead or fenced; log mounts that do not release a revoked lock."""
        clients = self._clients
        if clients.recorded:
            self._log(logging.INFO, f"waiting for {len(clients.recorded)} recorded clients")
        requested = {view.rid for view in self._fences.pending()}
        for rid in (clients.refused & clients.recorded.keys()) - requested:
            self._give_up(rid, "was fenced, but not reclaimed")
        while True:
            for rid in self._disconnected():
                if await self._fences.is_dead(rid) and rid in self._disconnected():
                    self._give_up(rid, "is dead")
            late = self._locks.newly_late(trio.current_time())
            for client in [client for client in clients.clients.values() if client.rid in late]:
                self._log(logging.WARNING, self._late_text(client))
            await trio.sleep(UNRESPONSIVE_INTERVAL)

    def _late_text(self, client: ClientRecord) -> str:
        """Return the warning about a node that keeps a revoked lock.

        That is no proof of a fault of its own: it needs a commit by this server first, and may need other nodes too.
        """
        if self._eviction.suspects_own_storage(trio.current_time()):
            return "this host's storage is failing or hung, and other nodes are waiting for a lock: check that storage"
        text = f"node {client.rid:016x} at {client.address} is not releasing a lock that other nodes need"
        return f"{text}: it may be waiting for another host; 'scoutfs status' shows whose I/O is stalled"

    async def watch_members(self) -> None:
        """Stop waiting for members of the previous server whose quorum blocks show that they have left."""
        while not self._clients.recovery_is_over(trio.current_time()):
            await trio.sleep(MEMBERS_INTERVAL)
            if self._clients.awaited(trio.current_time()):
                running = await self._running_members()
                if running is not None:
                    self._clients.narrow(running)
                    self._changed()

    async def evict(self) -> None:
        """Fence the mounts that the decision names.  Raises ScoutfsError if another member has to lead."""
        async with trio.open_nursery() as nursery:
            while not (reason := self._step(nursery, trio.current_time())):
                self._step_due = trio.Event()
                with trio.move_on_at(self._next_step):
                    await self._step_due.wait()
            nursery.cancel_scope.cancel()
        raise ScoutfsError(f"{reason}: another member has to lead", errno.EIO)

    def _step(self, nursery: trio.Nursery, now: float) -> str:
        """Make one decision and act on it; return the reason for stepping down, if there is one."""
        mounts = self._states(now)
        surroundings, pace = self._surroundings, self._surroundings.limits().pace
        may_fence = surroundings.may_fence(self._heard_mounts(now))
        decision = self._eviction.step(now, mounts, surroundings.limits(), may_fence=may_fence)
        self._next_step = min(now + STEP_INTERVAL, decision.deadline)
        if decision.tests_storage and now >= self._next_test:
            self._next_test = math.inf
            nursery.start_soon(self._test_storage)
        # the answers of the other mounts show on which side messages get lost
        asks_all = any(mount.is_blocked or (mount.waits and decision.tests_storage) for mount in mounts.values())
        for rid in filter(self._reports, mounts):
            signs = self._signs[rid]
            is_quiet = rid in self._clients.recorded or now >= signs.heard + QUIET_TIME * pace
            if asks_all or is_quiet:
                self._ask_for_progress(rid, signs, now)
            if is_quiet and now >= signs.knocked + QUESTION_INTERVAL * pace:
                signs.knocked = now
                nursery.start_soon(self._knock, rid, self._address(rid))
        self._fence(decision, now)
        others = (client for client in self._clients.clients.values() if client.rid != self._own_rid)
        if decision.step_down and any(client.member and _is_connected(client) for client in others):
            return "other nodes are blocked by this node, or by its storage or network"
        return ""

    # -- the state of the mounts -------------------------------------------------------------------------------------

    def _states(self, now: float) -> dict[int, Observation]:
        clients, recovering = self._clients, self._locks.locks.recovering
        waits: dict[int, list[Hashable]] = {rid: [_RECOVERY] for rid in recovering}
        successors = [(rid, _HAND_OVER) for rid in clients.silent_successors()]
        for rid, wait in (*self._locks.waits(), *self._work_waits(), *successors):
            waits.setdefault(rid, []).append(wait)
        fenced = {view.rid for view in self._fences.pending() if view.fenced and not view.error}
        exempt = fenced | (set(self._greeting) - clients.refused)
        rids = [rid for rid in (*clients.recorded, *clients.clients) if rid not in exempt]
        self._signs = {rid: self._signs.get(rid) or _Signs(now) for rid in rids}
        self._given_up = {rid: reason for rid, reason in self._given_up.items() if rid in self._signs}
        states = {}
        for rid, signs in self._signs.items():
            client = clients.clients.get(rid)
            reports = self._reports(rid)
            absence = None
            if rid in self._given_up:
                absence = Absence(-math.inf, 0.0)
            elif client is not None and client.parked_since is not None:
                absence = Absence(client.parked_since, RECONNECT_TIMEOUT)
            elif client is None or (rid in recovering and not reports):
                absence = Absence(clients.started, RECOVERY_TIME)
            if reports:
                # after a power failure of all hosts, no mount returns, and the hosts start one after the other
                heard = signs.heard if client is not None or clients.took_over else math.inf
                is_predecessor = client is None and not signs.has_answered and rid == self._surroundings.predecessor()
                is_blocked = None if client is None else self._is_blocked(client, signs, now)
                states[rid] = Observation(
                    absence, waits.get(rid, ()), heard, signs.progress, is_predecessor, is_blocked
                )
            else:
                states[rid] = Observation(absence)
        return states

    def _is_blocked(self, client: ClientRecord, signs: _Signs, now: float) -> bool | None:
        """Return `Observation.is_blocked`.  The host of a mount that is only stopped acknowledges all messages."""
        if signs.question is not None and now >= signs.asked + QUESTION_INTERVAL:
            signs.is_blocked = signs.is_blocked or self._is_unacknowledged(client.rid)
        own = self._clients.clients.get(self._own_rid or 0)
        if now > signs.heard + HEARD_TIME or (own is not None and own.address.address == client.address.address):
            return None
        return signs.is_blocked

    def _heard_mounts(self, now: float) -> set[int]:
        """Return the connected mounts, except those that should have sent a sign of life and have not."""
        since = now - HEARD_TIME * self._surroundings.limits().pace
        silent = {rid for rid, signs in self._signs.items() if self._reports(rid) and signs.heard < since}
        return {rid for rid, client in self._clients.clients.items() if _is_connected(client)} - silent

    def _reports(self, rid: int) -> bool:
        """Return True if a mount answers PROGRESS: only the timeouts of the original apply to the others."""
        client = self._clients.clients.get(rid)
        return self._clients.recorded[rid].reports if client is None else GreetingFlag.PROGRESS in client.extensions

    def _disconnected(self) -> list[int]:
        rids = [*self._clients.recorded, *(client.rid for client in self._clients.parked_ones())]
        return [rid for rid in rids if rid not in self._clients.refused]

    def _address(self, rid: int) -> SlotAddress:
        return (self._clients.clients.get(rid) or self._clients.recorded[rid]).address

    def _ask_for_progress(self, rid: int, signs: _Signs, now: float) -> None:
        client = self._clients.clients.get(rid)
        session = None if client is None else client.session
        if session is not None and signs.question is not session and now >= signs.asked + QUESTION_INTERVAL:
            signs.asked, signs.question = now, session
            for _ in range(2):  # together they fill a packet, and so do the responses
                session.request(Command.PROGRESS, bytes(MAX_DATA_LEN))
            self._changed()

    async def _knock(self, rid: int, address: SlotAddress) -> None:
        if await self._surroundings.host_answers(address.address):
            self.heard(rid)

    async def _test_storage(self) -> None:
        began = trio.current_time()
        self._eviction.test_began(began)
        try:
            await self._surroundings.test_storage()
        except ScoutfsError as error:
            self._eviction.test_ended(trio.current_time(), works=False)
            self._repeats.once(
                "test", logging.WARNING, f"no node is fenced while this host's storage is failing: {error}"
            )
        else:
            self._eviction.test_ended(trio.current_time(), works=True)
            self._repeats.clear("test")
        self._next_test = began + QUESTION_INTERVAL
        self._step_due.set()

    # -- fence requests ----------------------------------------------------------------------------------------------

    def _fence(self, decision: Decision, now: float) -> None:
        """Request the fences of a decision.  A request that has failed is repeated only if the decision still holds."""
        for view in self._fences.pending():
            if view.error and now >= view.started + FENCE_RETRY_INTERVAL:
                self._fences.remove(view.rid)
        clients, requested = self._clients, {view.rid for view in self._fences.pending()}
        for rid, rule in decision.fence.items():
            client = clients.clients.get(rid)
            if rule is EvictionRule.ABSENT and rid not in self._given_up:
                text = "lock recovery" if client is not None else "recovery"
                is_parked = client is not None and client.parked_since is not None
                self._give_up(rid, f"{'reconnect' if is_parked else text} timed out")
            elif rid not in requested:
                # The mount is served until it is fenced: if that fails and the mount recovers, nothing is lost.
                if rule is not EvictionRule.ABSENT:
                    text = "is silent" if rule is EvictionRule.SILENT else "is making no progress"
                    self._log_fencing(rid, logging.WARNING, f"{text} while other nodes are waiting for it")
                reason = FenceReason.CLIENT_RECOVERY if client is None else FenceReason.CLIENT_EVICTED
                self._fences.start(rid, self._address(rid).address, self._given_up.get(rid, reason))

    def _give_up(self, rid: int, text: str) -> None:
        """Refuse a mount from now on, and request its fence."""
        client = self._clients.clients.get(rid)
        is_parked = client is not None and client.parked_since is not None
        reason = self._given_up[rid] = FenceReason.CLIENT_RECONNECT if is_parked else FenceReason.CLIENT_RECOVERY
        self._log_fencing(rid, logging.INFO, text)
        self._clients.give_up(rid)
        self._fences.start(rid, self._address(rid).address, reason)
        self._changed()

    def _log_fencing(self, rid: int, level: int, text: str) -> None:
        self._log(level, f"client {self._address(rid)} {text}, fencing rid {rid:016x}")


def _is_connected(client: ClientRecord) -> bool:
    return client.session is not None and client.parked_since is None
