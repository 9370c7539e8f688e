"""Leadership of a quorum member: heartbeats, polls of the blocks, and its server from ELECT to STOP (spec 02 §4.3, §7).

Pure, like `scoutfs.quorum.election`, which explains the rules.
"""

from __future__ import annotations

import logging

from scoutfs.fencing.leases import LENGTH, outlasted
from scoutfs.format.message import MessageType
from scoutfs.format.quorum import Event, LeaseTerms
from scoutfs.quorum.actions import ContinueServer, Publish, ReadPurpose, StartServer, StopServer, WriteEvent
from scoutfs.quorum.leaders import Blocks, later_leader
from scoutfs.quorum.led_server import LedServer, ServerStatus
from scoutfs.quorum.liveness import UnreachableMembers
from scoutfs.quorum.outbox import Outbox
from scoutfs.quorum.own_block import QuorumBlockUpdates
from scoutfs.quorum.roster import MemberWatch, marked_as_fenced, running_rids
from scoutfs.quorum.status import Role
from scoutfs.quorum.suspicion import doubters, first_terms
from scoutfs.quorum.tiebreak import is_asked_for_life
from scoutfs.quorum.timeouts import LIFE_INTERVAL, POLL_INTERVAL, RESIGNATION_BACK_OFF
from scoutfs.quorum.voter import Voter

_FOREVER = float("inf")


