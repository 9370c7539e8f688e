"""Exhaustive search of all interleavings of a few members over small terms, with the election machine of real members.

Time is abstract: an armed timer may fire at any moment, and no lease is ever valid.  A lease only suppresses steps that
a lost message or a late timer suppresses as well, so the search covers all behaviour with leases too.  The network is
the set of all messages ever sent: each may arrive at any time, any number of times, or never.

A machine is deterministic: its state and the input determine its next state.  So each machine state gets a number, each
of its steps is computed once, and a state of the cluster is a short tuple of numbers.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, EventRecord, QuorumBlock
from scoutfs.quorum.actions import Action, ReadBlocks, Send, StopServer, WriteEvent
from scoutfs.quorum.campaign import Campaign
from scoutfs.quorum.election import Election
from scoutfs.quorum.leadership import Leadership
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.outbox import Outbox
from scoutfs.quorum.own_block import QuorumBlockUpdates
from scoutfs.quorum.status import Role
from scoutfs.quorum.voter import Voter

_STEP = 1000.0
"""Seconds between two inputs of a machine; longer than every timeout."""


_FOREVER = float("inf")
_GONE = -1
_PARTS = (Election, Campaign, Leadership, Voter, QuorumBlockUpdates, Outbox)
"""Mutable objects of a machine; it has one of each."""
_EXCLUDED: Mapping[type, frozenset[str]] = frozendict(
    {
        Election: frozenset({"_timeouts"}),
        Campaign: frozenset(
            {"life_due", "is_unled", "unheard", "_read_for", "_heard_since_request", "_repeats"}
            | {"_isolated_at", "_voters", "_has_joined", "_start_stop"}
        ),
        Leadership: frozenset(
            {"watch", "_poll_due", "_unreachable", "lease_terms", "_earlier_leases_end", "_answer_by"}
        ),
        QuorumBlockUpdates: frozenset({"doubt", "doubted_at"}),
        Voter: frozenset({"timeouts", "others", "votes_needed", "ballot", "timeout", "leader", "exchanges"}),
        Outbox: frozenset({"_actions", "read_since"}),
    }
)
"""Attributes of a machine that its key leaves out.

