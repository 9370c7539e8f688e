"""A model of the kernel module's election, written from spec 02 §4.  It shares no logic with ours.

The module runs one loop, which blocks while it receives a message or writes its quorum block.  `_run` is that loop: a
generator that yields wherever the module blocks.  The public methods resume it, and match those of
`scoutfs.quorum.election.Election`, so that the model can be a peer of our members in the simulator and on real mounts.

The model keeps the weaknesses of spec 02 §13.2.  It notices an unmount at once, which other members cannot tell (§4.5),
and has no histogram of heartbeat delays.  `tests/quorum/test_election_traces.py` checks it against recorded traces.
"""

import logging
import math
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from enum import Enum
from random import Random

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.actions import Action, Count, Left, LogLine, Publish, Send, StartServer, StopServer, WriteEvent
from scoutfs.quorum.leaders import Blocks
from scoutfs.quorum.led_server import LedServer, ServerStatus
from scoutfs.quorum.roster import MemberWatch
from scoutfs.quorum.status import Exchanges, QuorumStatus, Role

_NOBODY = -1
_RUNNING = (ServerStatus.STARTING, ServerStatus.UP)
_SOCKET_QUEUE = 256


class _Wait(Enum):
    """The event for which the loop is blocked."""

    MESSAGE = 1
    WRITE = 2
    SERVER = 3


