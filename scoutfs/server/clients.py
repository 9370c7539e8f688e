"""The clients of a server: which nodes may join, and in what order they may leave.  Pure.

See spec 03 §3.3 to §3.6 and spec 02 §8.3.

The volume has a record of every client of the previous server.  A recorded node that has not reconnected may still be
alive, so the last quorum members cannot leave until it returns or the recovery time is over.  If a client reports that
it used an earlier server, they also wait for members whose quorum blocks show them running, and briefly for nodes that
have no record.

Those are the kernel module's rules, which keep a majority of the slots mounted.  If all members support hand-over (spec
07 §3.1), only the leader has to wait: until the remaining members can elect a successor or, if it is the last member,
briefly for the clients.  The last member then *closes* the server: each client commits and is given no new transaction,
so it can later unmount without a server.  If the successor cannot win without the leader's vote, the leader steps down
first and leaves as a follower.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from scoutfs.format.block import FormatError
from scoutfs.format.faults import Stall
from scoutfs.format.net import EXTENSIONS, TOO_OLD, Greeting, GreetingFlag, Header, is_too_old
from scoutfs.format.quorum import SlotAddress
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.quorum.roster import QUIET_TIME, Roster
from scoutfs.server.trees.mounted_clients import RecordedNode

RECOVERY_TIME = 30.0
"""Seconds after startup during which a server assumes that the previous server's missing clients are still mounted."""

SETTLING_TIME = 2.0
"""Seconds that the server allows after a failover for unrecorded nodes without a quorum slot to reconnect."""

LAST_MEMBER_TIMEOUT = 4.0
"""Seconds that the last member delays its unmount, so that other nodes that are unmounting still have a server."""

CLOSING_TIME = 3.0
"""Extra seconds, after `LAST_MEMBER_TIMEOUT`, for the remaining nodes to commit.

This bounds the wait for a hung node.
"""

ROSTER_INTERVAL = 0.25
"""Seconds between checks of the roster while a FAREWELL request is pending."""

CLIENTS_MAX = 1024
"""Maximum number of clients per server."""

RID_MAX = (1 << 64) - 1
"""The all-ones value which, like 0, is never a valid rid."""


class Newcomer(NamedTuple):
    """A node that has sent its first greeting to this server.  `is_new` is True if no earlier server accepted it."""

    mount: RecordedNode
    is_new: bool


class Admission(Enum):
    """The server's decision on a greeting; each value describes what happens to the connection."""

    ACCEPT = "answered"
    REFUSE = "answered with EINVAL, then closed"
    DROP = "closed without an answer"


@dataclass(frozen=True, slots=True)
class Welcome:
    """The result of handling a greeting.

    verdict: on ACCEPT, the caller attaches `session` to the connection and closes any older connection of this rid
    text: the reason, if the greeting was not accepted
    first_contact: True if the greeting started a new session with this server
    """

    verdict: Admission
    text: str = ""
    rid: int = 0
    session: ServerSession | None = None
    first_contact: bool = False


@dataclass(slots=True)
class ClientRecord:
    """A client of this server: the fields of its mounted-client item, and its session.

    session: None while the node is being fenced
    parked_since: monotonic time at which the connection was lost; None while the node is connected
    """

    rid: int
    member: bool
    address: SlotAddress
    session: ServerSession | None
    parked_since: float | None = None
    recorded: bool = True
    """True if the volume has a record of the node.  A node without one is only waiting for its FAREWELL response."""
    extensions: GreetingFlag = GreetingFlag.NONE
    """Protocol extensions that both the node and this server support."""
    stall: Stall = field(default_factory=Stall)
    """The I/O stall that the node reported in its last lease renewal."""


class Farewell(NamedTuple):
    """A pending FAREWELL request.  The node may leave once `request` has been answered on `session`."""

    rid: int
    session: ServerSession
    request: PeerRequest


