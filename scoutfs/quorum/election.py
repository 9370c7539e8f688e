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
| no heartbeat for a second | write the block twice a second | likewise | |
| block update fails | repeat it until it is durable | likewise | stop the server, resign, repeat it |
| server is down | record STOP | record STOP | resign, record STOP |
| the slots change | take them, or leave without its slot | likewise, become follower | take those of its server |
| leave | stop the server, record END | likewise | stop the server, resign, record STOP and END |

`scoutfs.quorum.actions.Rules` lists the exceptions.  Leaders, and followers that hear one, decline a REQUEST_VOTE of a
greater term while their lease is valid.

The caller passes each event with the current time and performs the returned actions in order.  Two rules apply:

* Only `_settle` compares the role with the status of the server.  It runs at the end of every input.
* While a TERM update is being written, the machine is *holding*: no message of a term may be sent before the term is
  durable, so received messages are queued and timers are stopped.  All other block updates run in the background, so
  that the heartbeats of a leader never wait for the disk.

Duties of the caller: pass a datagram only if it is valid and came from the address of the slot that it names.  After
`deadline`, pass everything that is queued in the socket before calling `timer`; otherwise a delayed agent takes its own
delay for a dead leader.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.actions import (
    Action,
    ContinueServer,
    Left,
    Publish,
    Reading,
    StopServer,
)
from scoutfs.quorum.campaign import Campaign
from scoutfs.quorum.candidacy import NO_SLOT, Ballot
from scoutfs.quorum.leaders import (
    Blocks,
    find_server,
    greatest_fence,
    later_leader,
    named_successor,
    was_fenced_while_serving,
)
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.roster import marked_as_fenced, running_rids
from scoutfs.quorum.status import Role
from scoutfs.quorum.tiebreak import UnheardLeader, is_asked_for_life
from scoutfs.quorum.timeouts import (
    BOOT_TIMEOUTS,
    HEARTBEAT_INTERVAL,
    LEASE,
    LEAVE_TIMEOUT,
    LIFE_INTERVAL,
    POLL_INTERVAL,
    RESIGNATION_BACK_OFF,
    RETRY_INTERVAL,
    STOP_TIMEOUT,
)

ABSURD_TERM_STEP = 1 << 32
"""A message whose term is greater than ours by more than this is refused."""


