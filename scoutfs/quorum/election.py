"""The election agent's state machine (spec 02 §4).  Pure: no I/O, no clock, no log.

| event | follower | candidate | leader |
|---|---|---|---|
| timeout | read the blocks, then campaign or defer | likewise, or repeat the request | send heartbeats, poll blocks |
| HEARTBEAT of the term | restart the timeout | become follower | ignore |
| REQUEST_VOTE of the term | vote, once per term | ignore | ignore |
| VOTE of the term | ignore | count; a majority makes it leader | ignore |
| RESIGNATION of the term | restart a short timeout | become follower, short timeout | ignore |
| message of a greater term | record the term, then handle it | likewise, become follower | likewise, stop the server |
| message of an older term | ignore, unless its sender still leads | ignore | ignore |
| blocks show a later leader | campaign above its term | likewise | become follower, stop the server |
| the kernel module leads | request its vote, then those of the others | | |
| no heartbeat for a second | write the block twice a second, later with a doubt | likewise | |
| block update fails | retry it until it is durable | likewise | stop the server, resign, retry it |
| the leader's storage is faulty | test ours, offer relief | | ask for relief, resign after an offer |
| server is down | record STOP | record STOP | resign, record STOP |
| the slots change | adopt them, or leave if its slot is gone | likewise, become follower | adopt its server's |
| leave | stop the server, record END | likewise | stop the server, resign, record STOP and END |

The table leaves out some refinements.  For example, a follower that is receiving heartbeats, and a leader whose polls
succeed, declines a REQUEST_VOTE for a higher term.  And a member does not vote in the term in which it started, since
an earlier node in its slot may have voted in it.  Spec 07 §10 lists them all, each with the fault that it prevents.

The caller passes in each event with the current time, and performs the returned actions in order.  Two rules apply:

* Only `Leadership.settle` reconciles the role with the server's status.  It runs at the end of every input that can
  change who leads, or that status.
* While a new term is being written, the machine is *holding*.  No message may be sent in a term until that term is
  durable, so received messages are queued and no campaign starts.  All other block updates run in the background, even
  those that repeat the current TERM, so a leader's heartbeats never wait for the disk.

The caller must pass in a datagram only if it is valid and came from the address of the slot that it names.  When
`deadline` passes, the caller must drain the socket before calling `timer`.  Otherwise an agent that was itself delayed
would conclude that the leader is dead.

`Election` receives the inputs and manages the agent's lifecycle from BEGIN to END.  Each of its parts changes only its
own state, and uses only the parts listed above it:

| part | state |
|---|---|
| `Outbox`, `QuorumBlockUpdates` | actions for the current input, the read in progress; pending updates of our block |
| `Voter` | role, term, votes, timeout, the leader we follow, queued messages |
| `Leadership` | our server, the leader's polls, fenced members |
| `Campaign` | signs of life without a leader, repeated requests, the majority we need |
"""

import logging
from collections.abc import Collection, Iterable
from random import Random

from scoutfs.format.mark import Mark, MemberFeature
from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.actions import FOUND_FENCED, Action, Left, Publish, ReadPurpose, StopServer
from scoutfs.quorum.campaign import Campaign
from scoutfs.quorum.leaders import (
    Blocks,
    dead_leader,
    expects_leader,
    find_server,
    greatest_fence,
    greatest_term,
    was_fenced_while_serving,
)
from scoutfs.quorum.leadership import Leadership
from scoutfs.quorum.led_server import LedServer, ServerStatus
from scoutfs.quorum.outbox import Outbox
from scoutfs.quorum.own_block import QuorumBlockUpdates
from scoutfs.quorum.relief import leader_wants_relief
from scoutfs.quorum.roster import MemberWatch, marked_as_fenced
from scoutfs.quorum.status import QuorumStatus, Role
from scoutfs.quorum.timeouts import BOOT_TIMEOUTS, LEAVE_TIMEOUT, RETRY_INTERVAL, Timeouts
from scoutfs.quorum.voter import Voter

_FOREVER = float("inf")