They are times, leases and constants, or depend on the number of block writes, which the search does not model.  Of some
`_key` uses a part.  No member leaves or is fenced in the search, so it does not matter which have joined.
"""


class Bounds(NamedTuple):
    """Limits of a search.

    term: greatest term
    deaths: number of mounts that may crash
    restarts: number of slots that may be mounted again
    server_ends: number of servers that may fail
    """

    term: int = 2
    deaths: int = 2
    restarts: int = 1
    server_ends: int = 0


DEFAULT_BOUNDS = Bounds()


@dataclass(frozen=True, slots=True)
class Result:
    """Result of a search: the violation and the steps to it, or None if all states within the bounds are correct."""

    states: int
    steps: int
    depth: int
    violation: str | None = None
    path: tuple[str, ...] = ()


class _State(NamedTuple):
    """State of the cluster.

    machines, blocks: numbers by slot
    sent: bit mask of the messages sent so far
    deaths, restarts, server_ends: remaining faults
    leaders: rid by term
    """

    machines: tuple[int, ...]
    blocks: tuple[int, ...]
    sent: int
    deaths: int
    restarts: int
    server_ends: int
    leaders: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class _Machine:
    """State of a machine, the time of its last input, and properties that every step needs."""

    election: Election
    time: float
    term: int
    rid: int
    role: Role
    armed: bool
    """True if its timer may fire."""
    listens: bool
    """True if a message has an effect now; a holding machine would only queue it."""
    listens_to_rivals: bool
    """True for a holding candidate without queued messages: a vote request of its term makes a difference."""
    write: WriteEvent | None
    """Block update in progress."""

    @classmethod
    def of(cls, election: Election, time: float) -> _Machine:
        private = vars(election)
        voter: Voter = private["_voter"]
        begun, holding, role = private["_begun"], voter.is_holding, voter.role
        block: QuorumBlockUpdates = private["_block"]
        return cls(
            election,
            time,
            election.term,
            election.rid,
            role,
            election.deadline < _FOREVER,
            begun and not holding,
            begun and holding and role is Role.CANDIDATE and not voter.held,
            block.writes[0] if block.writing else None,
        )


class _Step(NamedTuple):
    """Result of one input: the new machine state, the messages sent, and a violation."""

    machine: int
    sent: int
    violation: str | None


def search(
    bounds: Bounds = DEFAULT_BOUNDS,
    *,
    members: int = 3,
    limit: int = 10_000_000,
) -> Result:
    """Search breadth first for two leaders of one term or a decreasing term; returns the first violation found.

    The path to the violation is a shortest one.  Raises RuntimeError if there are more than `limit` states.
    """
    return _Search(bounds, members).run(limit)


class _Search:
    def __init__(self, bounds: Bounds, members: int) -> None:
        self._bounds = bounds
        self._slots = tuple(range(members))
        self._machines: list[_Machine] = []
        self._machine_numbers: dict[Hashable, int] = {}
        self._blocks: list[QuorumBlock] = []
        self._block_numbers: dict[Hashable, int] = {}
        self._messages: list[tuple[Message, str]] = []
        self._message_bits: dict[tuple[int, Message], int] = {}
        self._inboxes = [0] * members
        # by slot and term of its block: messages that stay stale for the slot
        self._stale = [[0] * (bounds.term + 2) for _ in self._slots]
        self._votes_to = [[0] * (bounds.term + 1) for _ in self._slots]
        self._steps: dict[tuple[int, Hashable], _Step] = {}
        self._returned: dict[tuple[int, tuple[int, ...]], int] = {}
        self._updates: dict[tuple[int, int], tuple[int, int, str | None]] = {}

    def run(self, limit: int) -> Result:
        first = self._first_state()
        origins: dict[_State, tuple[_State, str] | None] = {first: None}
        queue = deque([(first, 0)])
        steps = depth = 0
        while queue:
            state, depth = queue.popleft()
            for label, following, violation in self._following(state):
                steps += 1
                if violation is not None:
                    path = [*path_to(origins, state), f"{label}: {violation}"]
                    return Result(len(origins), steps, depth + 1, violation, tuple(path))
                if following not in origins:
                    origins[following] = (state, label)
                    queue.append((following, depth + 1))
                    if len(origins) > limit:
                        raise RuntimeError(f"more than {limit} states")
        return Result(len(origins), steps, depth)

    def _first_state(self) -> _State:
        """Return the state in which all members have written BEGIN on an empty volume."""
        empty = {slot: QuorumBlock(0, slot) for slot in self._slots}
        blocks = {slot: _updated(empty[slot], Event.BEGIN, _rid(slot, 0), 0) for slot in self._slots}
        machines = []
        for slot in self._slots:
            machine = self._new_machine(slot, 0, empty)
            machine.start(0.0)
            machine.wrote(0.0)
            machines.append(self._number_of_machine(machine, 0.0))
        return _State(
            tuple(machines),
            tuple(self._number_of_block(block) for block in blocks.values()),
            0,
            self._bounds.deaths,
            self._bounds.restarts,
            self._bounds.server_ends,
            (_GONE,) * (self._bounds.term + 1),
        )

    # -- possible steps ----------------------------------------------------------------------------------------------

    def _following(self, state: _State) -> Iterator[tuple[str, _State, str | None]]:
        for slot in self._slots:
            number = state.machines[slot]
            if number == _GONE:
                if self._may_return(state, slot):
                    yield self._mounted(state, slot)
                continue
            machine = self._machines[number]
            if machine.election.finished:
                continue
            if machine.armed:
                # The timer and the end of the read that it starts are one step.  An event between them is either
                # independent or makes the machine ignore the read, as if the timer had fired later or not at all.
                yield self._stepped(state, slot, state.blocks, f"timer of slot {slot} fires", self._timer_fires)
            arriving = state.sent & self._inboxes[slot] if machine.listens or machine.listens_to_rivals else 0
            while arriving:
                bit = arriving & -arriving
                arriving ^= bit
                message, text = self._messages[bit.bit_length() - 1]
                if message.term >= machine.term and (machine.listens or _is_rival(machine, message)):
                    yield self._stepped(state, slot, bit, text, self._received)
            if machine.write is not None:
                written, violation = self._written(state, slot, number, machine.write)
                text = f"{machine.write.event.name} {machine.write.term} of slot {slot} is on disk"
                _, following, also = self._stepped(written, slot, "wrote", text, _wrote)
                yield text, following, violation or also
            if state.server_ends and machine.election.server.status is ServerStatus.STARTING:
                ended = state._replace(server_ends=state.server_ends - 1)
                yield self._stepped(ended, slot, "server", f"server of slot {slot} fails", _server_down)
            if state.deaths:
                yield from self._deaths(state, slot, number, machine.write)

    def _deaths(
        self, state: _State, slot: int, number: int, write: WriteEvent | None
    ) -> Iterator[tuple[str, _State, str | None]]:
        """Yield the crashes of a slot, with and without its pending update on disk."""
        gone = state._replace(machines=with_item(state.machines, slot, _GONE), deaths=state.deaths - 1)
        if not self._may_return(gone, slot):
            gone = gone._replace(sent=gone.sent & ~self._inboxes[slot])
        yield f"slot {slot} crashes", gone, None
        if write is not None:
            written, violation = self._written(gone, slot, number, write)
            yield f"slot {slot} crashes, {write.event.name} {write.term} of slot {slot} is on disk", written, violation

    def _mounted(self, state: _State, slot: int) -> tuple[str, _State, str | None]:
        number = self._returned.get((slot, state.blocks))
        if number is None:
            blocks = {peer: self._blocks[number] for peer, number in enumerate(state.blocks)}
            incarnation = blocks[slot].event(Event.BEGIN).rid % 16 + 1
            machine = self._new_machine(slot, incarnation, blocks)
            machine.start(0.0)
            number = self._returned[slot, state.blocks] = self._number_of_machine(machine, 0.0)
        following = state._replace(machines=with_item(state.machines, slot, number), restarts=state.restarts - 1)
        return f"slot {slot} mounts again", following, None

    @staticmethod
    def _may_return(state: _State, slot: int) -> bool:
        """Return True if the slot may be mounted again; slots are equivalent, so only slot 0 returns."""
        return state.restarts > 0 and slot == 0

    # -- one step ----------------------------------------------------------------------------------------------------

    def _stepped(
        self, state: _State, slot: int, key: Hashable, text: str, take: Callable[[Election, float, Any], list[Action]]
    ) -> tuple[str, _State, str | None]:
        """Apply an input to the machine of `slot`.

        key: identifies the input; `take` gets it together with the machine and the time
        """
        number = state.machines[slot]
        step = self._steps.get((number, key))
        if step is None:
            step = self._steps[number, key] = self._compute(self._machines[number], key, take)
        machine = self._machines[step.machine]
        if machine.term > self._bounds.term:
            return text, state, None
        leaders, violation = state.leaders, step.violation
        if machine.role is Role.LEADER:
            leader = leaders[machine.term]
            if leader not in (_GONE, machine.rid):
                violation = f"slot {slot} and slot {leader // 16 - 1} both lead term {machine.term}"
            elif leader == _GONE:
                leaders = with_item(leaders, machine.term, machine.rid)
        sent = state.sent | step.sent
        if machine.armed:
            # the machine is not holding: its term is on disk, so messages of older terms stay stale
            sent &= ~self._stale[slot][machine.term]
            if machine.role is not Role.CANDIDATE:
                sent &= ~self._votes_to[slot][machine.term]
        following = _State(
            with_item(state.machines, slot, step.machine),
            state.blocks,
            sent,
            state.deaths,
            state.restarts,
            state.server_ends,
            leaders,
        )
        return text, following, violation

    def _compute(self, old: _Machine, key: Hashable, take: Callable[[Election, float, Any], list[Action]]) -> _Step:
        machine, now = _clone(old.election), old.time + _STEP
        sent = self._perform(machine, take(machine, now, key), now)
        went_back = machine.term < old.term
        violation = f"term went from {old.term} to {machine.term}" if went_back else None
        return _Step(self._number_of_machine(machine, now), sent, violation)

    def _perform(self, machine: Election, actions: list[Action], now: float) -> int:
        """Return the messages sent.  Writes and reads stay pending; a stopped server is down immediately."""
        sent = 0
        for action in actions:
            if isinstance(action, Send):
                sent |= self._bit_of_message(action.to, action.message)
            elif isinstance(action, StopServer):
                sent |= self._perform(machine, machine.server_changed(ServerStatus.DOWN, now), now)
        return sent

    def _timer_fires(self, machine: Election, now: float, numbers: tuple[int, ...]) -> list[Action]:
        actions = machine.timer(now)
        if ReadBlocks() in actions:
            actions += machine.blocks_read({slot: self._blocks[number] for slot, number in enumerate(numbers)}, now)
        return actions

    def _received(self, machine: Election, now: float, bit: int) -> list[Action]:
        return machine.received(self._messages[bit.bit_length() - 1][0], now)

    def _written(self, state: _State, slot: int, machine: int, write: WriteEvent) -> tuple[_State, str | None]:
        """Complete a block update of a machine."""
        block = state.blocks[slot]
        update = self._updates.get((machine, block))
        if update is None:
            rid = self._machines[machine].rid
            update = self._updates[machine, block] = self._update(self._blocks[block], write, rid)
        number, term, violation = update
        written = _State(
            state.machines,
            with_item(state.blocks, slot, number),
            state.sent & ~self._stale[slot][term],
            state.deaths,
            state.restarts,
            state.server_ends,
            state.leaders,
        )
        return written, violation

    def _update(self, old: QuorumBlock, write: WriteEvent, rid: int) -> tuple[int, int, str | None]:
        """Return the number of the new block, its greatest term, and a violation."""
        new = _updated(old, write.event, write.rid or rid, write.term)
        before = old.event(write.event).term
        went_back = write.term < before
        violation = f"{write.event.name} of slot {old.slot} went from {before} to {write.term}" if went_back else None
        return self._number_of_block(new), new.greatest_term, violation

    # -- numbering ---------------------------------------------------------------------------------------------------

    def _new_machine(self, slot: int, incarnation: int, blocks: dict[int, QuorumBlock]) -> Election:
        return Election(
            slot=slot,
            present=self._slots,
            rid=_rid(slot, incarnation),
            heartbeat_timeout=10.0,
            blocks=blocks,
            now=0.0,
            random=_Fixed(),
        )

    def _number_of_machine(self, machine: Election, now: float) -> int:
        key = _key(machine)
        number = self._machine_numbers.setdefault(key, len(self._machines))
        if number == len(self._machines):
            self._machines.append(_Machine.of(machine, now))
        return number

    def _number_of_block(self, block: QuorumBlock) -> int:
        key = (block.slot, tuple((event, record.rid, record.term) for event, record in sorted(block.events.items())))
        number = self._block_numbers.setdefault(key, len(self._blocks))
        if number == len(self._blocks):
            self._blocks.append(block)
        return number

    def _bit_of_message(self, to: int, message: Message) -> int:
        key = (to, message)
        bit = self._message_bits.get(key)
        if bit is None:
            bit = self._message_bits[key] = 1 << len(self._messages)
            text = f"slot {to} receives {message.type.name} {message.term} of slot {message.sender}"
            self._messages.append((message, text))
            self._inboxes[to] |= bit
            if message.type is MessageType.VOTE and message.term <= self._bounds.term:
                self._votes_to[to][message.term] |= bit
            for term in range(message.term + 1, self._bounds.term + 2):
                self._stale[to][term] |= bit
        return bit


class _Fixed(Random):
    """Constant random numbers: timeouts do not matter, since any timer may fire."""

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return 0


def _key(machine: Election) -> Hashable:
    """Return the attributes that determine the behaviour of a machine, without times."""
    parts = [machine, *(value for value in vars(machine).values() if type(value) in _PARTS)]
    kept = (
        tuple(value) if isinstance(value, deque) else value
        for part in parts
        for name, value in vars(part).items()
        if type(value) not in _PARTS and name not in _EXCLUDED.get(type(part), ())
    )
    voter: Voter = vars(machine)["_voter"]
    is_answered = vars(vars(machine)["_campaign"])["_heard_since_request"]
    candidacy = (voter.ballot.received, is_answered) if voter.role is Role.CANDIDATE else None
    return candidacy, voter.ballot.given_to, voter.leader.deferring_to, *kept


def _clone(machine: Election) -> Election:
    """Return an independent copy of a machine; state that only the status shows stays shared."""
    copies: dict[type, Any] = {kind: object.__new__(kind) for kind in _PARTS}
    for part in (machine, *(value for value in vars(machine).values() if type(value) in _PARTS)):
        vars(copies[type(part)]).update(
            (name, value.copy() if isinstance(value, deque | list) else copies.get(type(value), value))
            for name, value in vars(part).items()
        )
    return copies[Election]


def _is_rival(machine: _Machine, message: Message) -> bool:
    return machine.listens_to_rivals and message.type is MessageType.REQUEST_VOTE and message.term == machine.term


def _wrote(machine: Election, now: float, _: Hashable) -> list[Action]:
    return machine.wrote(now)


def _server_down(machine: Election, now: float, _: Hashable) -> list[Action]:
    return machine.server_changed(ServerStatus.DOWN, now)


def _rid(slot: int, incarnation: int) -> int:
    return (slot + 1) * 16 + incarnation


def _updated(block: QuorumBlock, event: Event, rid: int, term: int) -> QuorumBlock:
    """Return the block with one more event; the write number does not matter in the search."""
    return QuorumBlock(block.fsid, block.slot, 1, {**block.events, event: EventRecord(1, rid, term)})


def with_item[Item](items: tuple[Item, ...], index: int, item: Item) -> tuple[Item, ...]:
    """Return a tuple with one item replaced."""
    return (*items[:index], item, *items[index + 1 :])


def path_to[Item](origins: dict[Item, tuple[Item, str] | None], state: Item) -> list[str]:
    """Return the labels of the steps to a state; `origins` has the previous state and the label of each."""
    steps: list[str] = []
    origin = origins[state]
    while origin is not None:
        state, label = origin
        steps.append(label)
        origin = origins[state]
    return steps[::-1]
