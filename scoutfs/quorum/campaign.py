"""The behaviour of a member that has no leader, from the first missed heartbeat until it is elected.

See spec 02 §4.3 and §4.4.  Pure, like `scoutfs.quorum.election`, which explains the rules.
"""

import logging

from scoutfs.format.message import MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.actions import Publish, ReadPurpose
from scoutfs.quorum.candidacy import NO_SLOT, Candidacy, is_recorded_leader, next_candidacy
from scoutfs.quorum.leaders import Blocks, find_server, greatest_stop, greatest_term, named_successor
from scoutfs.quorum.leadership import Leadership
from scoutfs.quorum.outbox import Outbox
from scoutfs.quorum.own_block import QuorumBlockUpdates
from scoutfs.quorum.preference import HEAD_START, Challenges, has_yielded, module_members
from scoutfs.quorum.roster import Roster
from scoutfs.quorum.status import Role
from scoutfs.quorum.suspicion import due_doubt
from scoutfs.quorum.tiebreak import UnheardLeader
from scoutfs.quorum.timeouts import HAND_OVER_TIME, LEASE, LIFE_INTERVAL, RETURN_TIME
from scoutfs.quorum.voter import Voter

_FOREVER = float("inf")
_NO_SIGNS = UnheardLeader()


class Campaign:
    """The part of the election that runs when heartbeats stop.

    The member periodically rewrites its quorum block to show that it is alive.  When the election timeout expires, it
    reads the other blocks, records a new term, and then requests and counts votes.

    blocks: the quorum blocks at startup
    """

    def __init__(
        self, blocks: Blocks, voter: Voter, leadership: Leadership, block: QuorumBlockUpdates, out: Outbox
    ) -> None:
        self._voter = voter
        self._leadership = leadership
        self._block = block
        self._out = out

        # before a candidacy
        self.life_due = _FOREVER  # time of the next block write that shows an unreachable leader we are alive
        self.is_unled = False  # such writes have started since the last heartbeat
        self.unheard = _NO_SIGNS  # on-disk activity of a leader whose heartbeats are not arriving
        self._read_for = voter.timeout  # the timeout that triggered the read; if it changes, we do not campaign
        self._held_back_for = 0  # term of the last leader whose named successor we have already waited for

        # requests
        self._heard_since_request = False  # if nothing has arrived since our vote request, we are probably isolated
        self._repeats = 0  # consecutive unanswered vote requests
        self._isolated_at = -_FOREVER  # last time that several requests in a row went unanswered

        # votes
        self._roster_votes_needed = voter.votes_needed  # votes from members of the roster that win this candidacy
        self._voters = 0  # bit mask of the slots in that roster
        self._has_joined = False  # the cluster has had a leader since we started
        self._start_stop = greatest_stop(blocks)  # a STOP with a higher term also proves that it has had one
        self._takes_over = False  # our own vote is enough to win the next election

        # alongside the kernel module
        self._challenges = Challenges()
        self._challenged = NO_SLOT  # the leader whose vote we need before we ask the other members

    @property
    def disk_breaks_tie(self) -> bool:
        """True if our own vote is enough to win, so we must check the quorum blocks for a live leader first."""
        return self._voter.votes_needed == 1 or self._takes_over

    def expect_heartbeat(self, now: float) -> None:
        """Schedule a sign of life on disk, in case no heartbeat arrives within the next `LEASE` seconds."""
        self.life_due = now + LEASE

    def has_leader(self, now: float) -> None:
        """Record that a heartbeat was sent or received, in any term."""
        self._has_joined = True
        self.is_unled = False
        self._takes_over = False
        self.unheard = _NO_SIGNS
        self.expect_heartbeat(now)

    def heard(self, *, is_followed: bool) -> None:
        """Record that a message arrived.  `is_followed` is True if we adopted its term or now follow its sender."""
        self._heard_since_request = True
        if is_followed:
            self._repeats = 0

    def take_over(self, is_wanted: bool, now: float) -> None:
        """Request or cancel a take-over, in which our own vote is enough to win one election."""
        self._takes_over = is_wanted
        self.unheard = _NO_SIGNS
        self._voter.end_candidacy()
        if is_wanted:
            self._voter.campaign_soon(now)

    def timer(self, now: float) -> None:
        """Handle a follower's or candidate's timer: write a sign of life, or start a campaign."""
        voter = self._voter
        if now <= voter.timeout:
            self.life_due = now + LIFE_INTERVAL
            self.is_unled = True
            self._out.read(ReadPurpose.UNLED, now)
            return
        voter.note_heartbeat(False, now)
        if not self._leadership.server.is_gone or self._block.delays_campaign:
            self._out.count("quorum_candidate_server_stopping")
            voter.wait_for_election(now)
        else:
            self._read_for = voter.timeout
            self._out.read(ReadPurpose.CAMPAIGN, now)

    def blocks_read(self, reading: ReadPurpose, blocks: Blocks, now: float) -> None:
        """Handle freshly read quorum blocks, and continue the campaign step that requested them, if any."""
        voter = self._voter
        if voter.role is Role.CANDIDATE:
            self._count_voters(blocks)
        if reading is ReadPurpose.CAMPAIGN:
            self._watch_unheard_leader(blocks, now)
            if voter.role is not Role.LEADER and voter.timeout == self._read_for and not voter.is_leaving:
                self._campaign_or_defer(blocks, now)
        elif reading is ReadPurpose.UNLED and self.is_unled:
            self._watch_unheard_leader(blocks, now)
            if not voter.is_leaving:
                self._show_life(blocks, now)

    def prefer_ours(self, blocks: Blocks, now: float) -> None:
        """Favour members that run this implementation over those that run the kernel module (spec 07 §9).

        While any member runs the kernel module, our timeouts get a head start.  If such a member leads, we challenge
        it.
        """
        voter = self._voter
        heard = voter.leader.slot
        voter.head_start = HEAD_START if module_members(blocks) else 0.0
        if voter.role is not Role.FOLLOWER:
            return
        if has_yielded(blocks.get(heard)):
            voter.end_lease()
        self._challenges = self._challenges.read(blocks, voter.slot, heard, now)
        is_idle = self._leadership.server.is_gone and not (self._block.writes or self._out.reading or voter.is_leaving)
        if self._challenges.is_due(now) and is_idle and now < voter.leader.lease_until:
            self._out.report(logging.INFO, f"asking the kernel module in slot {heard} to step down")
            self._challenges = self._challenges.made(now)
            self._challenged = heard
            self._count_voters(blocks)
            self._leadership.restart_watch(blocks, self._isolated_at + RETURN_TIME, now)
            self._campaign(max(voter.term, greatest_term(blocks)) + 1)

    def term_is_durable(self, now: float) -> None:
        """Continue once the new term is on disk.  A candidate can now send its vote requests."""
        voter = self._voter
        if voter.role is Role.CANDIDATE:
            if self._rival_asked_first():
                voter.become_follower(may_vote=True)
                voter.wait_for_election(now)
            elif not voter.is_leaving:
                self._request_votes(now)
                self.lead_if_elected(now)
        elif voter.role is Role.FOLLOWER:
            # The write may have outlasted the timeout.  Extend it, or we would campaign instead of casting our vote.
            voter.wait_until(max(voter.timeout, voter.timeouts.election(now)))

    def lead_if_elected(self, now: float) -> None:
        """Become leader if we are a candidate with votes from a majority of the slots or of the roster."""
        voter = self._voter
        if self._challenged != NO_SLOT:
            # Wait for the challenged leader's vote.  If it missed our request and we won anyway, it would be fenced.
            if not voter.ballot.has_vote_of(self._challenged):
                return
            self._challenged = NO_SLOT
            self._request_votes(now)
        of_roster = (voter.ballot.received & self._voters).bit_count()
        is_elected = voter.ballot.total >= voter.votes_needed or of_roster >= self._roster_votes_needed
        if voter.role is Role.CANDIDATE and is_elected:
            self._leadership.begin(now, by_take_over=self._takes_over)
            self.has_leader(now)

    def _show_life(self, blocks: Blocks, now: float) -> None:
        """Write a sign of life while heartbeats are missing, unless the blocks show that the leader has stopped.

        The leader's STOP record then stands in for a lost RESIGNATION message.
        """
        voter = self._voter
        block = blocks.get(voter.leader.slot)
        has_stopped = block is not None and 0 < block.event(Event.STOP).term == block.greatest_term
        is_vacant = voter.role is Role.FOLLOWER and find_server(blocks) is None
        if is_vacant and named_successor(blocks) == (voter.term, voter.slot):
            voter.wait_until(now)  # skip any back-off: the others wait only briefly for the named successor
        elif is_vacant and has_stopped:
            voter.leader_has_stopped(now)
        elif not self._block.writes:
            # Leave out the jitter, so that all followers record their doubts at the same time.
            until_election = voter.leader.heard_at + voter.timeouts.heartbeat_timeout - voter.head_start - now
            self._block.begin_doubt(due_doubt(blocks, until_election))
            voter.record(Event.TERM)

    def _watch_unheard_leader(self, blocks: Blocks, now: float) -> None:
        known = self.unheard.living_slot
        self.unheard = self.unheard.read(blocks, self._voter.slot, now) if self.disk_breaks_tie else _NO_SIGNS
        slot = self.unheard.living_slot
        if slot not in (known, NO_SLOT):
            text = f"the leader in slot {slot} is alive, but its heartbeats are not arriving"
            self._out.report(logging.WARNING, f"{text}: waiting for it; check the network between the hosts")
            self._out.add(Publish())

    def _campaign_or_defer(self, blocks: Blocks, now: float) -> None:
        voter = self._voter
        self._challenged = NO_SLOT
        is_fresh = now - voter.leader.heard_at < voter.timeouts.heartbeat_timeout - voter.head_start
        if is_fresh and is_recorded_leader(blocks, voter.leader.slot, voter.slot):
            voter.defer()
            self._out.add(Publish())
            return
        if self._leaves_election_to_another(blocks, now):
            return
        unanswered = voter.role is Role.CANDIDATE and not self._heard_since_request
        last = Candidacy(voter.term, self._repeats)
        term, self._repeats = next_candidacy(blocks, voter.slot, last, unanswered=unanswered)
        if self._repeats > 1:
            self._isolated_at = now
        self._has_joined = self._has_joined or greatest_stop(blocks) > self._start_stop
        self._count_voters(blocks)
        self._leadership.restart_watch(blocks, self._isolated_at + RETURN_TIME, now)
        if term == voter.term:
            self._request_votes(now)
            self.lead_if_elected(now)
        else:
            self._campaign(term)

    def _leaves_election_to_another(self, blocks: Blocks, now: float) -> bool:
        """Return True, and restart the timeout, if we should not campaign yet (spec 07).

        That is the case while the leader's named successor has priority, or a silent leader may still be alive.
        """
        voter = self._voter
        named = named_successor(blocks)
        if named is not None and named[1] != voter.slot and named[0] > self._held_back_for:
            self._held_back_for = named[0]
            voter.wait_for_election(now + HAND_OVER_TIME)
            return True
        if self.unheard.may_live(voter.timeouts.heartbeat_timeout, voter.exchanges.last_recv):
            self.life_due = min(self.life_due, now + LIFE_INTERVAL)
            voter.wait_for_election(now)
            return True
        return False

    def _count_voters(self, blocks: Blocks) -> None:
        """Recompute from the blocks who votes and how many votes we need.  Both can change during a long candidacy."""
        roster = Roster.of(blocks)
        needed = roster.votes_needed if self._has_joined else self._voter.votes_needed
        self._roster_votes_needed = 1 if self._takes_over else needed
        self._voters = sum(1 << slot for slot, block in blocks.items() if roster.has_member_of(block))

    def _campaign(self, term: int) -> None:
        """Become a candidate.  The vote requests follow in `term_is_durable`."""
        assert self._leadership.server.is_gone, "our next ELECT would overwrite the record of a running server"
        self._voter.become_candidate(term)
        self._heard_since_request = False

    def _request_votes(self, now: float) -> None:
        voter = self._voter
        assert voter.role is Role.CANDIDATE
        assert not voter.is_holding, "a request must not carry a term that is not durable"
        self._heard_since_request = False
        self._out.count("quorum_send_request")
        asked = voter.others if self._challenged == NO_SLOT else (self._challenged,)
        self._out.send(asked, MessageType.REQUEST_VOTE, voter.term)
        voter.wait_until(voter.timeouts.repeated_election(self._repeats, now))

    def _rival_asked_first(self) -> bool:
        """Return True if a rival asked for our vote before we sent our requests.  Yielding avoids a split vote."""
        return self._roster_votes_needed > 1 and any(
            message.type is MessageType.REQUEST_VOTE and message.term == self._voter.term
            for message in self._voter.held
        )
