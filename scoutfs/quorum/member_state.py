"""State of an election agent: role, term, votes, timeouts, server, and the pending updates of its quorum block.

Pure, like `scoutfs.quorum.election`, which explains the rules.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Collection, Iterable
from random import Random

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, Mark, MemberFeature
from scoutfs.quorum.actions import (
    STRICT_RULES,
    Action,
    Count,
    ReadBlocks,
    Reading,
    Report,
    Rules,
    Send,
)
from scoutfs.quorum.candidacy import Ballot, votes_to_win
from scoutfs.quorum.leaders import Blocks, dead_leader, expects_leader, find_server, greatest_stop, greatest_term
from scoutfs.quorum.led_server import LedServer
from scoutfs.quorum.liveness import LeaderLease, QuorumBlockPolls, UnreachableMembers
from scoutfs.quorum.own_block import QuorumBlockUpdates
from scoutfs.quorum.roster import MemberWatch, marked_as_fenced, running_rids
from scoutfs.quorum.status import Exchanges, QuorumStatus, Role
from scoutfs.quorum.tiebreak import UnheardLeader
from scoutfs.quorum.timeouts import LEASE, Timeouts

_HELD_MESSAGES_MAX = 64
_FOREVER = float("inf")
_NO_SIGNS = UnheardLeader()


class MemberState:
    """State of the election agent of one member, and the steps that all its roles share.

    slot: number of our quorum slot
    present: numbers of all present slots
    rid: id of our mount
    heartbeat_timeout: seconds
    blocks: quorum blocks of the present slots at the start, None for an unreadable one
    now: monotonic seconds, as in every later call
    random: source of the timeouts
    dead: earlier mounts of this host that have certainly ended
    """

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
        rules: Rules = STRICT_RULES,
        dead: Collection[int] = (),
    ) -> None:
        self.slot = slot
        self._set_slots(present)
        self.rid = rid
        self.rules = rules
        jitter, back_off = rules.jitter_heartbeat_timeout, rules.back_off_after_failed_server
        self._timeouts = Timeouts(heartbeat_timeout, random, jitter=jitter, back_off=back_off)

        # life of the agent
        self._begun = False  # BEGIN is durable, the slot is ours
        self._leaving = False  # a clean unmount was requested
        self._leave_by = _FOREVER  # failed updates are not repeated after this time
        self._waits_for_stop = True  # END must follow the STOP of the server
        self._ending = False  # END is being written
        self.finished = False  # the agent ignores all further input

        # role and votes
        self.role = Role.FOLLOWER
        self.term = greatest_term(blocks)
        self._start_term = self.term  # an earlier mount of the slot may have voted up to this term
        self._ballot = Ballot()  # votes of the current term
        self._timeout = now  # next campaign, or next heartbeat of a leader

        # candidacy
        self._campaign_timeout = now  # `_timeout` when the blocks were requested; a newer one cancels the campaign
        self._heard_since_request = False  # a candidate without any answer is probably isolated
        self._repeats = 0  # consecutive unanswered vote requests
        self._isolated_at = -_FOREVER  # last time at which several requests in a row had no answer
        self._votes_to_win = self.votes_needed  # of the roster, in the current candidacy
        self._voters = 0  # bit mask of the slots of that roster
        self._has_joined = False  # the cluster has had a leader since our start
        self._start_stop = greatest_stop(blocks)  # a greater STOP shows that as well
        self._takes_over = False  # the own vote is enough, once
        self._held_back_for = 0  # term of the last leader whose successor has had its time
        self._hand_over: tuple[int, int] | None = None  # our term as a leader, and the slot of our successor

        # other members
        self._leader = LeaderLease(lease_until=now)  # last heartbeat received, and the lease of that leader
        self._polls = QuorumBlockPolls()  # read of the blocks in progress, and the next one of a leader
        self._unreachable = UnreachableMembers()  # members that cannot connect to our server
        self._life_due = _FOREVER  # next write that shows a leader out of reach that we are alive
        self._is_unled = False  # such writes have begun since the last heartbeat
        self._fenced = marked_as_fenced(blocks) & running_rids(blocks)  # fenced members, for our mark
        self.watch = MemberWatch()  # what the polls of a leader show
        self._unheard = _NO_SIGNS  # what the block of a leader without heartbeats shows
        self._exchanges = Exchanges()  # last messages, for the status only

        # server and own block
        self.server = LedServer()  # the server that we run while leading
        self._block = QuorumBlockUpdates()  # pending updates of our block
        self._holding = False  # a TERM update is not durable yet
        self._held: deque[Message] = deque(maxlen=_HELD_MESSAGES_MAX)  # messages received while holding

        self._actions: list[Action] = []  # result of the current input
        own = blocks.get(slot)
        self._own_block_was_read = own is not None
        if (ended := dead_leader(blocks, slot, dead)) is not None:
            self._block = QuorumBlockUpdates.after_death_of(ended)
            self._report(logging.INFO, f"leader {ended.rid:016x} of term {ended.term} is dead: recording its STOP")
        elif rules.remember_overwritten_leader and own is not None:
            self._block = QuorumBlockUpdates.taken_over(own, rid)
        recorded = find_server(blocks)
        has_crashed = own is not None and own.agent_may_run and own.event(Event.BEGIN).rid in dead
        self._awaits_boot = has_crashed and recorded is not None and recorded.rid not in dead
        own_slot = slot if rules.campaign_after_own_death else None
        self._expects_leader = expects_leader(blocks, own_slot)  # the first timeout is that of heartbeats

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """Monotonic seconds; call `timer` when the time is strictly greater and the socket is empty."""
        if self.finished or not self._begun:
            return _FOREVER
        if self.role is Role.LEADER and not self._ending:
            return min(self._timeout, self._polls.deadline(self._timeouts.heartbeat_timeout))
        if self._polls.reading is not None:
            return _FOREVER
        if self._block.retry_at is not None:
            return self._block.retry_at
        return _FOREVER if self._holding or self._leaving else min(self._timeout, self._life_due)

    @property
    def mark(self) -> Mark | None:
        """Mark to write with each update of our block."""
        features = MemberFeature.HAND_OVER if self.rules.count_remaining_members else MemberFeature.NONE
        if self.rules.follow_changes:
            features |= MemberFeature.CHANGES
        leads = self.role is Role.LEADER and self.rules.break_ties_by_disk
        successor = self._hand_over[1] if self._hand_over and self._hand_over[0] == self.term else None
        mark = Mark(self.rid, features, self._fenced, self._is_unled, leads, successor)
        return mark if features or self._is_unled or leads else None

    @property
    def status(self) -> QuorumStatus:
        """Immutable snapshot for `quorum/status`."""
        return QuorumStatus(
            self.slot,
            self.term,
            self.role,
            self._ballot.given_to,
            self._ballot.received,
            self._timeout,
            self.server.start_term,
            self.server.recorded,
            dict(self._exchanges.last_send),
            dict(self._exchanges.last_recv),
            self._exchanges.delays.snapshot(),
            self._unheard.living_slot,
        )

    @property
    def _disk_breaks_tie(self) -> bool:
        """True if the own vote elects, so that only the blocks can show whether the leader lives."""
        return self.rules.break_ties_by_disk and (self.votes_needed == 1 or self._takes_over)

    @property
    def _leads_its_server(self) -> bool:
        return self.role is Role.LEADER and self.term == self.server.start_term and not self._leaving

    # -- helpers -----------------------------------------------------------------------------------------------------

    def _set_slots(self, present: Iterable[int]) -> None:
        self.others = tuple(sorted(nr for nr in present if nr != self.slot))
        self.votes_needed = votes_to_win(len(self.others) + 1)

    def _become_follower(self, term: int, vote_for: int) -> None:
        self.role = Role.FOLLOWER
        self.term = term
        self._ballot = Ballot(given_to=vote_for)
        self._leader = self._leader.expired()
        self._polls = self._polls.not_watching()

    def _has_leader(self, now: float) -> None:
        """Note a heartbeat that was received or sent."""
        self._has_joined, self._is_unled, self._takes_over, self._unheard = True, False, False, _NO_SIGNS
        self._expect_heartbeat(now)

    def _expect_heartbeat(self, now: float) -> None:
        if self.rules.show_life_without_leader:
            self._life_due = now + LEASE

    def _hold(self, term: int) -> None:
        self._holding = True
        self._update(Event.TERM, term)

    def _update(self, event: Event, term: int) -> None:
        self._block = self._block.update(event, term)

    def _read(self, reading: Reading, now: float) -> None:
        self._polls = self._polls.begun(reading, now)
        self._actions.append(ReadBlocks())

    def _send(self, slots: tuple[int, ...], kind: MessageType, term: int) -> None:
        if not slots:
            return
        message = Message(term, kind, self.slot)
        self._actions += [Send(slot, message) for slot in slots]

    def sent(self, slot: int, message: Message, now: float) -> None:
        """Note an attempt to send `message` to `slot`, successful or not, for the status."""
        self._exchanges.sent(slot, message, now)

    def _take_actions(self) -> list[Action]:
        """Return the collected actions; the next block update comes last, and only if no other is in progress."""
        write = self._block.due
        if write is not None and not self.finished:
            self._block = self._block.begun()
            self._actions.append(write)
        actions, self._actions = self._actions, []
        return actions

    def _count(self, counter: str) -> None:
        self._actions.append(Count(counter))

    def _report(self, level: int, text: str) -> None:
        self._actions.append(Report(level, text))

    def _note_heartbeat(self, beat: bool, now: float) -> None:
        """Count the delay since the previous heartbeat (step 16)."""
        late = self._exchanges.delays.iteration(beat, now)
        if late is not None:
            way = "send" if self.role is Role.LEADER else "recv"
            self._report(logging.INFO, f"longest quorum heartbeat {way} delay of {late} sec")
