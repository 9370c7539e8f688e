"""Clients of a server: admission of mounts, and the order in which they may leave (spec 03 §3.3 to §3.6, spec 02 §8.3).

Pure.  The volume records the clients of the previous server.  A recorded mount that has not reconnected may be alive,
so the last quorum members wait for it during the recovery time before they may leave.  If a client reports an earlier
server, they also wait for members whose quorum blocks show them running, and briefly for mounts that are not recorded.

That is the rule of the original, which keeps a majority of the slots mounted.  If all members can hand over
(spec 07 §3.1), only the leader waits: for members that can elect its successor, or briefly for the clients.
The last member then closes the server: the clients commit and get no further transaction, so they can leave without it.
A leader whose successor needs its vote steps down, and leaves as a follower.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from scoutfs.format.block import FormatError
from scoutfs.format.faults import Stall
from scoutfs.format.net import EXTENSIONS, Greeting, GreetingFlag, Header
from scoutfs.format.quorum import SlotAddress
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.quorum.roster import QUIET_TIME, Roster
from scoutfs.server.trees.mounted_clients import RecordedMount

RECOVERY_TIME = 30.0
"""Seconds after its start in which a server counts missing clients of the previous server as mounted."""

SETTLING_TIME = 2.0
"""Seconds after a failover in which mounts without a quorum slot may still reconnect, though none is recorded."""

LAST_MEMBER_TIMEOUT = 4.0
"""Seconds for which the last member serves other mounts that may be leaving too; they need a server for that."""

CLOSING_TIME = 3.0
"""Seconds after that in which the mounts that stay have to commit; one that is stuck never does."""

ROSTER_INTERVAL = 0.25
"""Seconds between two checks of the roster while a farewell waits."""

CLIENTS_MAX = 1024
"""Maximum number of clients of a server."""

RID_MAX = (1 << 64) - 1
"""All ones, which is never a rid; nor is 0."""


class Newcomer(NamedTuple):
    """Mount that this server does not know; `is_new` is True if no server has accepted it before."""

    mount: RecordedMount
    is_new: bool


class Admission(Enum):
    """Outcome of a greeting for its connection."""

    ACCEPT = "answered"
    REFUSE = "answered with EINVAL, then closed"
    DROP = "closed without an answer"


@dataclass(frozen=True, slots=True)
class Welcome:
    """Result of a greeting.

    verdict: with ACCEPT, attach `session` to the connection and close any older connection of the rid
    text: reason for another verdict
    first_contact: True if the client is new to this server
    """

    verdict: Admission
    text: str = ""
    rid: int = 0
    session: ServerSession | None = None
    first_contact: bool = False


@dataclass(slots=True)
class ClientRecord:
    """Mount with the fields of its mounted-client item and its session.

    session: None while the mount is being fenced
    parked_since: monotonic seconds when its connection was lost, None while it is connected
    """

    rid: int
    member: bool
    address: SlotAddress
    session: ServerSession | None
    parked_since: float | None = None
    recorded: bool = True
    """True if the volume records the mount; otherwise it only waits for the response to its farewell."""
    extensions: GreetingFlag = GreetingFlag.NONE
    """Extensions that the mount shares with this server."""
    stall: Stall = field(default_factory=Stall)
    """Report in its last renewal."""


class Farewell(NamedTuple):
    """FAREWELL of a mount: the response to `request` in `session` permits the mount to leave."""

    rid: int
    session: ServerSession
    request: PeerRequest


@dataclass
class Clients:
    """Clients of the server of `term`.  Times are seconds of one monotonic clock.

    votes_needed: majority of the quorum slots
    started: start of the server
    expected: members that may be mounted and have not greeted yet, rid to slot
    refused: rids of fenced mounts
    recorded: mounts that the volume recorded at the start and that have not greeted yet
    clients: mounts that have greeted
    is_closing: True if the last member only waits for the last commits; no transaction may begin then
    took_over: True if a client has reported an earlier server
    own_rid: mount of the leader
    roster: returns the members that the quorum blocks showed last
    has_kernel_hosts: returns `SuperBlock.has_kernel_hosts`
    """

    fsid: int
    fmt_vers: int
    term: int
    votes_needed: int
    started: float
    expected: dict[int, int] = field(default_factory=dict)
    refused: set[int] = field(default_factory=set)
    recorded: dict[int, RecordedMount] = field(default_factory=dict)
    clients: dict[int, ClientRecord] = field(default_factory=dict)
    is_closing: bool = False
    took_over: bool = False
    own_rid: int | None = None
    roster: Callable[[], Roster] = Roster
    has_kernel_hosts: Callable[[], bool] = bool
    _farewells: dict[int, Farewell] = field(default_factory=dict)
    _unheard: set[int] = field(default_factory=set)
    """Mounts that renew a lease, and have sent nothing since the leader has asked to leave: their host may be off."""
    _own_since: float | None = None
    """Start of the time in which the leader waits to leave."""
    _last_since: float | None = None
    """Start of the time in which the last member waits to leave."""

    # -- greetings -----------------------------------------------------------------------------------------------

    def newcomer(self, payload: bytes, peer: SlotAddress) -> Newcomer | None:
        """Return the greeting mount if the caller has to look up or create its record before `greet`, else None."""
        try:
            greeting = Greeting.parse(payload)
            self._check(greeting)
        except FormatError:
            return None
        if greeting.rid in self.clients or greeting.rid in self.refused:
            return None
        flags = greeting.flags
        mount = RecordedMount(greeting.rid, GreetingFlag.QUORUM in flags, peer, GreetingFlag.PROGRESS in flags)
        return Newcomer(mount, greeting.server_term == 0)

    def greet(self, header: Header, payload: bytes, peer: SlotAddress, *, recorded: bool = True) -> Welcome:
        """Handle a greeting from the address `peer` (spec 03 §3.3, §3.4).

        recorded: True if the volume records the mount
        """
        try:
            greeting = Greeting.parse(payload)
            self._check(greeting)
        except FormatError as error:
            return Welcome(Admission.REFUSE, str(error))
        rid, leaving = greeting.rid, bool(greeting.flags & GreetingFlag.FAREWELL)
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
            client.session, client.address, client.parked_since = session, peer, None
        return Welcome(Admission.ACCEPT, "", rid, session)

    def _first_contact(self, header: Header, greeting: Greeting, peer: SlotAddress, recorded: bool) -> Welcome:
        """Start a new session: the client has none with this server, or never received a response in it."""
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
            client.session, client.address, client.parked_since = session, peer, None
        return Welcome(Admission.ACCEPT, "", rid, session, first_contact=True)

    def _check(self, greeting: Greeting) -> None:
        if greeting.fsid != self.fsid:
            raise FormatError(f"its volume is {greeting.fsid:016x}, this server has {self.fsid:016x}")
        if greeting.fmt_vers != self.fmt_vers:
            raise FormatError(f"its format version is {greeting.fmt_vers}, the volume has {self.fmt_vers}")
        if greeting.rid in (0, RID_MAX):
            raise FormatError(f"its rid {greeting.rid:016x} is not valid")

    def changes_role(self, payload: bytes) -> bool:
        """Return True if a greeting is that of a known mount that has taken a quorum slot, or has given it up."""
        try:
            greeting = Greeting.parse(payload)
        except FormatError:
            return False
        known = self.clients.get(greeting.rid) or self.recorded.get(greeting.rid)
        is_member = GreetingFlag.QUORUM in greeting.flags
        return known is not None and GreetingFlag.MEMBERS in greeting.flags and known.member != is_member

    # -- disconnecting and fencing -------------------------------------------------------------------------------

    def parked(self, rid: int, session: ServerSession, now: float) -> bool:
        """Start the reconnect timeout of a client whose connection is gone.

        False if there is nothing to wait for: the client may leave, or has reconnected already.
        """
        client = self.clients.get(rid)
        if client is None or client.session is not session:
            return False
        client.parked_since = now
        return True

    def parked_ones(self) -> list[ClientRecord]:
        """Return the clients without a connection."""
        return [client for client in self.clients.values() if client.parked_since is not None]

    def give_up(self, rid: int) -> None:
        """Drop the session of a client that is being fenced.  The client still counts as mounted."""
        client = self.clients.get(rid)
        if client is not None:
            client.session, client.parked_since = None, None
        self._farewells.pop(rid, None)
        self.refused.add(rid)

    def fenced(self, rid: int) -> None:
        """Remove a mount that is fenced, and refuse its greetings from now on."""
        self.clients.pop(rid, None)
        self.expected.pop(rid, None)
        self.recorded.pop(rid, None)
        self._farewells.pop(rid, None)
        self.refused.add(rid)

    # -- leaving -------------------------------------------------------------------------------------------------

    def farewell(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Add a FAREWELL; `leaving` returns it when the client may leave."""
        self._farewells[rid] = Farewell(rid, session, request)
        if rid == self.own_rid:
            self._unheard = {each.rid for each in self.clients.values() if GreetingFlag.LEASES in each.extensions}
            self._unheard -= self._farewells.keys()
        self._unheard.discard(rid)

    def silent_successors(self) -> list[int]:
        """Return the members whose sign of life the farewell of the leader waits for."""
        unheard = (self.clients[rid] for rid in self._unheard & self.clients.keys())
        return [each.rid for each in unheard if self._is_member(each)] if self.own_rid in self._farewells else []

    def heard(self, rid: int) -> bool:
        """Note a message of a mount; return True if `leaving` may have waited for it."""
        was_awaited = rid in self._unheard
        self._unheard.discard(rid)
        return was_awaited

    def leaving(self, now: float, unrecovered: Collection[int] = (), committed: Collection[int] = ()) -> list[Farewell]:
        """Return the farewells to answer now, and remove those mounts (spec 02 §8.3).

        Call it after each farewell, greeting and fencing, and at `deadline`.

        unrecovered: mounts that have not reported their locks yet; their farewells wait unless the mount was fenced
        committed: mounts that wait for their next transaction
        """
        members, others = self._counts()
        ready: list[Farewell] = []
        undecided: list[Farewell] = []
        for farewell in self._farewells.values():
            client = self.clients.get(farewell.rid)
            if client is not None and client.recorded and self._is_member(client):
                undecided.append(farewell)
                continue
            if client is not None and client.recorded:
                others -= 1
            ready.append(farewell)
        awaited = bool(self.awaited(now)) or self._may_come_back(now) or self._is_settling(now)
        is_last = bool(undecided) and self._hands_over() and not self._successors()
        leader_stays = self.own_rid in self.clients or self.own_rid in self.recorded
        if is_last and self._last_since is None:
            self._last_since = now
        elif not is_last and leader_stays:  # after the leader has left, its server stays closed until it stops
            self._last_since = None
        if self._own_since is None and self.own_rid in self._farewells:
            self._own_since = now
        self.is_closing = self._has_waited(now, LAST_MEMBER_TIMEOUT)
        if len(undecided) == members and others == 0 and not awaited:
            ready += undecided
        elif not self._hands_over():
            ready += undecided[: max(0, members - self.votes_needed)]
        else:
            may_end = self._has_successor() or self._is_closed(now, committed)
            ready += [each for each in undecided if may_end or (leader_stays and each.rid != self.own_rid)]
        ready = [farewell for farewell in ready if farewell.rid not in unrecovered or farewell.rid in self.refused]
        for farewell in ready:
            del self._farewells[farewell.rid]
            self.clients.pop(farewell.rid, None)
            self.recorded.pop(farewell.rid, None)
        return ready

    def must_step_down(self, now: float, may_fence: Callable[[Collection[int]], bool]) -> bool:
        """Return True if the leader can leave only as a follower: its successor needs its vote, since others are dead.

        may_fence: returns True if a leader that hears only these mounts may fence the other members
        """
        # a member that is only cut off needs this time to show in its quorum block that it is alive
        if self.own_rid not in self._farewells or self._own_since is None or now < self._own_since + QUIET_TIME:
            return False
        successors, voters = self._successors(), self.roster().without(self._farewells.keys() - {self.own_rid})
        needs_vote = not self._has_successor() and voters.can_elect({*successors, self.own_rid})
        return bool(successors) and self._hands_over() and needs_vote and may_fence(successors)

    def held_back(self, now: float) -> dict[int, str]:
        """Return the reasons why mounts that asked to leave have to wait, by rid."""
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
        """Return the members of the previous server that may be mounted and have not reconnected, rid to slot."""
        return {} if not self.took_over or self.recovery_is_over(now) else dict(self.expected)

    def recovery_is_over(self, now: float) -> bool:
        """Return True if the server does not wait for missing clients any more."""
        return now >= self.started + RECOVERY_TIME

    def narrow(self, running: Mapping[int, int]) -> None:
        """Stop waiting for members that are not in `running`: members that run by their quorum blocks, rid to slot."""
        self.expected = {rid: slot for rid, slot in self.expected.items() if running.get(rid) == slot}

    def deadline(self, now: float) -> float | None:
        """Return the next time at which `leaving` or `awaited` may change without an event; None for never."""
        if self._farewells and self.roster().slots:
            return now + ROSTER_INTERVAL
        if not (self.took_over or self.recorded):
            return None
        times = (self.started + SETTLING_TIME, self.started + RECOVERY_TIME)
        return next((time for time in times if time > now), None)

    def _is_member(self, client: ClientRecord) -> bool:
        """Return True for a mount with a quorum slot, unless it has outlived its member."""
        return client.member and client.rid not in self.roster().ended

    def _hands_over(self) -> bool:
        """Return True if no member needs the votes of those that have left."""
        members = (client for client in self.clients.values() if self._is_member(client) and client.recorded)
        return self.roster().hands_over and all(GreetingFlag.HAND_OVER in client.extensions for client in members)

    def staying_members(self) -> list[int]:
        """Return the members that are connected and have not asked to leave."""
        connected = (client for client in self.clients.values() if client.session and client.parked_since is None)
        members = (client for client in connected if self._is_member(client))
        return [each.rid for each in members if each.recorded and each.rid not in self._farewells]

    def _successors(self) -> set[int]:
        """Return the members that stay, and have shown that they are alive."""
        return set(self.staying_members()) - self._unheard

    def _has_successor(self) -> bool:
        return self.roster().without(self._farewells).can_elect(self._successors())

    def _is_closed(self, now: float, committed: Collection[int]) -> bool:
        """Return True if the last member may leave other mounts without a server."""
        may_write = set(self.clients).difference(self._farewells, committed, self._unheard)
        return self._has_waited(now, LAST_MEMBER_TIMEOUT + (CLOSING_TIME if may_write else 0.0))

    def _has_waited(self, now: float, seconds: float) -> bool:
        """Return True if the last member has waited that long.

        Never beside the kernel module: its mounts need a server to leave, and its server fences those that had none.
        """
        return (
            self._last_since is not None
            and not self.has_kernel_hosts()
            and now >= self._last_since + seconds
            and all(GreetingFlag.HAND_OVER in client.extensions for client in self.clients.values())
            and all(mount.reports for mount in self.recorded.values())
        )

    def _may_come_back(self, now: float) -> bool:
        """Return True while recorded mounts may reconnect; afterwards they are fenced."""
        return bool(self.recorded) and not self.recovery_is_over(now)

    def _is_settling(self, now: float) -> bool:
        return self.took_over and now < self.started + SETTLING_TIME

    def _counts(self) -> tuple[int, int]:
        """Return the number of members and of other mounts."""
        mounts = [self._is_member(client) for client in self.clients.values() if client.recorded]
        members = sum(mounts)
        return members, len(mounts) - members


def _drop(rid: int, text: str) -> Welcome:
    return Welcome(Admission.DROP, f"node {rid:016x} {text}", rid)


def _listed(rids: list[int]) -> str:
    names = ", ".join(f"{rid:016x}" for rid in rids)
    return f"{names} {'is' if len(rids) == 1 else 'are'}"
