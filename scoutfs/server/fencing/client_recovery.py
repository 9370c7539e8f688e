"""Monitoring of the server's clients, and fencing of the nodes that `eviction` selects.

See spec 02 §6.4, §7 and spec 03 §3.5, §3.6.
"""

import errno
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.requests import FenceReason, FenceRequests
from scoutfs.file_locks.server_side import is_held_lock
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
"""Seconds for which a member still counts toward the leader's majority after its last sign of life.

This value, QUIET_TIME and the interval between host probes are scaled by `Limits.pace`.
"""

MEMBERS_INTERVAL = 1.0
"""Seconds between reads of the quorum blocks while members of the previous server are missing."""

UNRESPONSIVE_INTERVAL = 0.5
"""Seconds between checks for dead and unresponsive nodes."""

STEP_INTERVAL = 0.25
"""Maximum seconds between eviction decisions."""

QUESTION_INTERVAL = 1.0
"""Seconds between storage tests, between PROGRESS requests to a node, and between probes of its host."""

QUIET_TIME = 2.0
"""Seconds that a node may be silent before the server probes its host."""

FENCE_RETRY_INTERVAL = 5.0
"""Minimum seconds from the start of a failed fence request to its retry."""

_RECOVERY = "recovery"
_HAND_OVER = "hand-over"


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The inputs to eviction decisions that come from outside the server.

    test_storage: writes to both devices; raises ScoutfsError on failure
    host_answers: returns True if the host with the given IP address is reachable
    may_fence: given the nodes that the server is in contact with, returns False if the leader must not fence now
    limits: returns the current timeouts
    predecessor: returns the previous leader's rid if its host was unreachable when this server started
    on_fenced: called with the rid of each fenced node, repeatedly until the node is reclaimed
    """

    test_storage: Callable[[], Awaitable[None]]
    host_answers: Callable[[str], Awaitable[bool]]
    may_fence: Callable[[Collection[int]], bool] = lambda heard: True
    limits: Callable[[], Limits] = Limits
    predecessor: Callable[[], int | None] = lambda: None
    on_fenced: Callable[[int], None] = lambda rid: None


@dataclass(slots=True)
class _SignsOfLife:
    """The signs of life seen from one node, from which its `Observation` is built.

    heard: time of the last sign of life from the node or its host
    has_answered: False until the first sign of life; until then `heard` is the time at which monitoring began
    progress: latest time at which the node's I/O is known to have worked
    probed: start time of the last probe of its host
    asked: time of the last PROGRESS request
    question: the session on which that request is outstanding; None once it has been answered
    is_blocked: True if that request or its response is not getting through
    """

    heard: float
    has_answered: bool = False
    progress: float = -math.inf
    probed: float = -math.inf
    asked: float = -math.inf
    question: ServerSession | None = None
    is_blocked: bool = False


class ClientRecovery:
    """The timeouts for one server's clients, and the fence requests that result when they expire.

    clients, fences, locks: the server's clients, fence requests and lock service
    work_waits: returns (rid, what) for each commit or merge by node `rid` that other nodes are waiting for
    running_members: returns {rid: slot} for members whose quorum blocks show they may still be running; None if the
        blocks cannot be read
    is_unacknowledged: returns True if a node's host has not acknowledged all the TCP data sent to it
    own_rid: rid of the leader's own node
    changed: called whenever an event or the passage of time may end recovery or let nodes leave, and after new
        messages have been queued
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
        self._clients = clients
        self._fences = fences
        self._locks = locks
        self._work_waits = work_waits
        self._running_members = running_members
        self._surroundings = surroundings
        self._is_unacknowledged = is_unacknowledged
        self._own_rid = own_rid
        self._changed = changed
        self._log = log
        self._repeats = RepeatFilter(log)
        self._eviction = Eviction(own_rid, clients.started)
        self._signs: dict[int, _SignsOfLife] = {}
        self._timers_due = trio.Event()  # wakes `watch_timeouts`
        self._step_due = trio.Event()  # wakes `evict`
        self._next_step = -math.inf  # time of the next eviction decision
        self._next_test = -math.inf  # earliest time of the next storage test; infinity while one is running
        self._awaited = 0  # number of missing members at the last `log_progress`
        self._given_up: dict[int, FenceReason] = {}
        """Nodes that may no longer reconnect and are waiting to be fenced, with the reason."""
        self._greeting: list[int] = []
        """Nodes whose greetings the server is still processing, one entry per greeting."""

    def restart_timers(self) -> None:
        """Recompute the next deadline after a change to the clients."""
        self._timers_due.set()

    def log_progress(self) -> None:
        """Log when the server starts and stops waiting for members to reconnect."""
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
        """Suspend a node's timeouts while the server is processing its greeting."""
        self._greeting.append(rid)
        try:
            yield
        finally:
            self._greeting.remove(rid)

    def heard(self, rid: int) -> None:
        """Record a sign of life from a node."""
        signs = self._signs.get(rid)
        if signs is not None:
            signs.heard = trio.current_time()
            signs.has_answered = True

    def greeted(self, rid: int) -> None:
        """Record that a node has reconnected.

        This proves that the node is running.  So if a PROGRESS request is still unanswered, the network is to blame.
        """
        self.heard(rid)
        signs = self._signs.get(rid)
        if signs is not None and signs.question is not None:
            signs.is_blocked = True

    def answered(self, rid: int, response: Response) -> None:
        """Handle a node's PROGRESS response.  On FormatError, the caller must close the connection."""
        signs = self._signs.get(rid)
        if signs is not None:
            signs.question = None
            signs.is_blocked = False
            stalled = parse_payload(NetStall, response.payload, "PROGRESS").milliseconds / 1000
            signs.progress = max(signs.progress, signs.asked - stalled)

    async def watch_timeouts(self) -> None:
        """Call the `changed` callback at every `Clients.deadline`, until cancelled."""
        while True:
            self._changed()
            self._timers_due = trio.Event()
            with trio.move_on_at(self._clients.deadline(trio.current_time()) or math.inf):
                await self._timers_due.wait()

    async def watch_unresponsive(self) -> None:
        """Reclaim absent nodes known to be dead or fenced, and log nodes that are slow to release a revoked lock."""
        clients = self._clients
        if clients.recorded:
            self._log(logging.INFO, f"waiting for {len(clients.recorded)} recorded clients")
        requested = {view.rid for view in self._fences.pending()}
        for rid in (clients.refused & clients.recorded.keys()) - requested:
            self._give_up(rid, "was fenced, but not reclaimed")
            self._changed()
        while True:
            for rid in self._disconnected():
                if await self._fences.is_dead(rid) and rid in self._disconnected():
                    self._give_up(rid, "is dead")
                    self._changed()
            late = self._locks.newly_late(trio.current_time())
            for client in [client for client in clients.clients.values() if client.rid in late]:
                self._log(logging.WARNING, self._late_text(client))
            await trio.sleep(UNRESPONSIVE_INTERVAL)

    def _late_text(self, client: ClientRecord) -> str:
        """Return the warning about a node that is still holding a revoked lock.

        The node is not necessarily at fault.  Before it can release the lock it needs a commit from this server, and it
        may be waiting for other nodes too.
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
        """Fence nodes as `Eviction` decides, until cancelled.  Raises ScoutfsError if this leader must step down."""
        async with trio.open_nursery() as nursery:
            while not (reason := self._step(nursery, trio.current_time())):
                self._step_due = trio.Event()
                with trio.move_on_at(self._next_step):
                    await self._step_due.wait()
            nursery.cancel_scope.cancel()
        raise ScoutfsError(f"{reason}: another member has to lead", errno.EIO)

    def _step(self, nursery: trio.Nursery, now: float) -> str:
        """Make one eviction decision and act on it.  Return the reason to step down, or "" to keep leading."""
        nodes = self._observations(now)
        surroundings = self._surroundings
        pace = surroundings.limits().pace
        may_fence = surroundings.may_fence(self._nodes_in_contact(now))
        decision = self._eviction.step(now, nodes, surroundings.limits(), may_fence=may_fence)
        self._next_step = min(now + STEP_INTERVAL, decision.deadline)
        if decision.tests_storage and now >= self._next_test:
            self._next_test = math.inf
            nursery.start_soon(self._test_storage)
        # Query all nodes, because their responses show whether messages are being lost at our end or the other.
        asks_all = any(node.is_blocked or (node.waits and decision.tests_storage) for node in nodes.values())
        # Early answers avert the storage test.  It is needed for any wait but that for a program's file lock, because
        # a healthy node may in turn be waiting for our commit.
        inquires = decision.inquires and all(is_held_lock(wait) for node in nodes.values() for wait in node.waits)
        has_asked = False
        for rid in filter(self._reports, nodes):
            signs = self._signs[rid]
            is_quiet = rid in self._clients.recorded or now >= signs.heard + QUIET_TIME * pace
            if inquires or asks_all or is_quiet:
                has_asked |= self._ask_for_progress(rid, signs, now)
            if is_quiet and now >= signs.probed + QUESTION_INTERVAL * pace:
                signs.probed = now
                nursery.start_soon(self._probe_host, rid, self._address(rid))
        has_given_up = self._fence(decision, now)
        if has_asked or has_given_up:
            # This comes last because it may answer a farewell, and so forget a node that is in `nodes` and `decision`.
            self._changed()
        others = (client for client in self._clients.clients.values() if client.rid != self._own_rid)
        if decision.step_down and any(client.member and _is_connected(client) for client in others):
            return "other nodes are blocked by this node, or by its storage or network"
        return ""

    # -- the state of the nodes -------------------------------------------------------------------------------------

    def _observations(self, now: float) -> dict[int, Observation]:
        """Return {rid: observation} for every node that could be evicted, as input for `Eviction.step`."""
        clients = self._clients
        recovering = self._locks.locks.recovering
        waits: dict[int, list[Hashable]] = {rid: [_RECOVERY] for rid in recovering}
        successors = [(rid, _HAND_OVER) for rid in clients.silent_successors()]
        for rid, wait in (*self._locks.waits(), *self._work_waits(), *successors):
            waits.setdefault(rid, []).append(wait)
        fenced = {view.rid for view in self._fences.pending() if view.fenced and not view.error}
        exempt = fenced | (set(self._greeting) - clients.refused)
        rids = [rid for rid in (*clients.recorded, *clients.clients) if rid not in exempt]
        self._signs = {rid: self._signs.get(rid) or _SignsOfLife(now) for rid in rids}
        self._given_up = {rid: reason for rid, reason in self._given_up.items() if rid in self._signs}
        states = {}
        for rid, signs in self._signs.items():
            client = clients.clients.get(rid)
            reports = self._reports(rid)
            absence = None
            if rid in self._given_up:
                absence = Absence(-math.inf, 0.0)  # already expired
            elif client is not None and client.parked_since is not None:
                absence = Absence(client.parked_since, RECONNECT_TIMEOUT)
            elif client is None or (rid in recovering and not reports):
                absence = Absence(clients.started, RECOVERY_TIME)
            if reports:
                # If no client has returned, the whole cluster may have lost power.  Hosts then boot one after another,
                # so silence proves nothing.
                heard = signs.heard if client is not None or clients.took_over else math.inf
                is_predecessor = client is None and not signs.has_answered and rid == self._surroundings.predecessor()
                is_blocked = None if client is None else self._is_blocked(client, signs, now)
                states[rid] = Observation(
                    absence, waits.get(rid, ()), heard, signs.progress, is_predecessor, is_blocked
                )
            else:
                states[rid] = Observation(absence)
        return states

    def _is_blocked(self, client: ClientRecord, signs: _SignsOfLife, now: float) -> bool | None:
        """Compute `Observation.is_blocked` for a client.

        If the node's process is merely stopped, its host still acknowledges TCP data.  Unacknowledged data therefore
        points to the network.
        """
        if signs.question is not None and now >= signs.asked + QUESTION_INTERVAL:
            signs.is_blocked = signs.is_blocked or self._is_unacknowledged(client.rid)
        own = self._clients.clients.get(self._own_rid or 0)
        is_on_our_host = own is not None and own.address.address == client.address.address
        if now > signs.heard + HEARD_TIME or is_on_our_host:
            return None
        return signs.is_blocked

    def _nodes_in_contact(self, now: float) -> set[int]:
        """Return the connected nodes, except those that are overdue for a sign of life."""
        since = now - HEARD_TIME * self._surroundings.limits().pace
        silent = {rid for rid, signs in self._signs.items() if self._reports(rid) and signs.heard < since}
        return {rid for rid, client in self._clients.clients.items() if _is_connected(client)} - silent

    def _reports(self, rid: int) -> bool:
        """Return True if the node supports PROGRESS.  Other nodes are subject only to the kernel module's timeouts."""
        client = self._clients.clients.get(rid)
        return self._clients.recorded[rid].reports if client is None else GreetingFlag.PROGRESS in client.extensions

    def _disconnected(self) -> list[int]:
        rids = [*self._clients.recorded, *(client.rid for client in self._clients.parked_clients())]
        return [rid for rid in rids if rid not in self._clients.refused]

    def _address(self, rid: int) -> SlotAddress:
        return (self._clients.clients.get(rid) or self._clients.recorded[rid]).address

    def _ask_for_progress(self, rid: int, signs: _SignsOfLife, now: float) -> bool:
        """Queue a PROGRESS request for a node if one is due, and return True in that case."""
        client = self._clients.clients.get(rid)
        session = None if client is None else client.session
        if session is not None and signs.question is not session and now >= signs.asked + QUESTION_INTERVAL:
            signs.asked = now
            signs.question = session
            for _ in range(2):  # two requests fill a whole packet, as do their responses
                session.request(Command.PROGRESS, bytes(MAX_DATA_LEN))
            return True
        return False

    async def _probe_host(self, rid: int, address: SlotAddress) -> None:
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

    def _fence(self, decision: Decision, now: float) -> bool:
        """Request the fences in a decision, and return True if it gave up on a node.

        A failed request is retried only if the decision still calls for it.
        """
        has_given_up = False
        for view in self._fences.pending():
            if view.error and now >= view.started + FENCE_RETRY_INTERVAL:
                self._fences.remove(view.rid)
        clients = self._clients
        requested = {view.rid for view in self._fences.pending()}
        for rid, rule in decision.fence.items():
            client = clients.clients.get(rid)
            if rule is EvictionRule.ABSENT and rid not in self._given_up:
                if client is None:
                    awaited = "recovery"
                elif client.parked_since is not None:
                    awaited = "reconnect"
                else:
                    awaited = "lock recovery"
                self._give_up(rid, f"{awaited} timed out")
                has_given_up = True
            elif rid not in requested:
                # Keep serving the node until it is fenced.  If the fence fails and the node recovers, nothing is lost.
                if rule is not EvictionRule.ABSENT:
                    text = "is silent" if rule is EvictionRule.SILENT else "is making no progress"
                    self._log_fencing(rid, logging.WARNING, f"{text} while other nodes are waiting for it")
                reason = FenceReason.CLIENT_RECOVERY if client is None else FenceReason.CLIENT_EVICTED
                self._fences.start(rid, self._address(rid).address, self._given_up.get(rid, reason))
        return has_given_up

    def _give_up(self, rid: int, text: str) -> None:
        """Refuse a node's connections from now on, and request that it be fenced.  Call `_changed` afterwards."""
        client = self._clients.clients.get(rid)
        is_parked = client is not None and client.parked_since is not None
        reason = FenceReason.CLIENT_RECONNECT if is_parked else FenceReason.CLIENT_RECOVERY
        self._given_up[rid] = reason
        self._log_fencing(rid, logging.INFO, text)
        self._clients.give_up(rid)
        self._fences.start(rid, self._address(rid).address, reason)

    def _log_fencing(self, rid: int, level: int, text: str) -> None:
        self._log(level, f"client {self._address(rid)} {text}, fencing rid {rid:016x}")


def _is_connected(client: ClientRecord) -> bool:
    return client.session is not None and client.parked_since is None
