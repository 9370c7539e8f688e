"""The leader's duties: sending heartbeats, polling the blocks, and running the server from ELECT to STOP.

See spec 02 §4.3 and §7.  Pure, like `scoutfs.quorum.election`, which explains the rules.
"""

import logging

from scoutfs.fencing.leases import LENGTH, outlasted
from scoutfs.format.mark import LeaseTerms
from scoutfs.format.message import MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.actions import ContinueServer, Publish, ReadPurpose, StartServer, StopServer, WriteEvent
from scoutfs.quorum.leaders import Blocks, later_leader
from scoutfs.quorum.led_server import LedServer, ServerStatus
from scoutfs.quorum.liveness import UnreachableMembers
from scoutfs.quorum.outbox import Outbox
from scoutfs.quorum.own_block import QuorumBlockUpdates
from scoutfs.quorum.relief import NOTICE, Relief
from scoutfs.quorum.roster import MemberWatch, marked_as_fenced, running_rids
from scoutfs.quorum.status import Role
from scoutfs.quorum.suspicion import doubters, first_terms
from scoutfs.quorum.tiebreak import is_asked_for_life
from scoutfs.quorum.timeouts import LIFE_INTERVAL, POLL_INTERVAL, RESIGNATION_BACK_OFF
from scoutfs.quorum.voter import Voter

_FOREVER = float("inf")