class ModuleElection:
    """The election agent of a kernel module.  The arguments are those of `Election`; the module ignores `dead`."""

    mark = None
    watch = MemberWatch()

    def __init__(
        self,
        *,
        slot: int,
        present: Iterable[int],
        rid: int,
        heartbeat_timeout: float,
        blocks: Blocks,
        now: float,
        random: Random,
        dead: Collection[int] = (),
    ) -> None:
        self.slot = slot
        self.rid = rid
        self._others = sorted(set(present) - {slot})
        slots = len(self._others) + 1
        self._votes_needed = 1 if slots < 3 else slots // 2 + 1
        self._heartbeat_timeout = heartbeat_timeout
        self._random = random
        self._now = now

        # §4.1 and §4.2
        readable = [block for block in blocks.values() if block is not None]
        self.role = Role.FOLLOWER
        self.term = max((event.term for block in readable for event in block.events.values() if event.rid), default=0)
        self._vote_for = _NOBODY
        self._votes: set[int] = set()
        has_leader = any(block.event(Event.ELECT).term > block.event(Event.STOP).term for block in readable)
        finds_server = has_leader and len(readable) == len(blocks)
        self._timeout = now + heartbeat_timeout if finds_server else self._election_timeout()
        self._server_start_term = 0
        self._server_event = 0

        # the surroundings of the loop
        self.finished = False
        self._server_status = ServerStatus.DOWN
        self._is_unmounting = False
        self._socket: deque[Message] = deque()
        self._exchanges = Exchanges()
        self._actions: list[Action] = []
        self._waits_for: _Wait | None = None
        self._loop = self._run()

    # -- the loop ----------------------------------------------------------------------------------------------------

    def _run(self) -> Iterator[_Wait]:
        yield self._write(Event.BEGIN, self.term)
        while True:
            if not self._socket and not self._is_unmounting:
                yield _Wait.MESSAGE
            if self._is_unmounting:
                break
            message = self._socket.popleft() if self._socket else None
            if message is not None:
                self._exchanges.received(message, self._now)
            yield from self._iteration(message)

        # §4.5
        if self._server_status in _RUNNING:
            self._stop_server()
            while self._server_status is not ServerStatus.DOWN:
                yield _Wait.SERVER
            self._send(self._others, MessageType.RESIGNATION, self.term)
            yield self._write(Event.STOP, self._server_start_term)
        yield self._write(Event.END, self.term)
        self.finished = True
        self._actions += [Publish(), Left(None)]

    def _iteration(self, message: Message | None) -> Iterator[_Wait]:
        """Take steps 4 to 15 of the table in §4.3.  Here and below, the comments give the numbers of the steps."""
        if message is not None and message.term < self.term:  # 4
            message = None
        if message is not None:
            yield from self._handle(message)
        elif self.role is not Role.LEADER and self._now > self._timeout:  # 8
            self._timeout = self._election_timeout()
            if self._server_status is not ServerStatus.DOWN:
                self._actions.append(Count("quorum_candidate_server_stopping"))
                return
            self._become(Role.CANDIDATE, self.term + 1)
            self._votes = {self.slot}
            self._send(self._others, MessageType.REQUEST_VOTE, self.term)
            yield self._write(Event.TERM, self.term)
        yield from self._tend_server()
        if self.role is Role.LEADER and self._now > self._timeout:  # 14
            self._send_heartbeat()
        may_vote = self.role is Role.FOLLOWER and self._vote_for == _NOBODY
        if may_vote and message is not None and message.type is MessageType.REQUEST_VOTE:  # 15
            self._vote_for = message.sender
            self._send({message.sender} - {self.slot}, MessageType.VOTE, self.term)

    def _handle(self, message: Message) -> Iterator[_Wait]:
        if message.term > self.term:  # 5
            if self.role is Role.LEADER:
                self._warn(f"slot {message.sender} has term {message.term}: no longer leader")
            self._become(Role.FOLLOWER, message.term)
            self._timeout = self._election_timeout()
            yield self._write(Event.TERM, self.term)
        if message.type is MessageType.HEARTBEAT:  # 6
            self._timeout = self._now + self._heartbeat_timeout
        if message.type is MessageType.RESIGNATION and self.role is Role.FOLLOWER:  # 7
            self._timeout = self._election_timeout()
        if message.type is MessageType.VOTE and self.role is Role.CANDIDATE:  # 9
            if message.sender in self._votes:
                self._warn(f"second vote of slot {message.sender}")
            self._votes.add(message.sender)

    def _tend_server(self) -> Iterator[_Wait]:
        if self.role is Role.CANDIDATE and len(self._votes) >= self._votes_needed:  # 10
            self.role = Role.LEADER
            self._send_heartbeat()
            self._actions.append(Publish())
            yield self._write(Event.ELECT, self.term)
            self._server_start_term = self.term
            self._server_event = Event.ELECT
            self._server_status = ServerStatus.STARTING
            self._actions.append(StartServer(self.term))
        leads = self.role is Role.LEADER
        if leads and self._server_event != Event.FENCE and self._server_status is ServerStatus.UP:  # 11
            yield self._write(Event.FENCE, self.term)
            self._server_event = Event.FENCE
        if not (leads and self.term == self._server_start_term) and self._server_status in _RUNNING:  # 12
            self._stop_server()
        if self._server_start_term and self._server_status is ServerStatus.DOWN:  # 13
            if leads:
                self._become(Role.FOLLOWER, self.term)
                self._timeout = self._election_timeout()
                self._send(self._others, MessageType.RESIGNATION, self._server_start_term)
            yield self._write(Event.STOP, self._server_start_term)
            self._server_start_term = 0

    def _become(self, role: Role, term: int) -> None:
        self.role = role
        self.term = term
        self._vote_for = _NOBODY
        self._votes = set()

    def _election_timeout(self) -> float:
        return self._now + (250 + self._random.randrange(100)) / 1000

    def _send(self, slots: Iterable[int], kind: MessageType, term: int) -> None:
        self._actions += [Send(slot, Message(term, kind, self.slot)) for slot in slots]

    def _send_heartbeat(self) -> None:
        self._send(self._others, MessageType.HEARTBEAT, self.term)
        self._timeout = self._now + 0.1

    def _write(self, event: Event, term: int) -> _Wait:
        self._actions.append(WriteEvent(event, term))
        return _Wait.WRITE

    def _stop_server(self) -> None:
        self._server_status = ServerStatus.STOPPING
        self._actions.append(StopServer())

    def _warn(self, text: str) -> None:
        self._actions.append(LogLine(logging.WARNING, text))

    def _resume(self, event: _Wait | None, now: float) -> list[Action]:
        """Run the loop until it blocks again, provided that it was waiting for `event`."""
        if self.finished or event is not self._waits_for:
            return []
        self._now = now
        self._actions = []
        self._waits_for = next(self._loop, None)
        return self._actions

    def _exit(self, *actions: Action) -> list[Action]:
        if self.finished:
            return []
        self.finished = True
        return list(actions)

    # -- the interface of `Election` ---------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        return self._timeout if self._waits_for is _Wait.MESSAGE and not self.finished else math.inf

    @property
    def server(self) -> LedServer:
        return LedServer(self._server_status, self._server_start_term, self._server_event)

    @property
    def status(self) -> QuorumStatus:
        return QuorumStatus(
            self.slot,
            self.term,
            self.role,
            self._vote_for,
            sum(1 << slot for slot in self._votes),
            self._timeout,
            self._server_start_term,
            int(self._server_event),
            dict(self._exchanges.last_send),
            dict(self._exchanges.last_recv),
        )

    def start(self, now: float, unreadable: str = "") -> list[Action]:
        return self._resume(None, now)

    def received(self, message: Message, now: float) -> list[Action]:
        if len(self._socket) < _SOCKET_QUEUE:
            self._socket.append(message)
        return self._resume(_Wait.MESSAGE, now)

    def sent(self, slot: int, message: Message, now: float) -> None:
        self._exchanges.sent(slot, message, now)

    def timer(self, now: float) -> list[Action]:
        return self._resume(_Wait.MESSAGE, now) if now > self._timeout else []

    def wrote(self, now: float) -> list[Action]:
        return self._resume(_Wait.WRITE, now)

    def server_changed(self, status: ServerStatus, now: float) -> list[Action]:
        """Record the status.  Except during an unmount, the loop sees it only after the next message or timeout."""
        self._server_status = status
        return self._resume(_Wait.SERVER, now)

    def set_heartbeat_timeout(self, seconds: float, now: float) -> list[Action]:
        self._heartbeat_timeout = seconds
        return []

    def leave(self, now: float) -> list[Action]:
        self._is_unmounting = True
        return self._resume(_Wait.MESSAGE, now)

    def abandon(self, now: float) -> list[Action]:
        return self._exit(StopServer(), Left("forced unmount"))

    def write_failed(self, error: str, now: float, *, final: bool = False) -> list[Action]:
        """End the agent, and leave its server running (§4.6)."""
        return self._exit(Left(error))

    socket_failed = write_failed

    def _ignore(self, *_: object) -> list[Action]:
        """Ignore an input that only our extensions produce."""
        return []

    blocks_read = senders_read = node_fenced = keys_changed = storage_blocked = storage_faulty = offer_relief = _ignore
    report_unreachable_server = reconfigured = hand_over = take_over = _ignore
