"""Check of datagrams against the quorum block of their sender (remedy W13).  Pure.

Datagrams have no authentication.  A process without privileges can bind the port of a slot that is not mounted, and
send messages in its name.  But only mounts can write quorum blocks, and a member records a term before it sends a
message of this term (I3).  So a message counts only if the block of its sender shows a running member and its term.

A member of the original records a term shortly after its REQUEST_VOTE.  Therefore a message without a record is kept,
and the blocks are read again, for a second.
"""

from __future__ import annotations

from typing import NamedTuple

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.leaders import Blocks

TRUST = 10.0
"""Seconds for which a block that was read admits messages; also the time that a new leader has to record ELECT."""

VOTE_TRUST = 1.0
"""The same for requests and votes.  They are rare, and a member that has just left must not appear to vote."""

REFRESH = 5.0
"""Age in seconds from which a block is read again, without delaying messages."""

RECORD_TIMEOUT = 1.0
"""Seconds for which a message waits for the record of its term."""

RETRY_MIN, RETRY_MAX = 0.01, 1.0
"""Seconds between two reads for a slot whose block does not admit its messages; doubled after each read."""

HINT_INTERVAL = 0.2
"""Seconds between two reads for messages that suggest a change of the slots."""

_FOREVER = float("inf")


class _Record(NamedTuple):
    """State of a sender according to its block.

    term: greatest recorded term, -1 if no member is running
    elected: term of the last election
    since: time at which `term` was first seen
    read_at: time of the read
    """

    term: float = -1
    elected: float = -1
    since: float = -_FOREVER
    read_at: float = -_FOREVER


class _Waiting(NamedTuple):
    message: Message
    since: float


class CheckedMessages(NamedTuple):
    """Result of a read.

    admitted: messages that count, the oldest first
    refused: messages that their senders have not recorded in time; another program has probably sent them
    """

    admitted: list[Message]
    refused: list[Message]


class SenderFilter:
    """Filter for the messages of other slots.  Times are monotonic seconds.

    The caller passes each message to `admits`.  After `deadline` it reads all blocks, between `begin_read` and
    `end_read`.

    blocks: quorum blocks of the present slots at the start
    """

    def __init__(self, blocks: Blocks, now: float) -> None:
        self._records: dict[int, _Record] = {}
        self._waiting: dict[tuple[int, MessageType], _Waiting] = {}
        self._pauses: dict[int, float] = {}  # pause after the last read that did not admit a message of the slot
        self._not_before: dict[int, float] = {}
        self._due = _FOREVER
        self._read_since: float | None = None
        self._expired = -_FOREVER
        self._is_hinted, self._hinted = False, -_FOREVER
        self._learn(blocks, now)

    @property
    def deadline(self) -> float:
        """Time of the next read; infinity if none is needed or one is in progress."""
        return self._due if self._read_since is None else _FOREVER

    def admits(self, message: Message, now: float) -> bool:
        """Return True if the message counts; otherwise `end_read` may return it later."""
        slot = message.sender
        record = self._records.get(slot, _Record())
        if self._read_since is None and now > record.read_at + REFRESH:
            self._due = min(self._due, max(now, self._not_before.get(slot, now)))
        if self._is_recorded(message, now):
            if message.type is MessageType.RESIGNATION:
                # the member may be leaving: its port is free then
                self._records[slot] = record._replace(read_at=-_FOREVER)
            return True
        self._waiting[slot, message.type] = _Waiting(message, now)
        self._due = min(self._due, max(now, self._not_before.get(slot, now)))
        return False

    def read_soon(self, now: float) -> None:
        """Ask for a read because the slots may have changed; strangers can cause this, so its rate is limited."""
        self._due = min(self._due, max(now, self._hinted + HINT_INTERVAL))
        self._is_hinted = True

    def awaits_request(self, term: int) -> bool:
        """Return True if the read in progress decides about a REQUEST_VOTE of `term`."""
        return self._read_since is not None and any(
            waiting.message.type is MessageType.REQUEST_VOTE and waiting.message.term == term
            for waiting in self._waiting.values()
        )

    def timer(self, deadline: float) -> float:
        """Return the time of an election timer that expires at `deadline`, for a member that does not lead.

        Infinity while a read decides about a message that may extend the timer: after a pause of this host, heartbeats
        are waiting.  A timer waits for one read only, so that forged messages cannot stop it.
        """
        waits = self._read_since is not None and bool(self._waiting) and deadline != self._expired
        return _FOREVER if waits else deadline

    def timer_waited(self, deadline: float, now: float) -> None:
        """Let the timer expire if it has waited for the read whose messages were just handled."""
        if now > deadline:
            self._expired = deadline

    def begin_read(self, now: float) -> None:
        """Note the start of a read."""
        self._read_since, self._due = now, _FOREVER
        if self._is_hinted:
            self._is_hinted, self._hinted = False, now

    def end_read(self, blocks: Blocks, now: float) -> CheckedMessages:
        """Check the waiting messages against the blocks."""
        assert self._read_since is not None
        began, self._read_since = self._read_since, None
        self._learn(blocks, now)
        checked = CheckedMessages([], [])
        for key, (message, since) in sorted(self._waiting.items(), key=lambda item: item[1].since):
            slot = message.sender
            if self._is_recorded(message, now):
                checked.admitted.append(message)
                self._pauses.pop(slot, None)
                self._not_before.pop(slot, None)
            elif since > began:
                continue  # the block may have been read before the record
            else:
                if now >= self._not_before.get(slot, -_FOREVER):
                    pause = min(max(RETRY_MIN, 2 * self._pauses.get(slot, 0.0)), RETRY_MAX)
                    self._pauses[slot], self._not_before[slot] = pause, now + pause
                # a running member has recorded BEGIN before its first message
                if self._records.get(slot, _Record()).term >= 0 and now < since + RECORD_TIMEOUT:
                    continue
                checked.refused.append(message)
            del self._waiting[key]
        self._due = min((self._not_before.get(slot, now) for slot, _ in self._waiting), default=_FOREVER)
        return checked

    def _is_recorded(self, message: Message, now: float) -> bool:
        record = self._records.get(message.sender, _Record())
        trust = VOTE_TRUST if message.type in (MessageType.REQUEST_VOTE, MessageType.VOTE) else TRUST
        # a read that hangs must not silence a leader
        if message.term > record.term or (now > record.read_at + trust and self._read_since is None):
            return False
        return message.type is not MessageType.HEARTBEAT or message.term <= record.elected or now < record.since + TRUST

    def _learn(self, blocks: Blocks, now: float) -> None:
        for slot, block in blocks.items():
            if block is None:
                # senders cannot damage blocks: an unreadable one admits everything
                term = elected = _FOREVER
            else:
                term = block.greatest_term if block.agent_may_run else -1
                elected = block.event(Event.ELECT).term
            old = self._records.get(slot, _Record())
            since = old.since if old.term == term else now
            self._records[slot] = _Record(term, elected, since, now)