class Leadership:
    """Server of a member, and what it knows as a leader about the other members.  Times are monotonic seconds.

    rid: id of our mount
    blocks: quorum blocks at the start
    """

    def __init__(self, rid: int, blocks: Blocks, voter: Voter, block: QuorumBlockUpdates, out: Outbox) -> None:
        self._rid, self._rules = rid, voter.rules
        self._voter, self._block, self._out = voter, block, out
        self.server = LedServer()  # the server that we run while leading
        self.watch = MemberWatch()  # what the polls show
        self.fenced = marked_as_fenced(blocks) & running_rids(blocks)  # fenced members, for our mark
        self._poll_due = _FOREVER  # next poll, which detects a later leader
        self._unreachable = UnreachableMembers()  # members that cannot connect to our server
        self._hand_over: tuple[int, int] | None = None  # our term as a leader, and the slot of our successor
        self.lease_terms: LeaseTerms | None = None  # of our last leadership, for our mark
        self._earlier_leases_end = _FOREVER  # time by which the leases of all earlier servers have ended
        self._answer_by = _FOREVER  # time at which we answer doubts, however many there are

    @property
    def poll_deadline(self) -> float:
        """Time of the next poll, or the time at which the read in progress has taken too long."""
        if self._out.reading is None:
            return self._poll_due
        return self._out.read_since + self._voter.timeouts.storage

    @property
    def successor(self) -> int | None:
        """Slot that we have named as our successor in the current term."""
        return self._hand_over[1] if self._hand_over and self._hand_over[0] == self._voter.term else None

    @property
    def leads_its_server(self) -> bool:
        """True if the server is that of the term that we lead, and should run."""
        voter = self._voter
        return voter.role is Role.LEADER and voter.term == self.server.start_term and not voter.is_leaving

    # -- leading -----------------------------------------------------------------------------------------------------

    def begin(self, now: float, *, by_take_over: bool) -> None:
        """Lead the current term, and record ELECT."""
        self._voter.become_leader(now)
        if by_take_over:
            self.watch = self.watch._replace(given_up=self.watch.roster.rids - {self._rid})
        if self._rules.watch_blocks_while_leading:
            self._poll_due = now + POLL_INTERVAL
        self._unreachable = UnreachableMembers()
        if self._rules.doubt_silent_leader:
            self.lease_terms = first_terms(self._voter.term, self._voter.timeouts.heartbeat_timeout)
            self._earlier_leases_end = self._answer_by = _FOREVER
        self._out.add(Publish())
        self.server = self.server.elected()
        self._block.elected(self._voter.term)

    def timer(self, now: float) -> bool:
        """Send a heartbeat, poll the blocks, or give up on what hangs; return True if a heartbeat was sent."""
        voter = self._voter
        if self._rules.watch_blocks_while_leading and voter.timeouts.is_stuck(self.server.is_waiting, now):
            problem = "the server did not stop" if self.server.is_stopping else "the server did not start"
            self.resign(f"{problem}; a device may be hung. Another member will lead", now)
            return False
        beats = now > voter.timeout
        if beats:
            self._out.count("quorum_send_heartbeat")
            voter.send_heartbeat(now)
            voter.note_heartbeat(True, now)
        if now <= self.poll_deadline:
            return beats
        if self._out.reading is None:
            self._poll_due = now + POLL_INTERVAL
            self._out.read(ReadPurpose.WATCH, now)
        else:
            limit = voter.timeouts.storage
            self.resign(f"reading quorum blocks took over {limit:g} s: shutting down the server", now)
        return beats

    def polled(self, blocks: Blocks, now: float) -> None:
        """Renew the lease of a leader with the blocks of a poll, or step down if they show a later leader."""
        voter = self._voter
        if voter.role is not Role.LEADER:
            return
        is_asked = self._rules.break_ties_by_disk and is_asked_for_life(self.watch.blocks, blocks, voter.slot)
        self.watch = self.watch.polled(blocks, now)
        later = later_leader(blocks, voter.term)
        if later is None:
            if blocks.get(voter.slot) is not None:
                voter.renew_own_lease(now)
            if self._revise_lease_terms(blocks, now) or (is_asked and not self._block.writes):
                voter.record(Event.TERM)
            self._resign_if_unreachable(blocks)
            return
        text = f"slot {later.slot} recorded a leader of term {later.term}, ours is {voter.term}: no longer leader, "
        self._step_down(logging.WARNING, f"{text}shutting down the server", now)
        voter.record(Event.TERM)  # the successor then waits for our STOP, see `time_to_stop`

    def resign(self, text: str, now: float) -> None:
        """Step down without waiting for our server, which may hang; a successor fences it unless it records STOP."""
        self._send_resignation(self._voter.term)
        self._step_down(logging.ERROR, text, now)

    def hand_over(self, successor: int) -> None:
        """Name the slot that campaigns first, and stop our server."""
        self._out.report(logging.INFO, f"handing over leadership to slot {successor}")
        self._hand_over = self._voter.term, successor
        self._voter.record(Event.TERM)
        self.stop_server()

    # -- other members -----------------------------------------------------------------------------------------------

    def watch_anew(self, blocks: Blocks, wary_until: float, now: float) -> None:
        """Begin to watch the members, with the blocks that a candidate has read; see `MemberWatch`."""
        self.watch = MemberWatch(wary_until).polled(blocks, now)

    def heard_from(self, slot: int) -> None:
        """Note a message of the member in `slot`."""
        self.watch = self.watch.heard_from(slot)

    def learn_fenced(self, rids: frozenset[int], blocks: Blocks) -> None:
        """Take the members that the marks of others name as fenced; drop those whose blocks show their end."""
        if None not in blocks.values():
            self.fenced = (self.fenced | rids) & running_rids(blocks)

    def mount_fenced(self, rid: int) -> None:
        """Record in our mark that our server has fenced a mount, if that was a member."""
        if rid in self.watch.roster.rids - self.fenced:
            self.fenced = self.fenced & running_rids(self.watch.blocks) | {rid}
            self.rewrite_mark()

    def rewrite_mark(self) -> None:
        """Write our block again if our server is up.  A leader whose server starts records FENCE anyway."""
        if self.leads_its_server and self.server.status is ServerStatus.UP:
            self._voter.record(Event.FENCE)

    # -- server ------------------------------------------------------------------------------------------------------

    def elect_is_durable(self, write: WriteEvent, now: float) -> None:
        """Start or continue the server, unless a greater term has arrived since; `settle` then records STOP."""
        if self.server.elect_is_due:
            self.server = self.server.elect_is_durable(write.term)
            doubt = self._block.end_doubt(now)
            if self.leads_its_server:
                self.server = self.server.started()
                self._voter.timeouts.server_started(now)
                self._out.add(StartServer(write.term, confirm=write.rid != 0, doubt=doubt))
        elif self.server.status is ServerStatus.FENCED and not self.server.stop_requested:
            self._out.add(ContinueServer())

    def fence_is_durable(self) -> None:
        """Note that FENCE is recorded."""
        self.server = self.server.fence_is_durable()

    def write_failed(self, write: WriteEvent) -> None:
        """Stop the server.  A failed ELECT may have reached the disk, so its STOP must follow."""
        if write.event is Event.ELECT and self.server.elect_is_due:
            self.server = self.server.elect_is_durable(write.term)
        self.stop_server()

    def server_changed(self, status: ServerStatus, now: float) -> None:
        """Take a new status of the server."""
        if status is ServerStatus.DOWN:
            self._voter.timeouts.server_ended(now, failed=not self.server.stop_requested)
        self.server = self.server.became(status)
        if status is ServerStatus.FENCED:
            self._block.earlier_is_fenced()
            if self.leads_its_server:
                self._voter.record(Event.ELECT)

    def stop_server(self) -> None:
        """Ask a running server to stop, once."""
        if self.server.is_running and not self.server.stop_requested:
            self.server = self.server.stop_sent()
            self._out.add(StopServer())

    def settle(self, now: float) -> None:
        """Bring server, block and role into agreement (steps 11 to 13 of §4.3)."""
        if not self.leads_its_server:
            self.stop_server()
        elif self.server.lacks_fence and not self._block.waits_for(Event.FENCE):
            self._voter.record(Event.FENCE)
        if self.server.has_ended:
            self._server_ended(now)

    def _server_ended(self, now: float) -> None:
        """Resign if we still lead, and record STOP: our server is down."""
        voter = self._voter
        term, self.server = self.server.start_term, self.server.stop_is_recorded()
        if voter.role is Role.LEADER:
            self._out.count("quorum_server_shutdown")
            voter.step_down(may_vote=not self._rules.keep_vote_after_resigning)
            voter.wait_until(voter.timeouts.election(now) + (RESIGNATION_BACK_OFF if self._is_unreachable else 0.0))
            self._send_resignation(term)
        if self._block.earlier is not None:
            self._out.report(logging.ERROR, self._block.warning)
        self._block.stopped(term)

    def _send_resignation(self, term: int) -> None:
        self._out.count("quorum_send_resignation")
        self._out.send(self._voter.others, MessageType.RESIGNATION, term)

    def _step_down(self, level: int, text: str, now: float) -> None:
        self._out.report(level, text)
        self._voter.step_down()
        self._voter.wait_for_heartbeat(now)

    def _revise_lease_terms(self, blocks: Blocks, now: float) -> bool:
        """Answer doubts, and note when only our leases remain; return True if our block has to be written for that.

        Members that can elect a leader get their time for it: an answer would only make them wait for longer leases.
        """
        before = terms = self.lease_terms
        if terms is None or self.server.recorded != Event.FENCE:
            return False
        self._earlier_leases_end = min(self._earlier_leases_end, now + outlasted(LENGTH))
        if now >= self._earlier_leases_end:
            terms = terms._replace(longest_ms=terms.length_ms)
        count = doubters(blocks, terms.term, terms.answers)
        self._answer_by = min(self._answer_by, now + terms.longest_ms / 1000 + LIFE_INTERVAL) if count else _FOREVER
        if count and (now >= self._answer_by or not 2 <= self.watch.roster.votes_needed <= count):
            terms, self._answer_by = terms._replace(answers=terms.answers + 1), _FOREVER
        self.lease_terms = terms
        return terms != before

    def _resign_if_unreachable(self, blocks: Blocks) -> None:
        """Stop the server if a majority of members is alive but cannot connect to it.

        Otherwise our heartbeats would keep those members from campaigning while we have them fenced one by one.
        """
        serves = self.server.status is ServerStatus.UP and not self.server.stop_requested
        if not serves or not self._rules.resign_if_unreachable:
            return
        self._unreachable = self._unreachable.polled(blocks, self._voter.others)
        if self._is_unreachable:
            self._out.report(logging.ERROR, self._unreachable.text)
            self.stop_server()

    @property
    def _is_unreachable(self) -> bool:
        return 2 <= self._voter.votes_needed <= len(self._unreachable.slots)
