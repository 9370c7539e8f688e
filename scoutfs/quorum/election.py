"""State machine of the election agent (spec 02 §4).  Pure: no I/O, no clock, no log.

| event | follower | candidate | leader |
|---|---|---|---|
| timeout | read the blocks, then campaign or defer | likewise, or repeat the request | send heartbeats, poll blocks |
| HEARTBEAT of the term | restart the timeout | become follower | ignore |
| REQUEST_VOTE of the term | vote, once per term | ignore | ignore |
| VOTE of the term | ignore | count; a majority makes it leader | ignore |
| RESIGNATION of the term | restart a short timeout | become follower, short timeout | ignore |
| message of a greater term | record the term, then handle it | likewise, become follower | likewise, stop the server |
| message of an older term | ignore, unless it defers to the sender | ignore | ignore |
| blocks show a later leader | campaign above its term | likewise | become follower, stop the server |
| the kernel module leads | request its vote, then those of the others | | |
| no heartbeat for a second | write the block twice a second, in time with a doubt | likewise | |
| block update fails | repeat it until it is durable | likewise | stop the server, resign, repeat it |
| server is down | record STOP | record STOP | resign, record STOP |
| the slots change | take them, or leave without its slot | likewise, become follower | take those of its server |
| leave | stop the server, record END | likewise | stop the server, resign, record STOP and END |

`scoutfs.quorum.actions.Rules` lists the exceptions.  Leaders, and followers that hear one, decline a REQUEST_VOTE of a
greater term while their lease is valid.

The caller passes each event with the current time and performs the returned actions in order.  Two rules apply:

* Only `Leadership.settle` compares the role with the status of the server.  It runs at the end of every input.
* While a TERM update is being written, the machine is *holding*: no message of a term may be sent before the term is
  durable, so received messages are queued and timers are stopped.  All other block updates run in the background, so
  that the heartbeats of a leader never wait for the disk.

Duties of the caller: pass a datagram only if it is valid and came from the address of the slot that it names.  After
`deadline`, pass everything that is queued in the socket before calling `timer`; otherwise a delayed agent takes its own
delay for a dead leader.

`Election` takes the inputs, and keeps the life of the agent from BEGIN to END.  Its parts each change only their own
state, and use only those above them:

| part | state |
|---|---|
| `Outbox`, `QuorumBlockUpdates` | actions of the current input and the read in progress; pending updates of our block |
| `Voter` | role, term, votes, timeout, the leader that we hear, queued messages |
| `Leadership` | our server, the polls of a leader, fenced members |
| `Campaign` | signs of life without a leader, repeated requests, the majority that elects us |
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from random import Random

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, Mark, MemberFeature
from scoutfs.quorum.actions import FOUND_FENCED, STRICT_RULES, Action, Left, Publish, ReadPurpose, Rules, StopServer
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
from scoutfs.quorum.roster import MemberWatch, marked_as_fenced
from scoutfs.quorum.status import QuorumStatus, Role
from scoutfs.quorum.timeouts import BOOT_TIMEOUTS, LEAVE_TIMEOUT, RETRY_INTERVAL, Timeouts
from scoutfs.quorum.voter import Voter

_FOREVER = float("inf")


class Election:
    """Election agent of one member, from its start to its end.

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
        self.slot, self.rid, self.rules = slot, rid, rules
        self._begun = False  # BEGIN is durable, the slot is ours
        self._leave_by = _FOREVER  # failed updates are not repeated after this time
        self._waits_for_stop = True  # END must follow the STOP of the server
        self._ending = False  # END is being written
        self.finished = False  # the agent ignores all further input

        jitter, back_off = rules.jitter_heartbeat_timeout, rules.back_off_after_failed_server
        self._timeouts = Timeouts(heartbeat_timeout, random, jitter=jitter, back_off=back_off)
        self._out, self._block = out, block = Outbox(slot), QuorumBlockUpdates()
        self._voter = Voter(slot, present, greatest_term(blocks), now, rules, self._timeouts, block, out)
        self._leadership = Leadership(rid, blocks, self._voter, block, out)
        self._campaign = Campaign(blocks, self._voter, self._leadership, block, out)

        own = blocks.get(slot)
        self._own_block_was_read = own is not None
        if (ended := dead_leader(blocks, slot, dead)) is not None:
            block.update(Event.STOP, ended.term, ended.rid)  # so that no server fences its host
            out.report(logging.INFO, f"leader {ended.rid:016x} of term {ended.term} is dead: recording its STOP")
        elif rules.remember_overwritten_leader and own is not None:
            block.inherit(own, rid)
        recorded = find_server(blocks)
        has_crashed = own is not None and own.agent_may_run and own.event(Event.BEGIN).rid in dead
        self._awaits_boot = has_crashed and recorded is not None and recorded.rid not in dead
        own_slot = slot if rules.campaign_after_own_death else None
        self._expects_leader = expects_leader(blocks, own_slot)  # the first timeout is that of heartbeats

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
        """Knowledge about the other members, from the polls of a leader."""
        return self._leadership.watch

    @property
    def deadline(self) -> float:
        """Monotonic seconds; call `timer` when the time is strictly greater and the socket is empty."""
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
    def mark(self) -> Mark | None:
        """Mark to write with each update of our block."""
        features = MemberFeature.HAND_OVER if self.rules.count_remaining_members else MemberFeature.NONE
        if self.rules.follow_changes:
            features |= MemberFeature.CHANGES
        leads, is_unled = self.role is Role.LEADER and self.rules.break_ties_by_disk, self._campaign.is_unled
        fenced, successor, terms = self._leadership.fenced, self._leadership.successor, self._leadership.lease_terms
        mark = Mark(self.rid, features, fenced, is_unled, leads, successor, leases=terms, doubt=self._block.doubt)
        return mark if features or is_unled or leads or terms else None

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
        """Record BEGIN, which claims the slot, before any message is sent (§4.2).

        The own block tells in which terms the slot has voted or led.  If it is unreadable, the agent fails.

        unreadable: reason why the own block could not be read
        """
        self._voter.wait_until(now)
        if not self._own_block_was_read:
            reason = f": {unreadable}" if unreadable else ""
            return self._fail(f"cannot read this node's block in quorum slot {self.slot}{reason}")
        self._voter.record(Event.BEGIN)
        return self._take_actions()

    def received(self, message: Message, now: float) -> list[Action]:
        """Handle a valid message that came from the address of its sender."""
        if self.finished or self._ending:
            return []
        if message.sender == self.slot and self.rules.ignore_own_slot:
            self._out.count("quorum_recv_invalid")
            return self._take_actions()
        self._voter.exchanges.received(message, now)
        if self._voter.is_holding or not self._begun:
            self._voter.queue(message)
            return []
        self._receive(message, now)
        return self._finish_input(now)

    def sent(self, slot: int, message: Message, now: float) -> None:
        """Note an attempt to send `message` to `slot`, successful or not, for the status."""
        self._voter.exchanges.sent(slot, message, now)

    def timer(self, now: float) -> list[Action]:
        """Handle the expiry of `deadline`; does nothing earlier."""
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
        """Continue after the last WriteEvent, which is durable."""
        write, had_failed = self._block.writes[0], self._block.has_failed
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
        """Handle the failure of the last WriteEvent: stop our server, and repeat the update until it is durable.

        final: True if repeating cannot help.  The agent then ends (§4.6), as it does before BEGIN is durable.
        """
        if self.finished:
            return []
        write = self._block.writes[0]
        text = f"{error} while recording {write.event.name} of term {write.term}"
        if final or not self._begun or not self.rules.repeat_failed_writes or now > self._leave_by:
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
        marked = marked_as_fenced(blocks) if self.rules.count_remaining_members else frozenset()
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
        """Handle the blocks that were read for `SenderFilter`, before the messages that have waited for them."""
        if self.finished or self._ending or not self._begun:
            return []
        self._campaign.prefer_ours(blocks, now)
        return self._take_actions()

    def server_changed(self, status: ServerStatus, now: float) -> list[Action]:
        """Handle a new status of our server."""
        self._leadership.server_changed(status, now)
        if self.finished:
            return []
        return self._finish_input(now)

    def mount_fenced(self, rid: int, now: float) -> list[Action]:
        """Record in our mark that our server has fenced a mount, if that was a member: it has no vote any more."""
        if self.finished or self._ending or self.mark is None:
            return []
        self._leadership.mount_fenced(rid)
        return self._take_actions()

    def keys_changed(self, now: float) -> list[Action]:
        """Write our block again, for the key IDs in its mark."""
        if self.finished or self._voter.is_leaving:
            return []
        if self.role is not Role.LEADER:
            self._voter.record(Event.TERM)
        else:
            self._leadership.rewrite_mark()
        return self._take_actions()

    def storage_blocked(self, seconds: float, now: float) -> list[Action]:
        """Resign if I/O on the metadata device has not returned for too many `seconds`; polls may still work."""
        if self.finished or self.role is not Role.LEADER or seconds <= self._timeouts.storage:
            return []
        text = "the metadata device is not responding: shutting down the server, another member will lead"
        self._leadership.resign(text, now)
        return self._finish_input(now)

    def report_unreachable_server(self, now: float) -> list[Action]:
        """Write our block again because our mount cannot connect to the server of the leader.

        The leader may be unable to receive messages, but it polls the blocks.  Call this at least twice per
        POLL_INTERVAL while the server is unreachable.
        """
        led = self.role is Role.FOLLOWER and now < self._voter.leader.lease_until and self.rules.resign_if_unreachable
        if led and self._begun and not (self.finished or self._voter.is_leaving or self._ending or self._block.writes):
            self._voter.record(Event.TERM)
        return self._take_actions()

    def reconfigured(self, present: Collection[int], now: float) -> list[Action]:
        """Take the slots of a later configuration; leave if ours is not among them (spec 07 §4).

        Votes count only in the configuration in which they were requested.  Only the leader whose server has started
        keeps its role: no other server can have made the change.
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
        """Stop our server, and name the slot that campaigns first; does nothing unless the server is up."""
        if self.finished or not self._leadership.leads_its_server or self.server.is_waiting:
            return []
        self._leadership.hand_over(successor)
        return self._finish_input(now)

    def take_over(self, is_wanted: bool, now: float) -> list[Action]:
        """Let our own vote elect us once, as with two slots, or withdraw that.  A heartbeat withdraws it too."""
        if self.finished or self._voter.is_leaving or self.role is Role.LEADER:
            return []
        self._campaign.take_over(is_wanted, now)
        return self._finish_input(now)

    def set_heartbeat_timeout(self, seconds: float, now: float) -> list[Action]:
        """Change the heartbeat timeout; it applies from the next time the timeout is started (§1.2)."""
        self._timeouts.heartbeat_timeout = seconds
        return []

    def leave(self, now: float) -> list[Action]:
        """Leave cleanly: stop the server, send RESIGNATION, record STOP and END, return Left (§4.5, remedy W15)."""
        if self.finished or self._voter.is_leaving:
            return []
        self._voter.leave()
        self._leave_by = now + LEAVE_TIMEOUT
        stops_already = self.server.status is ServerStatus.STOPPING or self.server.has_ended
        self._waits_for_stop = self.rules.wait_for_server_when_leaving or not stops_already
        self._out.add(Publish())
        return self._finish_input(now)

    def abandon(self, now: float) -> list[Action]:
        """End the agent for a forced unmount: stop the server, send and write nothing (I16)."""
        if self.finished:
            return []
        self.finished = True
        if self.server.is_running:
            self._out.add(StopServer())
        self._out.add(Left("forced unmount"))
        return self._take_actions()

    def socket_failed(self, error: str, now: float) -> list[Action]:
        """End the agent because its socket failed (§4.6)."""
        if self.finished:
            return []
        return self._fail(error)

    # -- steps -------------------------------------------------------------------------------------------------------

    def _start_first_timeout(self, now: float) -> None:
        if not self._expects_leader:
            self._voter.wait_for_election(now)
            return
        boot_time = (BOOT_TIMEOUTS - 1) * self._timeouts.heartbeat_timeout if self._awaits_boot else 0.0
        self._voter.wait_until(self._timeouts.heartbeat(now) + boot_time)
        if self._campaign.disk_breaks_tie:
            self._campaign.expect_heartbeat(now)

    def _receive(self, message: Message, now: float) -> None:
        """Run steps 4 to 16 of §4.3 for a message."""
        voter, term = self._voter, self._voter.term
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
        """Let the leader extend its leases again, sooner than by its answer.

        writes: False for a heartbeat of another term: a greater one is recorded anyway, an older one causes no action
        """
        if self._block.doubt is not None:
            self._block.end_doubt(now)
            if writes:
                self._voter.record(Event.TERM)

    def _receive_held(self, now: float) -> None:
        while (message := self._voter.dequeue()) is not None:
            self._receive(message, now)

    def _finish_input(self, now: float) -> list[Action]:
        """Bring server, block and role into agreement, proceed with leaving, and return the actions."""
        if not self.finished:
            self._leadership.settle(now)
            if self._voter.is_leaving and self._begun and not self._ending:
                self._end_if_possible()
        return self._take_actions()

    def _take_actions(self) -> list[Action]:
        """Return the collected actions; the next block update comes last, and only if no other is in progress."""
        if not self.finished and (write := self._block.begin()) is not None:
            self._out.add(write)
        return self._out.take()

    def _end_if_possible(self) -> None:
        if self.server.elect_is_due or self._voter.is_holding or (self._waits_for_stop and not self.server.is_gone):
            return
        self._ending = True
        self._voter.record(Event.END)

    def _fail(self, error: str) -> list[Action]:
        """End the agent after a fatal error; stop its server first: no heartbeat covers it any more (remedy W6)."""
        self.finished = True
        if self.rules.stop_server_on_fatal_error:
            self._leadership.stop_server()
            self._voter.fail()
        remedy = ". This node no longer takes part in quorum; remount it to restore that."
        self._out.report(logging.ERROR, error if error == FOUND_FENCED else error + remedy)
        self._out.add(Publish(), Left(error))
        return self._take_actions()
