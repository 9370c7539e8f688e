"""Verification of datagrams against their sender's quorum block, so that forged ones cannot depose a leader.  Pure.

Without a shared key, datagrams are not authenticated.  An unprivileged process can bind the port of a slot that is not
in use and send messages in its name.  But only real nodes can write quorum blocks, and a member records a term before
it sends any message in that term.  So a message is accepted only if the sender's block shows a running member that
has recorded the message's term.

The kernel module records its term shortly after sending REQUEST_VOTE, not before.  So a message without a matching
record is kept for a second while the blocks are reread.
"""

from typing import NamedTuple

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.leaders import Blocks

TRUST = 10.0
"""Seconds for which a block is trusted after it was read.  Also the time that a new leader has to record ELECT."""

VOTE_TRUST = 1.0
"""The shorter `TRUST` for votes and vote requests.  They are rare, and a departed member must not appear to vote."""

REFRESH = 5.0
"""Age, in seconds, at which a cached block is refreshed in the background, without delaying messages."""

RECORD_TIMEOUT = 1.0
"""Seconds that a message waits for its term to appear in the sender's block."""

RETRY_MIN = 0.01
RETRY_MAX = 1.0
"""Bounds, in seconds, of the exponential back-off between reads for a slot whose messages cannot be verified."""

HINT_INTERVAL = 0.2
"""Minimum seconds between reads triggered by messages that suggest the slots have changed."""

_FOREVER = float("inf")


class _Record(NamedTuple):
    """The state of a sender according to its quorum block.

    term: the highest recorded term, or -1 if no member is running
    elected: the last term in which it was elected
    since: the time at which `term` was first seen
    read_at: the time at which the block was read
    """

    term: float = -1
    elected: float = -1
    since: float = -_FOREVER
    read_at: float = -_FOREVER


class _Waiting(NamedTuple):
    message: Message
    since: float


class CheckedMessages(NamedTuple):
    """The waiting messages that were accepted or rejected after a read of the quorum blocks.

    admitted: verified messages, oldest first
    refused: messages whose term was not recorded in time; they probably came from another program
    """

    admitted: list[Message]
    refused: list[Message]


