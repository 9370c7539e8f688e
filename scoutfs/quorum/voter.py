"""A quorum member's role, term, vote and timeout, and the handling of messages that change them (spec 02 §4.3).

Pure, like `scoutfs.quorum.election`, which explains the rules.
"""

import logging
from collections import deque
from collections.abc import Iterable

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, votes_to_win
from scoutfs.quorum.candidacy import NO_SLOT, Ballot
from scoutfs.quorum.liveness import LeaderLease
from scoutfs.quorum.outbox import Outbox
from scoutfs.quorum.own_block import QuorumBlockUpdates
from scoutfs.quorum.status import Exchanges, Role
from scoutfs.quorum.timeouts import HEARTBEAT_INTERVAL, LEASE, POLL_INTERVAL, Timeouts

ABSURD_TERM_STEP = 1 << 32
"""Largest plausible jump in term.  A message whose term exceeds ours by more than this is refused."""

_HELD_MESSAGES_MAX = 64


class Voter:
    """The election state that a member has in every role.  Times are in monotonic seconds.

    present: the numbers of all configured slots
    term: the highest term in the quorum blocks at startup
    """

    def __init__(
        self,
        slot: int,
        present: Iterable[int],
        term: int,
        now: float,
        timeouts: Timeouts,
        block: QuorumBlockUpdates,
        out: Outbox,
    ) -> None:
        self.slot = slot
        self.timeouts = timeouts
        self._block = block
        self._out = out
        self.set_slots(present)
        self.role = Role.FOLLOWER
        self.term = term
        self._start_term = term  # an earlier node in this slot may have voted in any term up to this one
        self.ballot = Ballot()  # votes of the current term
        self.timeout = now  # next campaign, or next heartbeat of a leader
        self.leader = LeaderLease(lease_until=now)  # last heartbeat received, and the lease of that leader
        self.head_start = 0.0  # seconds by which we campaign earlier after the loss of a leader
        self.is_leaving = False  # a clean unmount was requested
        self.is_holding = False  # a TERM update is not durable yet
        self.held: deque[Message] = deque(maxlen=_HELD_MESSAGES_MAX)  # messages received while holding
        self.exchanges = Exchanges()  # last messages, for the status only

    def set_slots(self, present: Iterable[int]) -> None:
        """Set the configured slots, and recompute the number of votes needed."""
        self.others = tuple(sorted(nr for nr in present if nr != self.slot))
        self.votes_needed = votes_to_win(len(self.others) + 1)

    def record(self, event: Event) -> None:
        """Queue an update that records `event` for the current term in our block."""
        self._block.update(event, self.term)

    # -- roles -------------------------------------------------------------------------------------------------------

    def become_follower(self, *, may_vote: bool = False) -> None:
        """Become a follower in the current term.  Our vote counts as already cast, unless `may_vote` is set."""
        self.role = Role.FOLLOWER
        self.ballot = Ballot(given_to=NO_SLOT if may_vote else self.slot)
        self.leader = self.leader.expired()

    def end_candidacy(self) -> None:
        """Become a follower if we are a candidate."""
        if self.role is Role.CANDIDATE:
            self.become_follower()

    def become_candidate(self, term: int) -> None:
        """Vote for ourselves in a new term, and hold back all messages until that term is durable."""
        assert self.role is not Role.LEADER, "a leader must step down first"
        assert term > self.term, "we may already have voted in any term up to the current one"
        self.role = Role.CANDIDATE
        self.term = term
        self.ballot = Ballot.of_candidate(self.slot)
        self.leader = self.leader.not_deferring()
        self._hold()

    def become_leader(self, now: float) -> None:
        """Become leader of the current term, and send the first heartbeat."""
        assert self.role is Role.CANDIDATE
        assert not self.is_holding, "a heartbeat must not carry a term that is not durable"
        self.role = Role.LEADER
        self._out.count("quorum_elected")
        self.send_heartbeat(now)
        self.renew_own_lease(now)
        self.timeouts.elected()
        self.exchanges.delays.clear()

    def step_down(self) -> None:
        """Become a follower after leading.  We must not vote in this term, or it could get a second leader."""
        assert self.role is Role.LEADER
        self.exchanges.delays.clear()
        self.become_follower()

    def leave(self) -> None:
        """Start a clean unmount, after which the member neither campaigns nor serves."""
        self.is_leaving = True

    def fail(self) -> None:
        """Drop back to follower after a fatal error, keeping the votes so that the status still shows them."""
        self.role = Role.FOLLOWER

    def term_is_durable(self) -> None:
        """Stop holding back messages, unless another TERM update is still pending."""
        self.is_holding = self._block.waits_for(Event.TERM)

    # -- timeout and lease -------------------------------------------------------------------------------------------

    def wait_until(self, time: float) -> None:
        """Set the timer to expire at `time`."""
        self.timeout = time

    def wait_for_heartbeat(self, since: float) -> None:
        """Start the heartbeat timeout."""
        self.timeout = self.timeouts.heartbeat(since - self.head_start)

    def wait_for_election(self, since: float) -> None:
        """Start an election timeout."""
        self.timeout = self.timeouts.election(since)

    def campaign_soon(self, now: float) -> None:
        """Bring the timer forward, so that it expires within one election timeout."""
        self.timeout = min(self.timeout, self.timeouts.election(now))

    def send_heartbeat(self, now: float) -> None:
        """Send a heartbeat to all other slots, and set the time of the next one."""
        self._out.send(self.others, MessageType.HEARTBEAT, self.term)
        self.timeout = now + HEARTBEAT_INTERVAL

    def renew_own_lease(self, now: float) -> None:
        """Decline vote requests until after the next poll.  A leader calls this when it finds no later leader."""
        self.leader = self.leader.leased(now, LEASE + POLL_INTERVAL)

    def defer(self) -> None:
        """Follow the sender of the last heartbeat, even though its term is older than ours."""
        heard = self.leader
        self.end_candidacy()
        self.leader = heard.deferring()
        self.wait_for_heartbeat(heard.heard_at)

    def leader_has_stopped(self, now: float) -> None:
        """Treat the leader's STOP record as a RESIGNATION message that we missed."""
        self.leader = self.leader.resignation_of(self.leader.slot).not_deferring()
        self.campaign_soon(now)

    def end_lease(self) -> None:
        """Stop declining vote requests, because the leader has stepped down."""
        self.leader = self.leader.expired()

    def note_heartbeat(self, beat: bool, now: float) -> None:
        """Record the delay since the previous heartbeat, and log a new maximum (§9.4)."""
        late = self.exchanges.delays.iteration(beat, now)
        if late is not None:
            way = "send" if self.role is Role.LEADER else "recv"
            self._out.report(logging.INFO, f"longest quorum heartbeat {way} delay of {late} sec")

    # -- messages ----------------------------------------------------------------------------------------------------

    def queue(self, message: Message) -> None:
        """Queue a message until we are allowed to respond to it."""
        self.held.append(message)

    def dequeue(self) -> Message | None:
        """Remove and return the oldest queued message.  Return None if there is none or our term is not yet durable."""
        return self.held.popleft() if self.held and not self.is_holding else None

    def receive(self, message: Message, now: float) -> bool:
        """Apply a message to our role, term and vote, as in the table of `scoutfs.quorum.election`.

        Returns True if it is a heartbeat whose delay should be measured; see `note_heartbeat`.
        """
        assert not self.is_holding, "a vote must not carry a term that is not durable"
        kind = message.type
        followed = self.leader.deferring_to
        if kind is MessageType.HEARTBEAT:
            self.leader = self.leader.heartbeat_from(message.sender, now)
        elif kind is MessageType.RESIGNATION:
            if followed == NO_SLOT:
                followed = self.leader.slot  # accept it from an older term even if we have not started deferring yet
            self.leader = self.leader.resignation_of(message.sender)
        if message.term < self.term:
            self._receive_stale(message, followed, now)
        elif message.term > self.term:
            if not self._declines(message, now):
                self._adopt(message, now)
        elif kind is MessageType.HEARTBEAT:
            return self._receive_heartbeat(now)
        elif kind is MessageType.RESIGNATION:
            self._receive_resignation(now)
        elif kind is MessageType.VOTE:
            self._receive_vote(message.sender)
        else:
            self._receive_request(message.sender)
        return False

    def _receive_stale(self, message: Message, followed: int, now: float) -> None:
        """Ignore a message from an older term, unless it comes from `followed`, the leader that we are following."""
        if message.sender != followed or self.role is not Role.FOLLOWER:
            return
        if message.type is MessageType.HEARTBEAT:
            self.wait_for_heartbeat(now)
            self.leader = self.leader.leased(now)
        elif message.type is MessageType.RESIGNATION:
            self.leader = self.leader.not_deferring()
            self.wait_for_election(now - self.head_start)

    def _declines(self, message: Message, now: float) -> bool:
        """Return True if a message with a higher term should be ignored."""
        if message.term > self.term + ABSURD_TERM_STEP:
            text = f"refused term {message.term} of slot {message.sender}: ours is {self.term}"
            self._out.report(logging.WARNING, text)
            self._out.count("quorum_recv_invalid")
            return True
        if message.type is not MessageType.REQUEST_VOTE:
            return False
        return self.role is not Role.CANDIDATE and now < self.leader.lease_until

    def _adopt(self, message: Message, now: float) -> None:
        """Adopt a greater term and record it; the message is handled again once the term is durable."""
        if self.role is Role.LEADER:
            self._out.report(
                logging.WARNING,
                f"message type {int(message.type)} of slot {message.sender} has term {message.term}, ours is "
                f"{self.term}: no longer leader, shutting down the server",
            )
            self.exchanges.delays.clear()
        self._out.count("quorum_term_follower")
        self.term = message.term
        self.become_follower(may_vote=True)
        has_leader = message.type is MessageType.HEARTBEAT
        self.timeout = self.timeouts.heartbeat(now) if has_leader else self.timeouts.election(now)
        self._hold()
        self.held.appendleft(message)

    def _receive_heartbeat(self, now: float) -> bool:
        self._out.count("quorum_recv_heartbeat")
        if self.role is Role.LEADER:
            return False  # a rival, as two slots allow; the servers settle that through the quorum blocks
        self.end_candidacy()
        self.wait_for_heartbeat(now)
        self.leader = self.leader.leased(now)
        return True

    def _receive_resignation(self, now: float) -> None:
        self.end_candidacy()
        if self.role is Role.FOLLOWER:
            self._out.count("quorum_recv_resignation")
            self.wait_for_election(now - self.head_start)

    def _receive_vote(self, sender: int) -> None:
        if self.role is not Role.CANDIDATE:
            return
        self._out.count("quorum_recv_vote")
        if self.ballot.has_vote_of(sender):
            self._out.report(
                logging.WARNING,
                f"second vote of slot {sender} in term {self.term}: are several nodes using quorum slot {sender}?",
            )
        self.ballot = self.ballot.with_vote_of(sender)

    def _receive_request(self, sender: int) -> None:
        if self.role is not Role.FOLLOWER or self.ballot.given_to != NO_SLOT:
            return
        if 0 < self.term <= self._start_term:
            return
        self.ballot = Ballot(given_to=sender)
        self._out.count("quorum_send_vote")
        self._out.send((sender,), MessageType.VOTE, self.term)

    def _hold(self) -> None:
        self.is_holding = True
        self.record(Event.TERM)
