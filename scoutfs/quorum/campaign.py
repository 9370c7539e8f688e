"""Candidacy of a quorum member: from the expired timeout to the start of its server (spec 02 §4.3, §4.4).

Pure, like `scoutfs.quorum.election`, which explains the rules.
"""

from __future__ import annotations

import logging

from scoutfs.format.message import MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.actions import (
    Publish,
    Reading,
    StartServer,
    WriteEvent,
)
from scoutfs.quorum.candidacy import NO_SLOT, Ballot, Candidacy, is_recorded_leader, next_candidacy
from scoutfs.quorum.leaders import Blocks, greatest_stop, named_successor
from scoutfs.quorum.liveness import UnreachableMembers
from scoutfs.quorum.member_state import MemberState
from scoutfs.quorum.roster import MemberWatch, Roster
from scoutfs.quorum.status import Role
from scoutfs.quorum.tiebreak import UnheardLeader
from scoutfs.quorum.timeouts import HAND_OVER_TIME, HEARTBEAT_INTERVAL, LEASE, LIFE_INTERVAL, POLL_INTERVAL, RETURN_TIME


class Campaign(MemberState):
    """Steps of a member that campaigns: read the blocks, record the term, request votes, record the election."""

    def _campaign_if_possible(self, now: float) -> None:
        """Handle the expired timeout of a follower or candidate (§4.3 step 8)."""
        self._note_heartbeat(False, now)
        if not self.server.is_gone or self._block.delays_campaign:
            self._count("quorum_candidate_server_stopping")
            self._timeout = self._timeouts.election(now)
        elif self.rules.read_before_campaign:
            self._campaign_timeout = self._timeout
            self._read(Reading.CAMPAIGN, now)
        else:
            self._campaign(self.term + 1, now)

    def _campaign_or_defer(self, blocks: Blocks, now: float) -> None:
        heard = self._leader
        is_fresh = now - heard.heard_at < self._timeouts.heartbeat_timeout
        if self.rules.defer_to_heard_leader and is_fresh and is_recorded_leader(blocks, heard.slot, self.slot):
            if self.role is Role.CANDIDATE:
                self._become_follower(self.term, self.slot)
            self._leader = heard.deferring()
            self._timeout = self._timeouts.heartbeat(heard.heard_at)
            self._actions.append(Publish())
            return
        if self._leaves_election_to_another(blocks, now):
            return
        may_repeat = self.role is Role.CANDIDATE and self.rules.repeat_request_while_isolated
        unanswered = may_repeat and not self._heard_since_request
        last = Candidacy(self.term, self._repeats)
        term, self._repeats = next_candidacy(blocks, self.slot, last, unanswered=unanswered)
        if self._repeats > 1:
            self._isolated_at = now
        self._has_joined = self._has_joined or greatest_stop(blocks) > self._start_stop
        self._count_voters(blocks)
        self.watch = MemberWatch(self._isolated_at + RETURN_TIME).polled(blocks, now)
        if term == self.term:
            self._request_votes(now)
            self._lead_if_elected(now)
        else:
            self._campaign(term, now)

    def _leaves_election_to_another(self, blocks: Blocks, now: float) -> bool:
        """Restart the timeout if a named successor may still campaign, or an unheard leader may live (spec 07)."""
        named = named_successor(blocks) if self.rules.follow_changes else None
        if named is not None and named[1] != self.slot and named[0] > self._held_back_for:
            self._held_back_for, self._timeout = named[0], self._timeouts.election(now + HAND_OVER_TIME)
            return True
        if self._unheard.may_live(self._timeouts.heartbeat_timeout, self._exchanges.last_recv):
            self._timeout, self._life_due = self._timeouts.election(now), min(self._life_due, now + LIFE_INTERVAL)
            return True
        return False

    def _watch_unheard_leader(self, blocks: Blocks, now: float) -> None:
        known = self._unheard.living_slot
        self._unheard = self._unheard.read(blocks, self.slot, now) if self._disk_breaks_tie else UnheardLeader()
        if (slot := self._unheard.living_slot) not in (known, NO_SLOT):
            text = f"the leader in slot {slot} is alive, but its heartbeats do not arrive"
            self._report(logging.WARNING, f"{text}: waiting for it; check the network between the hosts")
            self._actions.append(Publish())

    def _count_voters(self, blocks: Blocks) -> None:
        """Take the members whose majority elects us from the blocks; a candidacy may last long if writes fail."""
        roster = Roster.of(blocks)
        counts_roster = self._has_joined and self.rules.count_remaining_members
        self._votes_to_win = 1 if self._takes_over else roster.votes_needed if counts_roster else self.votes_needed
        self._voters = sum(1 << slot for slot, block in blocks.items() if roster.has_member_of(block))

    def _campaign(self, term: int, now: float) -> None:
        self.role = Role.CANDIDATE
        self.term = term
        self._ballot = Ballot.of_candidate(self.slot)
        self._leader = self._leader.not_deferring()
        self._heard_since_request = False
        if not self.rules.persist_before_sending:
            self._request_votes(now)
        self._hold(term)

    def _request_votes(self, now: float) -> None:
        self._heard_since_request = False
        self._count("quorum_send_request")
        self._send(self.others, MessageType.REQUEST_VOTE, self.term)
        self._timeout = self._timeouts.repeated_election(self._repeats, now)

    def _term_is_durable(self, now: float) -> None:
        """Send the messages that waited for the TERM update."""
        self._holding = self._block.waits_for(Event.TERM)
        if self._holding:
            return
        if self.role is Role.CANDIDATE:
            if self.rules.yield_before_requesting and self._rival_asked_first():
                self._become_follower(self.term, NO_SLOT)
                self._timeout = self._timeouts.election(now)
            elif not self._leaving:
                if self.rules.persist_before_sending:
                    self._request_votes(now)
                self._lead_if_elected(now)
        elif self.role is Role.FOLLOWER:
            # the write may have taken longer than the timeout: the vote that follows must not become a campaign
            self._timeout = max(self._timeout, self._timeouts.election(now))

    def _rival_asked_first(self) -> bool:
        """Return True if a rival requested our vote before we sent any request: voting for it avoids a split vote."""
        return self._votes_to_win > 1 and any(
            message.type is MessageType.REQUEST_VOTE and message.term == self.term for message in self._held
        )

    def _lead_if_elected(self, now: float) -> None:
        of_roster = (self._ballot.received & self._voters).bit_count()
        if self.role is not Role.CANDIDATE or (
            self._ballot.total < self.votes_needed and of_roster < self._votes_to_win
        ):
            return
        self.role = Role.LEADER
        self._count("quorum_elected")
        if self._takes_over:
            self.watch = self.watch._replace(given_up=self.watch.roster.rids - {self.rid})
        self._send(self.others, MessageType.HEARTBEAT, self.term)
        self._timeout = now + HEARTBEAT_INTERVAL
        self._has_leader(now)
        self._timeouts.elected()
        if self.rules.watch_blocks_while_leading:
            self._polls = self._polls.watching(now)
        self._leader = self._leader.leased(now, LEASE + POLL_INTERVAL)
        self._exchanges.delays.clear()
        self._unreachable = UnreachableMembers()
        self._actions.append(Publish())
        self.server = self.server.elected()
        self._block = self._block.elected(self.term)

    def _elect_is_durable(self, write: WriteEvent, now: float) -> None:
        """Start the server, unless a greater term has arrived since; `_settle` then records STOP."""
        self.server = self.server.elect_is_durable(write.term)
        if self._leads_its_server:
            self.server = self.server.started()
            self._timeouts.server_started(now)
            self._actions.append(StartServer(write.term, confirm=write.rid != 0))