class Election(Campaign):
    """Election agent of one member, from its start to its end; `MemberState` describes the arguments."""

    # -- inputs ------------------------------------------------------------------------------------------------------

    def start(self, now: float, unreadable: str = "") -> list[Action]:
        """Record BEGIN, which claims the slot, before any message is sent (§4.2).

        The own block tells in which terms the slot has voted or led.  If it is unreadable, the agent fails.

        unreadable: reason why the own block could not be read
        """
        self._timeout = now
        if not self._own_block_was_read:
            reason = f": {unreadable}" if unreadable else ""
            return self._fail(f"cannot read the own block of quorum slot {self.slot}{reason}")
        self._update(Event.BEGIN, self.term)
        return self._take_actions()

    def received(self, message: Message, now: float) -> list[Action]:
        """Handle a valid message that came from the address of its sender."""
        if self.finished or self._ending:
            return []
        if message.sender == self.slot and self.rules.ignore_own_slot:
            self._count("quorum_recv_invalid")
            return self._take_actions()
        self._exchanges.received(message, now)
        if self._holding or not self._begun:
            self._held.append(message)
            return []
        self._receive(message, now)
        return self._finish_input(now)

    def timer(self, now: float) -> list[Action]:
        """Handle the expiry of `deadline`; does nothing earlier."""
        if now <= self.deadline:
            return []
        if self.role is Role.LEADER:
            self._lead(now)
        elif self._block.retry_at is not None:
            self._read(Reading.RETRY, now)
        elif now > self._timeout:
            self._campaign_if_possible(now)
        else:
            self._life_due, self._is_unled = now + LIFE_INTERVAL, True
            self._read(Reading.UNLED, now)
        return self._finish_input(now)

    def wrote(self, now: float) -> list[Action]:
        """Continue after the last WriteEvent, which is durable."""
        write, had_failed = self._block.writes[0], self._block.has_failed
        self._block = self._block.written()
        if self.finished:
            return []
        if had_failed:
            self._report(logging.INFO, f"the block of quorum slot {self.slot} can be written again")
        match write.event:
            case Event.BEGIN:
                self._begun = True
                self._timeout = self._timeouts.heartbeat(now) if self._expects_leader else self._timeouts.election(now)
                if self._expects_leader and self._awaits_boot:
                    self._timeout += (BOOT_TIMEOUTS - 1) * self._timeouts.heartbeat_timeout
                if self._expects_leader and self._disk_breaks_tie:
                    self._expect_heartbeat(now)
                self._receive_held(now)
            case Event.TERM if self._holding:
                self._term_is_durable(now)
                self._receive_held(now)
            case Event.ELECT:
                if self.server.elect_is_due:
                    self._elect_is_durable(write, now)
                elif self.server.status is ServerStatus.FENCED and not self.server.stop_requested:
                    self._actions.append(ContinueServer())
            case Event.FENCE:
                self.server = self.server.fence_is_durable()
            case Event.END:
                self.finished = True
                self._actions += [Publish(), Left(None)]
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
            self._report(logging.ERROR, f"{text}: repeating it; until then this member neither leads nor votes")
        self._block = self._block.failed(now + RETRY_INTERVAL)
        if write.event is Event.ELECT and self.server.elect_is_due:
            self.server = self.server.elect_is_durable(write.term)
        self._request_stop()
        return self._finish_input(now)

    def blocks_read(self, blocks: Blocks, now: float) -> list[Action]:
        """Handle the result of ReadBlocks; None stands for an unreadable block."""
        reading, self._polls = self._polls.reading, self._polls.ended()
        if self.finished or reading is None or (self._ending and reading is not Reading.RETRY):
            return []
        own = blocks.get(self.slot)
        if own is not None and own.event(Event.BEGIN).rid not in (0, self.rid):
            other = own.event(Event.BEGIN).rid
            return self._fail(f"mount {other:016x} has taken quorum slot {self.slot}: two mounts with one slot")
        marked = marked_as_fenced(blocks) if self.rules.count_remaining_members else frozenset()
        if self.rid in marked or (reading is Reading.RETRY and was_fenced_while_serving(blocks, self.slot, self.rid)):
            return self._fail("the quorum blocks show that this mount was fenced")
        if None not in blocks.values():
            self._fenced = (self._fenced | marked) & running_rids(blocks)
        self._block = self._block.all_are_fenced_before(greatest_fence(blocks))
        if self.role is Role.CANDIDATE:
            self._count_voters(blocks)
        if reading is Reading.CAMPAIGN or (reading is Reading.UNLED and self._is_unled):
            self._watch_unheard_leader(blocks, now)
        if reading is Reading.RETRY:
            still_fails = own is None and now <= self._leave_by
            self._block = self._block.failed(now + RETRY_INTERVAL) if still_fails else self._block.resumed()
        elif reading is Reading.UNLED:
            self._show_life(blocks, now)
        elif reading is Reading.WATCH:
            self._check_leadership(blocks, now)
        elif self.role is not Role.LEADER and self._timeout == self._campaign_timeout and not self._leaving:
            self._campaign_or_defer(blocks, now)
        return self._finish_input(now)

    def server_changed(self, status: ServerStatus, now: float) -> list[Action]:
        """Handle a new status of our server."""
        if status is ServerStatus.DOWN:
            self._timeouts.server_ended(now, failed=not self.server.stop_requested)
        self.server = self.server.became(status)
        if status is ServerStatus.FENCED:
            self._block = self._block.earlier_is_fenced()
            if self._leads_its_server:
                self._update(Event.ELECT, self.term)
        if self.finished:
            return []
        return self._finish_input(now)

    def mount_fenced(self, rid: int, now: float) -> list[Action]:
        """Record in our mark that our server has fenced a mount, if that was a member: it has no vote any more."""
        if self.finished or self._ending or rid not in self.watch.roster.rids - self._fenced or self.mark is None:
            return []
        self._fenced = self._fenced & running_rids(self.watch.blocks) | {rid}
        if self._leads_its_server and self.server.status is ServerStatus.UP:
            self._update(Event.FENCE, self.term)
        return self._take_actions()

    def keys_changed(self, now: float) -> list[Action]:
        """Write our block again, for the key IDs in its mark.  A leader whose server starts records FENCE anyway."""
        if self.finished or self._leaving:
            return []
        if self.role is not Role.LEADER:
            self._update(Event.TERM, self.term)
        elif self._leads_its_server and self.server.status is ServerStatus.UP:
            self._update(Event.FENCE, self.term)
        return self._take_actions()

    def storage_blocked(self, seconds: float, now: float) -> list[Action]:
        """Resign if I/O on the metadata device has not returned for too many `seconds`; polls may still work."""
        limit = max(STOP_TIMEOUT, self._timeouts.heartbeat_timeout)
        if self.finished or self.role is not Role.LEADER or seconds <= limit:
            return []
        self._resign("the metadata device does not answer: shutting down the server, another member will lead", now)
        return self._finish_input(now)

    def report_unreachable_server(self, now: float) -> list[Action]:
        """Write our block again because our mount cannot connect to the server of the leader.

        The leader may be unable to receive messages, but it polls the blocks.  Call this at least twice per
        POLL_INTERVAL while the server is unreachable.
        """
        led = self.role is Role.FOLLOWER and now < self._leader.lease_until and self.rules.resign_if_unreachable
        if led and self._begun and not (self.finished or self._leaving or self._ending or self._block.writes):
            self._update(Event.TERM, self.term)
        return self._take_actions()

    def reconfigured(self, present: Collection[int], now: float) -> list[Action]:
        """Take the slots of a later configuration; leave if ours is not among them (spec 07 §4).

        Votes count only in the configuration in which they were requested.  Only the leader whose server has started
        keeps its role: no other server can have made the change.
        """
        if self.finished or self._leaving:
            return []
        if self.slot not in present:
            self._report(logging.INFO, f"quorum slot {self.slot} was removed: this mount goes on as a client")
            return self.leave(now)
        self._set_slots(present)
        if self.role is Role.CANDIDATE:
            self._become_follower(self.term, self.slot)
        elif self.role is Role.LEADER and self.server.recorded != Event.FENCE:
            self._resign("the quorum slots have changed since the election: shutting down the server", now)
        return self._finish_input(now)

    def hand_over(self, successor: int, now: float) -> list[Action]:
        """Stop our server, and name the slot that campaigns first; does nothing unless the server is up."""
        if self.finished or not self._leads_its_server or self.server.is_waiting:
            return []
        self._report(logging.INFO, f"handing the leadership over to slot {successor}")
        self._hand_over = self.term, successor
        self._update(Event.TERM, self.term)
        self._request_stop()
        return self._finish_input(now)

    def take_over(self, is_wanted: bool, now: float) -> list[Action]:
        """Let our own vote elect us once, as with two slots, or withdraw that.  A heartbeat withdraws it too."""
        if self.finished or self._leaving or self.role is Role.LEADER:
            return []
        self._takes_over, self._unheard = is_wanted, UnheardLeader()
        if self.role is Role.CANDIDATE:
            self._become_follower(self.term, self.slot)
        if is_wanted:
            self._timeout = min(self._timeout, self._timeouts.election(now))
        return self._finish_input(now)

    def set_heartbeat_timeout(self, seconds: float, now: float) -> list[Action]:
        """Change the heartbeat timeout; it applies from the next time the timeout is started (§1.2)."""
        self._timeouts.heartbeat_timeout = seconds
        return []

    def leave(self, now: float) -> list[Action]:
        """Leave cleanly: stop the server, send RESIGNATION, record STOP and END, return Left (§4.5, remedy W15)."""
        if self.finished or self._leaving:
            return []
        self._leaving, self._leave_by = True, now + LEAVE_TIMEOUT
        stops_already = self.server.status is ServerStatus.STOPPING or self.server.has_ended
        self._waits_for_stop = self.rules.wait_for_server_when_leaving or not stops_already
        self._actions.append(Publish())
        return self._finish_input(now)

    def abandon(self, now: float) -> list[Action]:
        """End the agent for a forced unmount: stop the server, send and write nothing (I16)."""
        if self.finished:
            return []
        self.finished = True
        if self.server.is_running:
            self._actions.append(StopServer())
        self._actions.append(Left("forced unmount"))
        return self._take_actions()

    def socket_failed(self, error: str, now: float) -> list[Action]:
        """End the agent because its socket failed (§4.6)."""
        if self.finished:
            return []
        return self._fail(error)

    # -- receiving ---------------------------------------------------------------------------------------------------

    def _receive(self, message: Message, now: float) -> None:
        """Run steps 4 to 16 of §4.3 for a message."""
        self._heard_since_request, self.watch = True, self.watch.heard_from(message.sender)
        kind, followed = message.type, self._leader.deferring_to
        if kind is MessageType.HEARTBEAT:
            self._leader = self._leader.heartbeat_from(message.sender, now)
            self._has_leader(now)
        elif kind is MessageType.RESIGNATION:
            if self.rules.defer_to_heard_leader and followed == NO_SLOT:
                followed = self._leader.slot  # deferring begins only after a heartbeat timeout
            self._leader = self._leader.resignation_of(message.sender)
        beat = False
        if message.term < self.term:
            self._receive_stale(message, followed, now)
        elif message.term > self.term:
            if self._declines(message, now):
                self._note_heartbeat(False, now)
                return
            self._adopt(message, now)
        elif kind is MessageType.HEARTBEAT:
            beat = self._receive_heartbeat(now)
        elif kind is MessageType.RESIGNATION:
            self._receive_resignation(now)
        elif kind is MessageType.VOTE:
            self._receive_vote(message.sender, now)
        else:
            self._receive_request(message.sender)
        self._note_heartbeat(beat, now)

    def _receive_stale(self, message: Message, followed: int, now: float) -> None:
        """Ignore a message of an older term, unless its sender is `followed`, the slot of the leader that we follow."""
        if message.sender != followed or self.role is not Role.FOLLOWER:
            return
        if message.type is MessageType.HEARTBEAT:
            self._timeout = self._timeouts.heartbeat(now)
            self._leader = self._leader.leased(now)
        elif message.type is MessageType.RESIGNATION:
            self._leader = self._leader.not_deferring()
            self._timeout = self._timeouts.election(now)

    def _declines(self, message: Message, now: float) -> bool:
        """Return True if a message of a greater term is ignored."""
        if self.rules.refuse_absurd_terms and message.term > self.term + ABSURD_TERM_STEP:
            self._report(logging.WARNING, f"refused term {message.term} of slot {message.sender}: ours is {self.term}")
            self._count("quorum_recv_invalid")
            return True
        if message.type is not MessageType.REQUEST_VOTE or not self.rules.decline_while_led:
            return False
        return self.role is not Role.CANDIDATE and now < self._leader.lease_until

    def _adopt(self, message: Message, now: float) -> None:
        """Adopt a greater term and record it; the message is handled again once the term is durable."""
        if self.role is Role.LEADER:
            self._report(
                logging.WARNING,
                f"message type {int(message.type)} of slot {message.sender} has term {message.term}, ours is "
                f"{self.term}: no longer leader, shutting down the server",
            )
            self._exchanges.delays.clear()
        self._count("quorum_term_follower")
        self._become_follower(message.term, NO_SLOT)
        has_leader = message.type is MessageType.HEARTBEAT
        self._timeout = self._timeouts.heartbeat(now) if has_leader else self._timeouts.election(now)
        self._repeats = 0
        self._hold(message.term)
        self._held.appendleft(message)

    def _receive_heartbeat(self, now: float) -> bool:
        """Handle a heartbeat of our term; returns True if the histogram of delays counts it."""
        self._count("quorum_recv_heartbeat")
        if self.role is Role.LEADER:
            if self.rules.ignore_rival_heartbeat:
                return False
            self._timeout = self._timeouts.heartbeat(now)
            return True
        if self.role is Role.CANDIDATE and self.rules.follow_the_winner:
            self._become_follower(self.term, self.slot)
        self._timeout = self._timeouts.heartbeat(now)
        self._leader = self._leader.leased(now)
        self._repeats = 0
        return True

    def _receive_resignation(self, now: float) -> None:
        if self.role is Role.CANDIDATE and self.rules.follow_the_winner:
            self._become_follower(self.term, self.slot)
        if self.role is Role.FOLLOWER:
            self._count("quorum_recv_resignation")
            self._timeout = self._timeouts.election(now)

    def _receive_vote(self, sender: int, now: float) -> None:
        if self.role is not Role.CANDIDATE:
            return
        self._count("quorum_recv_vote")
        if self._ballot.has_vote_of(sender):
            self._report(
                logging.WARNING,
                f"second vote of slot {sender} in term {self.term}: are several mounts using quorum slot {sender}?",
            )
        self._ballot = self._ballot.with_vote_of(sender)
        self._lead_if_elected(now)

    def _receive_request(self, sender: int) -> None:
        if self.role is not Role.FOLLOWER or self._ballot.given_to != NO_SLOT:
            return
        if self.rules.abstain_in_start_term and 0 < self.term <= self._start_term:
            return
        self._ballot = Ballot(given_to=sender)
        self._count("quorum_send_vote")
        self._send((sender,), MessageType.VOTE, self.term)

    def _receive_held(self, now: float) -> None:
        while self._held and not self._holding and not self.finished:
            self._receive(self._held.popleft(), now)

    def _show_life(self, blocks: Blocks, now: float) -> None:
        """Write our block while no heartbeats arrive; the STOP of our leader replaces a RESIGNATION that was lost."""
        if not self._is_unled or self._leaving:
            return
        heard = self._leader.slot
        block = blocks.get(heard)
        has_stopped = block is not None and 0 < block.event(Event.STOP).term == block.greatest_term
        is_vacant = self.role is Role.FOLLOWER and find_server(blocks) is None
        if is_vacant and self.rules.follow_changes and named_successor(blocks) == (self.term, self.slot):
            self._timeout = now  # without the delay after failures of our server: the others wait only briefly
        elif is_vacant and has_stopped:
            self._leader = self._leader.resignation_of(heard).not_deferring()
            self._timeout = min(self._timeout, self._timeouts.election(now))
        elif not self._block.writes:
            self._update(Event.TERM, self.term)

    # -- leading -----------------------------------------------------------------------------------------------------

    def _lead(self, now: float) -> None:
        """Handle the deadline of a leader: send a heartbeat, poll the blocks, or give up on a poll that hangs."""
        if self.rules.watch_blocks_while_leading and self._timeouts.is_stuck(self.server.is_waiting, now):
            problem = "the server does not stop" if self.server.is_stopping else "the server does not start"
            self._resign(f"{problem}, does a device hang? Another member will lead", now)
            return
        if now > self._timeout:
            self._count("quorum_send_heartbeat")
            self._send(self.others, MessageType.HEARTBEAT, self.term)
            self._timeout = now + HEARTBEAT_INTERVAL
            self._has_leader(now)
            self._note_heartbeat(True, now)
        limit = self._timeouts.heartbeat_timeout
        if now <= self._polls.deadline(limit):
            return
        if self._polls.reading is None:
            self._polls = self._polls.watching(now)
            self._read(Reading.WATCH, now)
        else:
            self._resign(f"reading quorum blocks took over {limit:g} s: shutting down the server", now)

    def _resign(self, text: str, now: float) -> None:
        """Step down without waiting for our server, which may hang; a successor fences it unless it records STOP."""
        self._count("quorum_send_resignation")
        self._send(self.others, MessageType.RESIGNATION, self.term)
        self._step_down(logging.ERROR, text, now)

    def _step_down(self, level: int, text: str, now: float) -> None:
        self._report(level, text)
        self._exchanges.delays.clear()
        self._become_follower(self.term, self.slot)
        self._timeout = self._timeouts.heartbeat(now)

    def _check_leadership(self, blocks: Blocks, now: float) -> None:
        """Renew the lease of a leader with the blocks of a poll, or step down if they show a later leader."""
        if self.role is not Role.LEADER:
            return
        is_asked = self.rules.break_ties_by_disk and is_asked_for_life(self.watch.blocks, blocks, self.slot)
        self.watch = self.watch.polled(blocks, now)
        later = later_leader(blocks, self.term)
        if later is None:
            if blocks.get(self.slot) is not None:
                self._leader = self._leader.leased(now, LEASE + POLL_INTERVAL)
            if is_asked and not self._block.writes:
                self._update(Event.TERM, self.term)
            self._resign_if_unreachable(blocks)
            return
        text = f"slot {later.slot} recorded a leader of term {later.term}, ours is {self.term}: no longer leader, "
        self._step_down(logging.WARNING, f"{text}shutting down the server", now)
        self._update(Event.TERM, self.term)  # the successor then waits for our STOP, see `time_to_stop`

    def _resign_if_unreachable(self, blocks: Blocks) -> None:
        """Stop the server if a majority of members is alive but cannot connect to it.

        Otherwise our heartbeats would keep those members from campaigning while we have them fenced one by one.
        """
        serves = self.server.status is ServerStatus.UP and not self.server.stop_requested
        if not serves or not self.rules.resign_if_unreachable:
            return
        self._unreachable = self._unreachable.polled(blocks, self.others)
        if self._is_unreachable:
            self._report(logging.ERROR, self._unreachable.text)
            self._request_stop()

    @property
    def _is_unreachable(self) -> bool:
        return 2 <= self.votes_needed <= len(self._unreachable.slots)

    # -- keeping role, server and disk in step -----------------------------------------------------------------------

    def _finish_input(self, now: float) -> list[Action]:
        self._settle(now)
        return self._take_actions()

    def _settle(self, now: float) -> None:
        """Bring server, block and role into agreement (steps 11 to 13 of §4.3), and proceed with leaving."""
        if self.finished:
            return
        if not self._leads_its_server:
            self._request_stop()
        elif self.server.lacks_fence and not self._block.waits_for(Event.FENCE):
            self._update(Event.FENCE, self.term)
        if self.server.has_ended:
            self._server_ended(now)
        if self._leaving and self._begun and not self._ending:
            self._end_if_possible()

    def _server_ended(self, now: float) -> None:
        """Resign if we still lead, and record STOP: our server is down."""
        term, self.server = self.server.start_term, self.server.stop_is_recorded()
        if self.role is Role.LEADER:
            self._count("quorum_server_shutdown")
            self._become_follower(self.term, self.slot if self.rules.keep_vote_after_resigning else NO_SLOT)
            self._timeout = self._timeouts.election(now) + (RESIGNATION_BACK_OFF if self._is_unreachable else 0.0)
            self._exchanges.delays.clear()
            self._count("quorum_send_resignation")
            self._send(self.others, MessageType.RESIGNATION, term)
        if self._block.earlier is not None:
            self._report(logging.ERROR, self._block.warning)
        self._block = self._block.stopped(term)

    def _end_if_possible(self) -> None:
        if self.server.elect_is_due or self._holding or (self._waits_for_stop and not self.server.is_gone):
            return
        self._ending = True
        self._held.clear()
        self._update(Event.END, self.term)

    def _request_stop(self) -> None:
        if self.server.is_running and not self.server.stop_requested:
            self.server = self.server.stop_sent()
            self._actions.append(StopServer())

    def _fail(self, error: str) -> list[Action]:
        """End the agent after a fatal error; stop its server first: no heartbeat covers it any more (remedy W6)."""
        self.finished = True
        if self.rules.stop_server_on_fatal_error:
            self._request_stop()
            self.role = Role.FOLLOWER
        self._report(
            logging.ERROR,
            f"{error}. This mount no longer takes part in quorum; remount it to restore that.",
        )
        self._actions += [Publish(), Left(error)]
        return self._take_actions()