@dataclass
class Clients:
    """The clients of the server for `term`.  Times are in seconds on a monotonic clock.

    votes_needed: number of votes that make a majority of the quorum slots
    started: time at which the server started
    expected: {rid: slot} of members that may still be mounted but have not sent a greeting yet
    refused: rids of fenced nodes
    recorded: nodes that were recorded on the volume at startup and have not sent a greeting yet
    clients: nodes that have sent a greeting
    is_closing: True while the last member is waiting for the final commits; no new transaction may begin
    took_over: True if any client has reported using an earlier server
    own_rid: rid of the leader's own node
    roster: returns the roster from the latest read of the quorum blocks
    has_kernel_hosts: returns `SuperBlock.has_kernel_hosts`
    """

    fsid: int
    fmt_vers: int
    term: int
    votes_needed: int
    started: float
    expected: dict[int, int] = field(default_factory=dict)
    refused: set[int] = field(default_factory=set)
    recorded: dict[int, RecordedNode] = field(default_factory=dict)
    clients: dict[int, ClientRecord] = field(default_factory=dict)
    is_closing: bool = False
    took_over: bool = False
    own_rid: int | None = None
    roster: Callable[[], Roster] = Roster
    has_kernel_hosts: Callable[[], bool] = bool
    _farewells: dict[int, Farewell] = field(default_factory=dict)
    """FAREWELL requests that have not been answered yet, by rid."""
    _unheard: set[int] = field(default_factory=set)
    """Nodes that normally renew a lease but have been silent since the leader asked to leave; they may be down."""
    _own_since: float | None = None
    """Time at which the leader started waiting to leave."""
    _last_since: float | None = None
    """Time at which the last member started waiting to leave."""

    # -- greetings -----------------------------------------------------------------------------------------------

    def newcomer(self, payload: bytes, peer: SlotAddress) -> Newcomer | None:
        """Return the sender of a greeting if its record must be looked up or created before `greet`, else None."""
        try:
            greeting = Greeting.parse(payload)
            self._check(greeting)
        except FormatError:
            return None
        if greeting.rid in self.clients or greeting.rid in self.refused:
            return None
        flags = greeting.flags
        node = RecordedNode(greeting.rid, GreetingFlag.QUORUM in flags, peer, GreetingFlag.PROGRESS in flags)
        node = node._replace(ignores_volume_key=GreetingFlag.VOLUME_KEY not in flags)
        return Newcomer(node, greeting.server_term == 0)

    def greet(self, header: Header, payload: bytes, peer: SlotAddress, *, recorded: bool = True) -> Welcome:
        """Decide whether to accept a greeting from `peer`, and set up its session if so (spec 03 §3.3, §3.4).

        recorded: True if the volume has a record of the node
        """
        try:
            greeting = Greeting.parse(payload)
            self._check(greeting)
        except FormatError as error:
            return Welcome(Admission.REFUSE, str(error))
        rid = greeting.rid
        leaving = bool(greeting.flags & GreetingFlag.FAREWELL)
        client = self.clients.get(rid)
        session = client.session if client is not None else None
        received = header.recv_seq if greeting.server_term == self.term else 0
        if rid in self.refused:
            if leaving:
                return Welcome(Admission.ACCEPT, "", rid, ServerSession(header.id, received))
            return _drop(rid, "was fenced and must not reconnect")
        if session is not None and header.id <= session.greeting_id:
            return _drop(rid, "repeated a greeting on an older connection")
        if not recorded and not leaving:
            return _drop(rid, "is not recorded on the volume: it was fenced or has left")
        if greeting.server_term != self.term:
            return self._first_contact(header, greeting, peer, recorded)
        if session is None and not leaving:
            return _drop(rid, "has lost its session and is being fenced")
        if session is None:
            session = ServerSession(header.id, received)
        session.greeting_id = header.id
        if client is not None:
            client.session = session
            client.address = peer
            client.parked_since = None
        return Welcome(Admission.ACCEPT, "", rid, session)

    def _first_contact(self, header: Header, greeting: Greeting, peer: SlotAddress, recorded: bool) -> Welcome:
        """Start a new session for a client that is new to this server, or that missed our greeting response."""
        rid = greeting.rid
        if rid not in self.clients and len(self.clients) >= CLIENTS_MAX:
            return _drop(rid, f"exceeds the maximum of {CLIENTS_MAX} nodes")
        session = ServerSession(header.id)
        self._farewells.pop(rid, None)
        self.expected.pop(rid, None)
        self.recorded.pop(rid, None)
        if greeting.server_term:
            self.took_over = True
        client = self.clients.get(rid)
        if client is None:
            member = bool(greeting.flags & GreetingFlag.QUORUM)
            self.clients[rid] = ClientRecord(rid, member, peer, session, None, recorded, greeting.flags & EXTENSIONS)
        else:
            client.session = session
            client.address = peer
            client.parked_since = None
        return Welcome(Admission.ACCEPT, "", rid, session, first_contact=True)

    def _check(self, greeting: Greeting) -> None:
        if greeting.fsid != self.fsid:
            raise FormatError(f"its volume is {greeting.fsid:016x}, this server has {self.fsid:016x}")
        if greeting.fmt_vers != self.fmt_vers:
            raise FormatError(f"its format version is {greeting.fmt_vers}, the volume has {self.fmt_vers}")
        if greeting.rid in (0, RID_MAX):
            raise FormatError(f"its rid {greeting.rid:016x} is not valid")
        # A node that an earlier server accepted may stay.  Refusing it would fence its host, and lose its changes.
        if is_too_old(greeting.flags) and not greeting.server_term:
            raise FormatError(f"it {TOO_OLD}")

    def changes_role(self, payload: bytes) -> bool:
        """Return True if the greeting comes from a known node that has since taken or given up a quorum slot."""
        try:
            greeting = Greeting.parse(payload)
        except FormatError:
            return False
        known = self.clients.get(greeting.rid) or self.recorded.get(greeting.rid)
        is_member = GreetingFlag.QUORUM in greeting.flags
        return known is not None and GreetingFlag.MEMBERS in greeting.flags and known.member != is_member

    # -- disconnecting and fencing -------------------------------------------------------------------------------

    def parked(self, rid: int, session: ServerSession, now: float) -> bool:
        """Start the reconnect timeout for a client that has lost its connection.

        Returns False if there is nothing to wait for, because the client has left or already has a new session.
        """
        client = self.clients.get(rid)
        if client is None or client.session is not session:
            return False
        client.parked_since = now
        return True

    def parked_clients(self) -> list[ClientRecord]:
        """Return the clients that have lost their connection and may still reconnect."""
        return [client for client in self.clients.values() if client.parked_since is not None]

    def give_up(self, rid: int) -> None:
        """Drop the session of a client that is being fenced.  The client still counts as mounted."""
        client = self.clients.get(rid)
        if client is not None:
            client.session = None
            client.parked_since = None
        self._farewells.pop(rid, None)
        self.refused.add(rid)

    def fenced(self, rid: int) -> None:
        """Remove a fenced node, and refuse its greetings from now on."""
        self.clients.pop(rid, None)
        self.expected.pop(rid, None)
        self.recorded.pop(rid, None)
        self._farewells.pop(rid, None)
        self.refused.add(rid)

    # -- leaving -------------------------------------------------------------------------------------------------

    def farewell(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Queue a FAREWELL request.  `leaving` returns it once the client may leave."""
        self._farewells[rid] = Farewell(rid, session, request)
        if rid == self.own_rid:
            self._unheard = {each.rid for each in self.clients.values() if GreetingFlag.LEASES in each.extensions}
            self._unheard -= self._farewells.keys()
        self._unheard.discard(rid)

    def silent_successors(self) -> list[int]:
        """Return the members that must show they are alive before the leader can leave."""
        unheard = (self.clients[rid] for rid in self._unheard & self.clients.keys())
        return [each.rid for each in unheard if self._is_member(each)] if self.own_rid in self._farewells else []

    def heard(self, rid: int) -> bool:
        """Record that a node sent a message.

        Returns True if the leader was waiting for this sign of life before leaving, so `leaving` should be called
        again.
        """
        was_awaited = rid in self._unheard
        self._unheard.discard(rid)
        return was_awaited

    def leaving(self, now: float, unrecovered: Collection[int] = (), committed: Collection[int] = ()) -> list[Farewell]:
        """Return the FAREWELL requests that can be answered now, and remove their nodes (spec 02 §8.3).

        Call this after every farewell, greeting and fence, and at `deadline`.

        unrecovered: nodes that have not reported their locks yet; they cannot leave unless they were fenced
        committed: nodes that have committed everything and are waiting for their next transaction
        """
        # Nodes that are not members may always leave.
        members, others = self._counts()
        ready: list[Farewell] = []
        undecided: list[Farewell] = []  # from members, which the rest of the cluster may still need
        for farewell in self._farewells.values():
            client = self.clients.get(farewell.rid)
            if client is not None and client.recorded and self._is_member(client):
                undecided.append(farewell)
                continue
            if client is not None and client.recorded:
                others -= 1
            ready.append(farewell)

        # Track how long the leader and the last member have been waiting.
        awaited = bool(self.awaited(now)) or self._may_come_back(now) or self._is_settling(now)
        is_last = bool(undecided) and self._hands_over() and not self._successors()
        leader_stays = self.own_rid in self.clients or self.own_rid in self.recorded
        if is_last and self._last_since is None:
            self._last_since = now
        elif not is_last and leader_stays:  # once the leader has left, its server stays closed until it stops
            self._last_since = None
        if self._own_since is None and self.own_rid in self._farewells:
            self._own_since = now
        self.is_closing = self._has_waited(now, LAST_MEMBER_TIMEOUT)

        if len(undecided) == members and others == 0 and not awaited:
            # Every remaining node wants to leave, so the cluster shuts down.
            ready += undecided
        elif not self._hands_over():
            # The kernel module's rule: a majority of the slots must stay mounted.
            ready += undecided[: max(0, members - self.votes_needed)]
        else:
            # Followers may leave while the leader stays.  The leader needs a successor, or must close the server.
            may_end = self._has_successor() or self._is_closed(now, committed)
            ready += [each for each in undecided if may_end or (leader_stays and each.rid != self.own_rid)]

        ready = [farewell for farewell in ready if farewell.rid not in unrecovered or farewell.rid in self.refused]
        for farewell in ready:
            del self._farewells[farewell.rid]
            self.clients.pop(farewell.rid, None)
            self.recorded.pop(farewell.rid, None)
        return ready

    def must_step_down(self, now: float, may_fence: Callable[[Collection[int]], bool]) -> bool:
        """Return True if the leader must step down before leaving, because a successor cannot win without its vote.

        This happens when other members have died.

        may_fence: returns True if a leader that is in contact with only the given nodes may fence the other members
        """
        # Give a member that is only partitioned enough time to show, in its quorum block, that it is alive.
        if self.own_rid not in self._farewells or self._own_since is None or now < self._own_since + QUIET_TIME:
            return False
        successors = self._successors()
        voters = self.roster().without(self._farewells.keys() - {self.own_rid})
        needs_vote = not self._has_successor() and voters.can_elect({*successors, self.own_rid})
        return bool(successors) and self._hands_over() and needs_vote and may_fence(successors)

    def held_back(self, now: float) -> dict[int, str]:
        """Return {rid: reason} for the nodes that have asked to leave but must wait."""
        if not self._farewells:
            return {}
        _, others = self._counts()
        remaining = sorted({rid for rid, each in self.clients.items() if self._is_member(each)} - set(self._farewells))
        reasons = []
        if self._hands_over() and self.staying_members():
            return dict.fromkeys(self._farewells, "the remaining members cannot elect a leader while others are absent")
        if remaining and not self._hands_over():
            reasons.append(f"the last members leave together: {_listed(remaining)} not leaving yet")
        elif remaining:
            reasons.append(f"{_listed(remaining)} not connected")
        if others:
            reasons.append(f"{others} node{'s' if others > 1 else ''} without a quorum slot must leave first")
        awaited = self.awaited(now)
        if awaited:
            slots = ", ".join(str(slot) for slot in sorted(awaited.values()))
            reasons.append(f"members of slots {slots} may be mounted and have not reconnected yet")
        elif self._may_come_back(now):
            reasons.append(f"{len(self.recorded)} recorded nodes have not reconnected yet")
        elif self._is_settling(now):
            reasons.append("nodes of the previous server may not have reconnected yet")
        text = "; ".join(reasons)
        return dict.fromkeys(self._farewells, text)

    def awaited(self, now: float) -> dict[int, int]:
        """Return {rid: slot} for members of the previous server that may still be mounted but have not reconnected."""
        return {} if not self.took_over or self.recovery_is_over(now) else dict(self.expected)

    def recovery_is_over(self, now: float) -> bool:
        """Return True once the server has stopped waiting for missing clients."""
        return now >= self.started + RECOVERY_TIME

    def narrow(self, running: Mapping[int, int]) -> None:
        """Stop waiting for the members that are no longer running.

        running: {rid: slot} for the members that may still be running
        """
        self.expected = {rid: slot for rid, slot in self.expected.items() if running.get(rid) == slot}

    def deadline(self, now: float) -> float | None:
        """Return the next time at which the result of `leaving` or `awaited` can change on its own, or None."""
        if self._farewells and self.roster().slots:
            return now + ROSTER_INTERVAL
        if not (self.took_over or self.recorded):
            return None
        times = (self.started + SETTLING_TIME, self.started + RECOVERY_TIME)
        return next((time for time in times if time > now), None)

    def _is_member(self, client: ClientRecord) -> bool:
        """Return True if the node has a quorum slot and its agent has not recorded END."""
        return client.member and client.rid not in self.roster().ended

    def _hands_over(self) -> bool:
        """Return True if all members support hand-over, so that elections need no votes from departed members."""
        members = (client for client in self.clients.values() if self._is_member(client) and client.recorded)
        return self.roster().hands_over and all(GreetingFlag.HAND_OVER in client.extensions for client in members)

    def staying_members(self) -> list[int]:
        """Return the members that are connected and have not asked to leave."""
        connected = (client for client in self.clients.values() if client.session and client.parked_since is None)
        members = (client for client in connected if self._is_member(client))
        return [each.rid for each in members if each.recorded and each.rid not in self._farewells]

    def _successors(self) -> set[int]:
        """Return the members that are staying and are known to be alive."""
        return set(self.staying_members()) - self._unheard

    def _has_successor(self) -> bool:
        return self.roster().without(self._farewells).can_elect(self._successors())

    def _is_closed(self, now: float, committed: Collection[int]) -> bool:
        """Return True if the last member may leave even though other nodes will be left without a server."""
        may_write = set(self.clients).difference(self._farewells, committed, self._unheard)
        return self._has_waited(now, LAST_MEMBER_TIMEOUT + (CLOSING_TIME if may_write else 0.0))

    def _has_waited(self, now: float, seconds: float) -> bool:
        """Return True if the last member has been waiting to leave for at least `seconds`.

        Always False if the volume is shared with the kernel module: its nodes need a server in order to unmount, and
        its server fences nodes that left without one.
        """
        return (
            self._last_since is not None
            and not self.has_kernel_hosts()
            and now >= self._last_since + seconds
            and all(GreetingFlag.HAND_OVER in client.extensions for client in self.clients.values())
            and all(node.reports for node in self.recorded.values())
        )

    def _may_come_back(self, now: float) -> bool:
        """Return True if recorded nodes are still missing and their time to reconnect has not run out."""
        return bool(self.recorded) and not self.recovery_is_over(now)

    def _is_settling(self, now: float) -> bool:
        return self.took_over and now < self.started + SETTLING_TIME

    def _counts(self) -> tuple[int, int]:
        """Return the number of recorded clients as (members, other nodes)."""
        nodes = [self._is_member(client) for client in self.clients.values() if client.recorded]
        members = sum(nodes)
        return members, len(nodes) - members


def _drop(rid: int, text: str) -> Welcome:
    return Welcome(Admission.DROP, f"node {rid:016x} {text}", rid)


def _listed(rids: list[int]) -> str:
    names = ", ".join(f"{rid:016x}" for rid in rids)
    return f"{names} {'is' if len(rids) == 1 else 'are'}"