class Leadership:
    """The part of the election that runs our server and monitors the other members.  Times are monotonic seconds.

    rid: our node's rid
    blocks: the quorum blocks at startup
    """

    def __init__(self, rid: int, blocks: Blocks, voter: Voter, block: QuorumBlockUpdates, out: Outbox) -> None:
        self._rid = rid
        self._voter = voter
        self._block = block
        self._out = out
        self.server = LedServer()  # the server that we run while leading
        self.watch = MemberWatch()  # the other members, as seen by our polls
        self.fenced = marked_as_fenced(blocks) & running_rids(blocks)  # fenced members, for our mark
        self._poll_due = _FOREVER  # time of the next poll for a later leader
        self._unreachable = UnreachableMembers()  # members that cannot connect to our server
        self._hand_over: tuple[int, int] | None = None  # (the term that we led, our successor's slot)
        self.relief = Relief()  # our search for a successor, while our storage is faulty
        self.lease_terms: LeaseTerms | None = None  # lease terms from our last leadership, for our mark
        self._earlier_leases_end = _FOREVER  # time by which all earlier servers' leases have expired
        self._answer_by = _FOREVER  # deadline for answering doubts, no matter how many members doubt us

    @property
    def poll_deadline(self) -> float:
        """Time of the next poll or, while a read is in progress, the time at which that read times out."""
        if self._out.reading is None:
            return self._poll_due
        return self._out.read_since + self._voter.timeouts.storage

    @property
    def successor(self) -> int | None:
        """Slot that we have named as our successor in the current term."""
        return self._hand_over[1] if self._hand_over and self._hand_over[0] == self._voter.term else None

    @property
    def leads_its_server(self) -> bool:
        """True if our server should be running: we still lead the term it was started for, and are not leaving."""
        voter = self._voter
        return voter.role is Role.LEADER and voter.term == self.server.start_term and not voter.is_leaving

    # -- leading -----------------------------------------------------------------------------------------------------

    def begin(self, now: float, *, by_take_over: bool) -> None:
        """Become leader of the current term, and record ELECT."""
        self._voter.become_leader(now)
        if by_take_over:
            self.watch = self.watch._replace(given_up=self.watch.roster.rids - {self._rid})
        self._poll_due = now + POLL_INTERVAL
        self._unreachable = UnreachableMembers()
        self.relief = Relief()
        self.lease_terms = first_terms(self._voter.term, self._voter.timeouts.heartbeat_timeout)
        self._earlier_leases_end = _FOREVER
        self._answer_by = _FOREVER
        self._out.add(Publish())
        self.server = self.server.elected()
        self._block.elected(self._voter.term)

    def timer(self, now: float) -> bool:
        """Send a heartbeat and poll the blocks when due, or resign if I/O hangs.

        Return True if a heartbeat was sent.
        """
        voter = self._voter
        if voter.timeouts.is_stuck(self.server.is_waiting, now):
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
        """Handle the result of a poll: renew our lease as leader, or step down if there is a later leader."""
        voter = self._voter
        if voter.role is not Role.LEADER:
            return
        is_asked = is_asked_for_life(self.watch.blocks, blocks, voter.slot)
        self.relief = self.relief.polled(self.watch.blocks, blocks)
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
        voter.record(Event.TERM)  # this makes the successor wait for our STOP; see `time_to_stop`

    def storage_faulty(self, seconds: float, now: float) -> None:
        """Ask for relief, accept it or withdraw the request, given that our I/O has hung or failed for `seconds`."""
        voter = self._voter
        is_wanted = seconds > voter.timeouts.storage - NOTICE
        successor = self.relief.offered_by
        if is_wanted != self.relief.is_wanted:
            self.relief = Relief(is_wanted)
            voter.record(Event.TERM)
        elif successor is not None and seconds > voter.timeouts.storage:
            self.hand_over(successor)
            text = f"this host's storage has hung or failed for {seconds:.0f} s, but works for slot {successor}"
            self.resign(f"{text}: shutting down the server; check this host's paths to the devices", now)

    def resign(self, text: str, now: float) -> None:
        """Step down without waiting for our server, which may be hung.

        The next leader fences this node unless it records STOP in time.
        """
        self._send_resignation(self._voter.term)
        self._step_down(logging.ERROR, text, now)

    def hand_over(self, successor: int) -> None:
        """Name the slot that should campaign first, and stop our server."""
        self._out.report(logging.INFO, f"handing over leadership to slot {successor}")
        self._hand_over = self._voter.term, successor
        self._voter.record(Event.TERM)
        self.stop_server()

    # -- other members -----------------------------------------------------------------------------------------------

    def restart_watch(self, blocks: Blocks, wary_until: float, now: float) -> None:
        """Start monitoring the members afresh from the blocks that we read as a candidate; see `MemberWatch`."""
        self.watch = MemberWatch(wary_until).polled(blocks, now)

    def heard_from(self, slot: int) -> None:
        """Record that a message arrived from the member in `slot`."""
        self.watch = self.watch.heard_from(slot)

    def learn_fenced(self, rids: frozenset[int], blocks: Blocks) -> None:
        """Add `rids`, which other members list as fenced, to the fenced members in our own mark.

        Nodes that the quorum blocks no longer show as running are dropped.  Does nothing if any block is unreadable.
        """
        if None not in blocks.values():
            self.fenced = (self.fenced | rids) & running_rids(blocks)

    def node_fenced(self, rid: int) -> None:
        """Record that our server has fenced a node.  If the node was a member, list it in our mark."""
        if rid in self.watch.roster.rids - self.fenced:
            self.fenced = self.fenced & running_rids(self.watch.blocks) | {rid}
            self.rewrite_mark()

    def rewrite_mark(self) -> None:
        """Write our current mark to our quorum block, if our server is up.

        If the server is still starting, the mark will be written along with the FENCE record instead.
        """
        if self.leads_its_server and self.server.status is ServerStatus.UP:
            self._voter.record(Event.FENCE)

    # -- server ------------------------------------------------------------------------------------------------------

    def elect_is_durable(self, write: WriteEvent, now: float) -> None:
        """Start or resume the server now that ELECT is on disk.  If we no longer lead, `settle` records STOP."""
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
        """Note that our FENCE record has reached the disk."""
        self.server = self.server.fence_is_durable()

    def write_failed(self, write: WriteEvent) -> None:
        """Stop the server after a failed block update.  A failed ELECT may be on disk, so it still needs a STOP."""
        if write.event is Event.ELECT and self.server.elect_is_due:
            self.server = self.server.elect_is_durable(write.term)
        self.stop_server()

    def server_changed(self, status: ServerStatus, now: float) -> None:
        """Handle a change in our server's status."""
        if status is ServerStatus.DOWN:
            self._voter.timeouts.server_ended(now, failed=self.relief.is_wanted or not self.server.stop_requested)
        self.server = self.server.became(status)
        if status is ServerStatus.FENCED:
            self._block.earlier_is_fenced()
            if self.leads_its_server:
                self._voter.record(Event.ELECT)

    def stop_server(self) -> None:
        """Ask the server to stop, unless it is not running or has already been asked."""
        if self.server.is_running and not self.server.stop_requested:
            self.server = self.server.stop_sent()
            self._out.add(StopServer())

    def settle(self, now: float) -> None:
        """Stop the server if we no longer lead, record FENCE once it is up, and record STOP once it is down."""
        if not self.leads_its_server:
            self.stop_server()
        elif self.server.lacks_fence and not self._block.waits_for(Event.FENCE):
            self._voter.record(Event.FENCE)
        if self.server.has_ended:
            self._server_ended(now)

    def _server_ended(self, now: float) -> None:
        """Handle the exit of our server: resign if we still lead, and record STOP."""
        voter = self._voter
        term = self.server.start_term
        self.server = self.server.stop_is_recorded()
        if voter.role is Role.LEADER:
            self._out.count("quorum_server_shutdown")
            voter.step_down()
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
        """Update our lease terms after a poll.  Return True if they changed, so that our block must be rewritten.

        This answers doubts, and shortens the longest announced lease once earlier servers' leases have expired.  If the
        doubters are numerous enough to elect a new leader, the answer is delayed to give them time.  Answering would
        only make the new leader wait longer for our leases to expire.
        """
        before = self.lease_terms
        terms = before
        if terms is None or self.server.recorded != Event.FENCE:
            return False
        self._earlier_leases_end = min(self._earlier_leases_end, now + outlasted(LENGTH))
        if now >= self._earlier_leases_end:
            terms = terms._replace(longest_ms=terms.length_ms)
        count = doubters(blocks, terms.term, terms.answers)
        if not count:
            self._answer_by = _FOREVER
        else:
            self._answer_by = min(self._answer_by, now + terms.longest_ms / 1000 + LIFE_INTERVAL)
            doubters_can_elect = 2 <= self.watch.roster.votes_needed <= count
            if now >= self._answer_by or not doubters_can_elect:
                terms = terms._replace(answers=terms.answers + 1)
                self._answer_by = _FOREVER
        self.lease_terms = terms
        return terms != before

    def _resign_if_unreachable(self, blocks: Blocks) -> None:
        """Stop the server if a majority of the members are alive but cannot connect to it.

        Otherwise our heartbeats would keep those members from campaigning while our server fenced them one by one.
        """
        if self.server.status is not ServerStatus.UP or self.server.stop_requested:
            return
        self._unreachable = self._unreachable.polled(blocks, self._voter.others)
        if self._is_unreachable:
            self._out.report(logging.ERROR, self._unreachable.text)
            self.stop_server()

    @property
    def _is_unreachable(self) -> bool:
        return 2 <= self._voter.votes_needed <= len(self._unreachable.slots)