class Election:
    """The election state machine of one member, from startup until it leaves.

    slot: our quorum slot number
    present: the numbers of all configured slots
    rid: our node's rid
    heartbeat_timeout: in seconds
    blocks: the configured slots' quorum blocks at startup, with None for an unreadable block
    now: the current time in monotonic seconds, as in all later calls
    random: the source of randomness for timeouts
    dead: earlier nodes on this host that are known to be dead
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
        dead: Collection[int] = (),
    ) -> None:
        self.slot = slot
        self.rid = rid
        self._begun = False  # BEGIN is durable, so the slot is ours
        self._leave_by = _FOREVER  # failed updates are not retried after this time
        self._ending = False  # END is being written
        self.finished = False  # the agent ignores all further input
        self._offers_relief = False  # our storage has passed a test since the leader asked for relief

        self._timeouts = Timeouts(heartbeat_timeout, random)
        out = Outbox(slot)
        block = QuorumBlockUpdates()
        self._out = out
        self._block = block
        self._voter = Voter(slot, present, greatest_term(blocks), now, self._timeouts, block, out)
        self._leadership = Leadership(rid, blocks, self._voter, block, out)
        self._campaign = Campaign(blocks, self._voter, self._leadership, block, out)

        own = blocks.get(slot)
        self._own_block_was_read = own is not None
        ended = dead_leader(blocks, slot, dead)
        if ended is not None:
            block.update(Event.STOP, ended.term, ended.rid)  # so that no server fences its host
            out.report(logging.INFO, f"leader {ended.rid:016x} of term {ended.term} is dead: recording its STOP")
        elif own is not None:
            block.inherit(own, rid)
        recorded = find_server(blocks)
        has_crashed = own is not None and own.may_be_running and own.event(Event.BEGIN).rid in dead
        # If our host crashed, the leader's host may have lost power too and still be booting.
        self._awaits_boot = has_crashed and recorded is not None and recorded.rid not in dead
        self._expects_leader = expects_leader(blocks, slot)  # if so, start with the heartbeat timeout

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def role(self) -> Role:
        """Our role in the current term."""
        return self._voter.role

    @property
    def term(self) -> int:
        """Current term, which may not be durable yet."""
        return self._voter.term

    @property
    def server(self) -> LedServer:
        """State of the server that we run while leading."""
        return self._leadership.server

    @property
    def watch(self) -> MemberWatch:
        """The view of the other members that we build by polling their blocks while we lead."""
        return self._leadership.watch

    @property
    def deadline(self) -> float:
        """The next timer deadline, in monotonic seconds.  Call `timer` once it has passed and the socket is empty."""
        voter = self._voter
        if self.finished or not self._begun:
            return _FOREVER
        if voter.role is Role.LEADER and not self._ending:
            return min(voter.timeout, self._leadership.poll_deadline)
        if self._out.reading is not None:
            return _FOREVER
        if self._block.retry_at is not None:
            return self._block.retry_at
        return _FOREVER if voter.is_holding or voter.is_leaving else min(voter.timeout, self._campaign.life_due)

    @property
    def mark(self) -> Mark:
        """The mark (our extension fields) to write with each update of our block."""
        return Mark(
            self.rid,
            MemberFeature.HAND_OVER | MemberFeature.CHANGES,
            fenced=self._leadership.fenced,
            is_unled=self._campaign.is_unled,
            leads=self.role is Role.LEADER,
            successor=self._leadership.successor,
            leases=self._leadership.lease_terms,
            doubt=self._block.doubt,
            wants_relief=self.role is Role.LEADER and self._leadership.relief.is_wanted,
            offers_relief=self._offers_relief and self._could_succeed,
        )

    @property
    def status(self) -> QuorumStatus:
        """Immutable snapshot for `quorum/status`."""
        voter = self._voter
        return QuorumStatus(
            self.slot,
            voter.term,
            voter.role,
            voter.ballot.given_to,
            voter.ballot.received,
            voter.timeout,
            self.server.start_term,
            self.server.recorded,
            dict(voter.exchanges.last_send),
            dict(voter.exchanges.last_recv),
            voter.exchanges.delays.snapshot(),
            self._campaign.unheard.living_slot,
        )

    # -- inputs ------------------------------------------------------------------------------------------------------

    def start(self, now: float, unreadable: str = "") -> list[Action]:
        """Claim the slot by recording BEGIN, before any message is sent (§4.2).

        The agent fails if our own block was unreadable, because only that block shows the terms in which this slot has
        already voted or led.

        unreadable: the error from reading our own block, if any
        """
        self._voter.wait_until(now)
        if not self._own_block_was_read:
            reason = f": {unreadable}" if unreadable else ""
            return self._fail(f"cannot read this node's block in quorum slot {self.slot}{reason}")
        self._voter.record(Event.BEGIN)
        return self._take_actions()

    def received(self, message: Message, now: float) -> list[Action]:
        """Handle a valid message whose source address has been verified."""
        if self.finished or self._ending:
            return []
        if message.sender == self.slot:
            self._out.count("quorum_recv_invalid")
            return self._take_actions()
        self._voter.exchanges.received(message, now)
        if self._voter.is_holding or not self._begun:
            self._voter.queue(message)
            return []
        self._receive(message, now)
        return self._finish_input(now)

    def sent(self, slot: int, message: Message, now: float) -> None:
        """Record, for the status, an attempt to send `message` to `slot`, whether or not it succeeded."""
        self._voter.exchanges.sent(slot, message, now)

    def timer(self, now: float) -> list[Action]:
        """Handle the expiry of `deadline`.  Does nothing if called early."""
        if now <= self.deadline:
            return []
        if self.role is Role.LEADER:
            if self._leadership.timer(now):
                self._campaign.has_leader(now)
        elif self._block.retry_at is not None:
            self._out.read(ReadPurpose.RETRY, now)
        else:
            self._campaign.timer(now)
        return self._finish_input(now)

    def wrote(self, now: float) -> list[Action]:
        """Handle the successful completion of the last WriteEvent, which is now durable."""
        write = self._block.writes[0]
        had_failed = self._block.has_failed
        self._block.written(now)
        if self.finished:
            return []
        if had_failed:
            self._out.report(logging.INFO, f"the block of quorum slot {self.slot} can be written again")
        match write.event:
            case Event.BEGIN:
                self._begun = True
                self._start_first_timeout(now)
                self._receive_held(now)
            case Event.TERM if self._voter.is_holding:
                self._voter.term_is_durable()
                if not self._voter.is_holding:
                    self._campaign.term_is_durable(now)
                self._receive_held(now)
            case Event.ELECT:
                self._leadership.elect_is_durable(write, now)
            case Event.FENCE:
                self._leadership.fence_is_durable()
            case Event.END:
                self.finished = True
                self._out.add(Publish(), Left(None))
            case Event.TERM | Event.STOP:
                pass
        return self._finish_input(now)

    def write_failed(self, error: str, now: float, *, final: bool = False) -> list[Action]:
        """Handle a failed WriteEvent by stopping our server and retrying the update until it is durable.

        A failed ELECT is not retried, but followed by STOP.

        final: True if retrying cannot help.  The agent then stops (§4.6), as it does on any failure to write BEGIN.
        """
        if self.finished:
            return []
        write = self._block.writes[0]
        text = f"{error} while recording {write.event.name} of term {write.term}"
        if final or not self._begun or now > self._leave_by:
            return self._fail(text)
        if not self._block.has_failed:
            self._out.report(logging.ERROR, f"{text}: retrying; until then this member neither leads nor votes")
        self._block.failed(now + RETRY_INTERVAL)
        self._leadership.write_failed(write)
        return self._finish_input(now)

    def blocks_read(self, blocks: Blocks, now: float) -> list[Action]:
        """Handle the result of ReadBlocks; None stands for an unreadable block."""
        reading = self._out.end_read()
        if self.finished or reading is None or (self._ending and reading is not ReadPurpose.RETRY):
            return []
        own = blocks.get(self.slot)
        if own is not None and own.event(Event.BEGIN).rid not in (0, self.rid):
            other = own.event(Event.BEGIN).rid
            return self._fail(f"node {other:016x} has taken quorum slot {self.slot}: two nodes are using the same slot")
        marked = marked_as_fenced(blocks)
        if self.rid in marked or (
            reading is ReadPurpose.RETRY and was_fenced_while_serving(blocks, self.slot, self.rid)
        ):
            return self._fail(FOUND_FENCED)
        self._leadership.learn_fenced(marked, blocks)
        self._block.all_are_fenced_before(greatest_fence(blocks))
        self._campaign.blocks_read(reading, blocks, now)
        if reading is ReadPurpose.WATCH:
            self._leadership.polled(blocks, now)
        elif reading is ReadPurpose.RETRY and own is None and now <= self._leave_by:
            self._block.failed(now + RETRY_INTERVAL)
        elif reading is ReadPurpose.RETRY:
            self._block.resume()
        return self._finish_input(now)

    def senders_read(self, blocks: Blocks, now: float) -> list[Action]:
        """Handle the blocks that were read for `SenderFilter`.  Call this before passing in the waiting messages."""
        if self.finished or self._ending or not self._begun:
            return []
        self._offers_relief &= leader_wants_relief(blocks)
        self._campaign.prefer_ours(blocks, now)
        return self._take_actions()

    def server_changed(self, status: ServerStatus, now: float) -> list[Action]:
        """Handle a change in our server's status."""
        self._leadership.server_changed(status, now)
        if self.finished:
            return []
        return self._finish_input(now)

    def node_fenced(self, rid: int, now: float) -> list[Action]:
        """Handle our server's fencing of a node.  A fenced member loses its vote, so it is listed in our mark."""
        if self.finished or self._ending:
            return []
        self._leadership.node_fenced(rid)
        return self._take_actions()

    def keys_changed(self, now: float) -> list[Action]:
        """Rewrite our block so that its mark lists the new key IDs."""
        if self.finished or self._voter.is_leaving:
            return []
        if self.role is not Role.LEADER:
            self._voter.record(Event.TERM)
        else:
            self._leadership.rewrite_mark()
        return self._take_actions()

    def storage_blocked(self, seconds: float, now: float) -> list[Action]:
        """Resign if metadata I/O has been hung for too long (`seconds`), even if our polls still succeed.

        Without that device we cannot rely on a request for relief.
        """
        if self.finished or self.role is not Role.LEADER or seconds <= self._timeouts.storage:
            return []
        text = "the metadata device is not responding: shutting down the server, another member will lead"
        self._leadership.resign(text, now)
        return self._finish_input(now)

    def storage_faulty(self, seconds: float, now: float) -> list[Action]:
        """Handle the time for which either device has hung or failed, or 0.  Call this regularly while leading."""
        if self.finished or self._ending or self.role is not Role.LEADER:
            return []
        self._leadership.storage_faulty(seconds, now)
        return self._finish_input(now)

    def offer_relief(self, now: float) -> list[Action]:
        """Tell a leader that wants relief that our storage has passed a test, provided that we could succeed it."""
        if self._could_succeed and not self._block.has_failed:
            self._offers_relief = True
            self._voter.record(Event.TERM)
        return self._take_actions()

    def report_unreachable_server(self, now: float) -> list[Action]:
        """Signal to the leader, by rewriting our block, that our node cannot connect to its server.

        The leader may be unable to receive messages, but it still polls the blocks.  Call this at least twice per
        POLL_INTERVAL while the server is unreachable.
        """
        led = self.role is Role.FOLLOWER and now < self._voter.leader.lease_until
        if led and self._begun and not (self.finished or self._voter.is_leaving or self._ending or self._block.writes):
            self._voter.record(Event.TERM)
        return self._take_actions()

    def reconfigured(self, present: Collection[int], now: float) -> list[Action]:
        """Adopt the slots of a newer configuration, or leave if our slot is not among them (spec 07 §4).

        Votes count only in the configuration in which they were requested, so a candidate becomes a follower.  A leader
        keeps its role only if its server has started, because then no other server can have made the change.
        """
        if self.finished or self._voter.is_leaving:
            return []
        if self.slot not in present:
            self._out.report(logging.INFO, f"quorum slot {self.slot} was removed: this node continues as a client")
            return self.leave(now)
        self._voter.set_slots(present)
        if self.role is Role.CANDIDATE:
            self._voter.become_follower()
        elif self.role is Role.LEADER and self.server.recorded != Event.FENCE:
            self._leadership.resign("the quorum slots have changed since the election: shutting down the server", now)
        return self._finish_input(now)

    def hand_over(self, successor: int, now: float) -> list[Action]:
        """Stop our server and name the slot that should campaign first.  Does nothing unless the server runs."""
        if self.finished or not self._leadership.leads_its_server or self.server.is_waiting:
            return []
        self._leadership.hand_over(successor)
        return self._finish_input(now)

    def take_over(self, is_wanted: bool, now: float) -> list[Action]:
        """Request or cancel a take-over, in which our own vote wins one election.  Any heartbeat cancels it too."""
        if self.finished or self._voter.is_leaving or self.role is Role.LEADER:
            return []
        self._campaign.take_over(is_wanted, now)
        return self._finish_input(now)

    def set_heartbeat_timeout(self, seconds: float, now: float) -> list[Action]:
        """Change the heartbeat timeout, effective the next time the timer is started (§1.2)."""
        self._timeouts.heartbeat_timeout = seconds
        return []

    def leave(self, now: float) -> list[Action]:
        """Leave cleanly: stop the server, send RESIGNATION, record STOP and END, return Left (§4.5)."""
        if self.finished or self._voter.is_leaving:
            return []
        self._voter.leave()
        self._leave_by = now + LEAVE_TIMEOUT
        self._out.add(Publish())
        return self._finish_input(now)

    def abandon(self, now: float) -> list[Action]:
        """Stop the agent and its server for a forced unmount, without sending or writing anything."""
        if self.finished:
            return []
        self.finished = True
        if self.server.is_running:
            self._out.add(StopServer())
        self._out.add(Left("forced unmount"))
        return self._take_actions()

    def socket_failed(self, error: str, now: float) -> list[Action]:
        """Stop the agent because its socket has failed (§4.6)."""
        if self.finished:
            return []
        return self._fail(error)

    # -- steps -------------------------------------------------------------------------------------------------------

    @property
    def _could_succeed(self) -> bool:
        takes_part = self._begun and not (self.finished or self._voter.is_leaving)
        return takes_part and self.role is Role.FOLLOWER and self.server.is_gone

    def _start_first_timeout(self, now: float) -> None:
        if not self._expects_leader:
            self._voter.wait_for_election(now)
            return
        boot_time = (BOOT_TIMEOUTS - 1) * self._timeouts.heartbeat_timeout if self._awaits_boot else 0.0
        self._voter.wait_until(self._timeouts.heartbeat(now) + boot_time)
        if self._campaign.disk_breaks_tie:
            self._campaign.expect_heartbeat(now)

    def _receive(self, message: Message, now: float) -> None:
        """Process one message: update our role, term and vote, and become leader if it completes a majority."""
        voter = self._voter
        term = voter.term
        self._leadership.heard_from(message.sender)
        beat = voter.receive(message, now)
        self._campaign.heard(is_followed=voter.term > term or (beat and voter.role is not Role.LEADER))
        if message.type is MessageType.HEARTBEAT:
            self._campaign.has_leader(now)
            self._withdraw_doubt(now, writes=message.term == term)
        elif message.type is MessageType.VOTE and message.term == term:
            self._campaign.lead_if_elected(now)
        voter.note_heartbeat(beat, now)

    def _withdraw_doubt(self, now: float, *, writes: bool) -> None:
        """Withdraw our doubt after a heartbeat, so that the leader can extend leases without answering the doubt.

        writes: True to write the block now.  False for a heartbeat from another term: a higher term is about to be
            recorded anyway, and an older one must cause no action.
        """
        if self._block.doubt is not None:
            self._block.end_doubt(now)
            if writes:
                self._voter.record(Event.TERM)

    def _receive_held(self, now: float) -> None:
        while (message := self._voter.dequeue()) is not None:
            self._receive(message, now)

    def _finish_input(self, now: float) -> list[Action]:
        """Reconcile the server, block and role, continue leaving if requested, and return the resulting actions."""
        if not self.finished:
            self._leadership.settle(now)
            if self._voter.is_leaving and self._begun and not self._ending:
                self._end_if_possible()
        return self._take_actions()

    def _take_actions(self) -> list[Action]:
        """Return the collected actions, followed by the next block update unless one is already in progress."""
        if not self.finished:
            write = self._block.begin()
            if write is not None:
                self._out.add(write)
        return self._out.take()

    def _end_if_possible(self) -> None:
        if self.server.elect_is_due or self._voter.is_holding or not self.server.is_gone:
            return
        self._ending = True
        self._voter.record(Event.END)

    def _fail(self, error: str) -> list[Action]:
        """Stop the agent after a fatal error.  Its server stops too, since heartbeats now cease."""
        self.finished = True
        self._leadership.stop_server()
        self._voter.fail()
        remedy = ". This node no longer takes part in quorum; remount it to restore that."
        self._out.report(logging.ERROR, error if error == FOUND_FENCED else error + remedy)
        self._out.add(Publish(), Left(error))
        return self._take_actions()