class SenderFilter:
    """A filter that passes only messages backed by the sender's quorum block.  Times are monotonic seconds.

    The caller passes each message to `admits`.  When `deadline` passes, it calls `begin_read`, reads all blocks, and
    calls `end_read`.

    blocks: the configured slots' quorum blocks at startup
    """

    def __init__(self, blocks: Blocks, now: float) -> None:
        self._records: dict[int, _Record] = {}
        self._waiting: dict[tuple[int, MessageType], _Waiting] = {}  # the latest unverified message by (slot, type)
        self._pauses: dict[int, float] = {}  # by slot, the current back-off after failed verifications
        self._not_before: dict[int, float] = {}  # by slot, the end of that back-off
        self._due = _FOREVER  # time of the next read
        self._read_since: float | None = None  # start of the read in progress
        self._expired = -_FOREVER  # the election deadline that has already waited for one read
        self._is_hinted = False  # `read_soon` has been called since the last read began
        self._hinted = -_FOREVER  # start of the last read that `read_soon` asked for
        self._learn(blocks, now)

    @property
    def deadline(self) -> float:
        """Time of the next read; infinity if none is needed or one is in progress."""
        return self._due if self._read_since is None else _FOREVER

    def admits(self, message: Message, now: float) -> bool:
        """Return True if the message is verified.  Otherwise keep it, so that `end_read` may return it later."""
        slot = message.sender
        record = self._records.get(slot, _Record())
        if self._read_since is None and now > record.read_at + REFRESH:
            self._due = min(self._due, max(now, self._not_before.get(slot, now)))
        if self._is_recorded(message, now):
            if message.type is MessageType.RESIGNATION:
                # The member may be leaving, which frees its port for impostors.  Stop trusting its block.
                self._records[slot] = record._replace(read_at=-_FOREVER)
            return True
        self._waiting[slot, message.type] = _Waiting(message, now)
        self._due = min(self._due, max(now, self._not_before.get(slot, now)))
        return False

    def read_soon(self, now: float) -> None:
        """Schedule a read because the slots may have changed.  Rate-limited, since any sender can trigger it."""
        self._due = min(self._due, max(now, self._hinted + HINT_INTERVAL))
        self._is_hinted = True

    def awaits_request(self, term: int) -> bool:
        """Return True if a REQUEST_VOTE for `term` is waiting for the read in progress."""
        return self._read_since is not None and any(
            waiting.message.type is MessageType.REQUEST_VOTE and waiting.message.term == term
            for waiting in self._waiting.values()
        )

    def timer(self, deadline: float) -> float:
        """Return the time at which a follower's or candidate's election timer, due at `deadline`, should fire.

        The result is infinity while a read is verifying messages that might reset the timer, such as heartbeats that
        queued up while this host was paused.  A timer waits for only one read, so forged messages cannot suppress it.
        """
        waits = self._read_since is not None and bool(self._waiting) and deadline != self._expired
        return _FOREVER if waits else deadline

    def timer_waited(self, deadline: float, now: float) -> None:
        """Keep an overdue election timer from being deferred for a second read of the blocks.

        Call this after handling the messages that `end_read` returned.
        """
        if now > deadline:
            self._expired = deadline

    def begin_read(self, now: float) -> None:
        """Record that the caller has started reading the blocks."""
        self._read_since = now
        self._due = _FOREVER
        if self._is_hinted:
            self._is_hinted = False
            self._hinted = now

    def end_read(self, blocks: Blocks, now: float) -> CheckedMessages:
        """Check the waiting messages against the freshly read blocks.

        Return the accepted and the rejected messages.
        """
        assert self._read_since is not None
        began = self._read_since
        self._read_since = None
        self._learn(blocks, now)
        checked = CheckedMessages([], [])
        for key, (message, since) in sorted(self._waiting.items(), key=lambda item: item[1].since):
            slot = message.sender
            if self._is_recorded(message, now):
                checked.admitted.append(message)
                self._pauses.pop(slot, None)
                self._not_before.pop(slot, None)
            elif since > began:
                continue  # it arrived during the read, which may have missed its record
            else:
                if now >= self._not_before.get(slot, -_FOREVER):
                    pause = min(max(RETRY_MIN, 2 * self._pauses.get(slot, 0.0)), RETRY_MAX)
                    self._pauses[slot] = pause
                    self._not_before[slot] = now + pause
                # Keep waiting only if a member is running: a real one records BEGIN before it sends anything.
                if self._records.get(slot, _Record()).term >= 0 and now < since + RECORD_TIMEOUT:
                    continue
                checked.refused.append(message)
            del self._waiting[key]
        self._due = min((self._not_before.get(slot, now) for slot, _ in self._waiting), default=_FOREVER)
        return checked

    def _is_recorded(self, message: Message, now: float) -> bool:
        record = self._records.get(message.sender, _Record())
        trust = VOTE_TRUST if message.type in (MessageType.REQUEST_VOTE, MessageType.VOTE) else TRUST
        # Keep trusting an old block during a read, so that a hung read cannot silence the leader.
        if message.term > record.term or (now > record.read_at + trust and self._read_since is None):
            return False
        return message.type is not MessageType.HEARTBEAT or message.term <= record.elected or now < record.since + TRUST

    def _learn(self, blocks: Blocks, now: float) -> None:
        for slot, block in blocks.items():
            if block is None:
                # An impostor cannot damage a block, so an unreadable block admits every message.
                term = _FOREVER
                elected = _FOREVER
            else:
                term = block.greatest_term if block.may_be_running else -1
                elected = block.event(Event.ELECT).term
            old = self._records.get(slot, _Record())
            since = old.since if old.term == term else now
            self._records[slot] = _Record(term, elected, since, now)
