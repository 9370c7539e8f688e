"""Invariants of spec 02 §13.1, asserted after every step for the state that the step changed.

The rules of this project change some of them:

* I9: the votes of a majority of the members that have neither left nor been fenced are enough, too.
* I10 does not apply to such an election: as with two slots, only fencing separates two leaders of one term.
* I14: a candidate may use a term above all terms that it knows or finds on the disk.  It needs no expired
  timeout to challenge a leader of the original.
* I15: stale heartbeats of a leader extend the timeout of a follower that defers to it.
* I11: a leader with a valid lease may decline a REQUEST_VOTE of a greater term; every agent refuses an absurd term and
  a message that names its own slot.

I17 requires a cluster without faults; `Cluster.settle` asserts it.

If the slots change, I9 and I10 apply within one configuration, and not to a member that takes over.  In addition:

* C1: each commit increases the version by one.
* C2: a change that is answered is on disk; `Changes` asserts it.
* C3: the greatest FENCE of the configured blocks never falls.
* C4: a fence request for a previous leader has the address of that mount.
* C5: a server whose configuration was replaced before its start has no leader fenced.
* C6: a change is possible after all faults have ended; `Cluster.shrink` asserts it.
* C7: a block is not emptied while the mount that has recorded BEGIN in it may still write it.

`scoutfs.simulation.leases` explains L1, and `scoutfs.simulation.rejoining` J1 and J2.
"""

from __future__ import annotations

from collections.abc import Mapping

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, EventRecord, QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.quorum.actions import Action, Count, LogLine, Publish, StartServer, WriteEvent
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from scoutfs.quorum.voter import ABSURD_TERM_STEP
from scoutfs.simulation.disk import Disk
from scoutfs.simulation.member_view import MemberView
from scoutfs.simulation.schedule import Schedule

_HARMLESS = (Count, Publish, LogLine)


class Violation(AssertionError):
    """Violated invariant.

    invariant: its id
    time: virtual time in seconds
    slot: slot of the member that violates it
    """

    def __init__(self, invariant: str, time: float, slot: int, text: str) -> None:
        self.invariant = invariant
        self.time = time
        self.slot = slot
        super().__init__(f"{invariant} violated at {time:.6f} s, slot {slot}: {text}")


class Invariants:
    """Checker of the invariants of one cluster.

    proofs: by slot, the earlier mounts that its host knows to be dead
    alive: mounts whose processes run, by rid
    """

    def __init__(
        self, schedule: Schedule, disk: Disk, proofs: Mapping[int, set[int]], alive: Mapping[int, MemberView]
    ) -> None:
        self._schedule, self._disk, self._proofs, self._alive = schedule, disk, proofs, alive
        self._granted: dict[tuple[int, int], int] = {}
        self._leaders: dict[tuple[int, int], MemberView] = {}
        self._excused_terms: set[int] = set()
        self._serving: dict[int, MemberView] = {}
        self._shared_slots: set[int] = set()
        # by rid: the last term for which the mount itself wrote ELECT, not a later mount of its slot
        self._led: dict[int, int] = {}
        # by rid: the terms in which the mount was elected
        self._won: set[tuple[int, int]] = set()
        # by rid: the mounts that were running, by the disk, when it last began to read the blocks
        self._running: dict[int, set[int]] = {}
        self._fenced: set[int] = set()
        self._addresses: dict[int, SlotAddress] = {}
        self._last_blocks: dict[int, QuorumBlock] = {}  # by rid: the block before it was emptied
        self._outdated: set[tuple[int, int]] = set()  # servers of C5, as rid and term
        self._greatest_term = self._greatest_fence = 0
        self.lease_ends: dict[int, float] = {}
        """By term: the end of the last lease that its server has granted."""
        self._lease_limits: dict[int, float] = {}  # by term: the time by which those of smaller terms had to end

    # -- the agent ---------------------------------------------------------------------------------------------------

    def started(self, member: MemberView) -> None:
        """Note an agent that starts with the blocks it has read."""
        self._addresses[member.rid] = member.address
        if not member.rules.abstain_in_start_term:
            self._excused_terms.add(member.term)

    def changed(self, member: MemberView) -> None:
        """Check a new term or role of an agent: I1, I9, I10, I14."""
        election = member.election
        assert election is not None
        term, old_term, old_role = election.term, member.term, member.role
        if term < old_term:
            self._fail("I1", member, f"term went from {old_term} to {term}")
        if term > old_term and term > member.heard_term:
            known = max(old_term, self._greatest_recorded())
            if term > known + 1:
                self._fail("I14", member, f"term went from {old_term} to {term}, the greatest known term is {known}")
            if not member.timer_credit:
                self._fail("I14", member, f"term went from {old_term} to {term} without an expired timeout")
            member.timer_credit = False
        member.term = term
        member.role = election.role
        if election.role is Role.LEADER:
            if old_role is not Role.LEADER or term != old_term:
                self._elected(member)
        elif old_role is Role.LEADER and term == old_term and not member.rules.keep_vote_after_resigning:
            self._excused_terms.add(term)

    def before_receiving(self, member: MemberView, message: Message) -> tuple[int, Role, int, int, float]:
        """Return the state that I11 and I15 compare, before a message of another term is handled."""
        election = member.election
        assert election is not None
        if message.term > election.term:
            return (election.term, election.role, 0, 0, 0.0)
        status = election.status
        return (status.term, status.role, status.vote_for, status.votes, status.timeout)

    def after_receiving(
        self, member: MemberView, message: Message, before: tuple[int, Role, int, int, float], actions: list[Action]
    ) -> None:
        """Check I11 after a message of a greater term, and I15 after a stale one."""
        election = member.election
        assert election is not None
        if message.term > before[0]:
            if before[1] is not Role.LEADER or member.abandoned or election.finished:
                return
            declined = election.role is Role.LEADER and election.term == before[0]
            if declined:
                lease = member.rules.decline_while_led and message.type is MessageType.REQUEST_VOTE
                absurd = member.rules.refuse_absurd_terms and message.term > before[0] + ABSURD_TERM_STEP
                echo = member.rules.ignore_own_slot and message.sender == member.slot
                if lease or absurd or echo:
                    return
                self._fail("I11", member, f"still leads term {before[0]} after a message of term {message.term}")
            if member.server.status not in (ServerStatus.STOPPING, ServerStatus.DOWN):
                self._fail("I11", member, f"its server still runs after a message of term {message.term}")
            return
        status = election.status
        after = (status.term, status.role, status.vote_for, status.votes, status.timeout)
        if after[:4] != before[:4] or (after[4] != before[4] and not member.rules.defer_to_heard_leader):
            self._fail("I15", member, f"a stale {message.type.name} of term {message.term} changed {before} to {after}")
        if any(not isinstance(action, _HARMLESS) for action in actions) and not election.finished:
            self._fail("I15", member, f"a stale {message.type.name} of term {message.term} made it act: {actions}")

    def sending(self, member: MemberView, to: int, message: Message) -> None:
        """Check a message that is about to be sent: I3, I4, I16."""
        if member.abandoned or not member.alive:
            self._fail("I16", member, f"sends {message.type.name} {message.term} after a forced unmount")
        kind, term = message.type, message.term
        if term > member.durable_term and (kind is not MessageType.REQUEST_VOTE or member.rules.persist_before_sending):
            self._fail("I3", member, f"sends {kind.name} {term}, its block has term {member.durable_term}")
        if kind is MessageType.VOTE:
            self._voted(member, term, to)
            self._granted[term, to] = self._granted.get((term, to), 0) | 1 << member.slot
        elif kind is MessageType.REQUEST_VOTE:
            self._voted(member, term, member.slot)

    def _voted(self, member: MemberView, term: int, slot: int) -> None:
        voted_term, voted_slot = member.vote
        if voted_term == term and voted_slot != slot and term not in self._excused_terms:
            self._fail("I4", member, f"votes for slot {slot} and slot {voted_slot} in term {term}")
        member.vote = (term, slot)

    def _elected(self, member: MemberView) -> None:
        config, term = member.config, member.term
        if member.takes_over:
            self._excused_terms.add(term)
        elif len(config.slots) >= 3:
            votes = self._granted.get((term, member.slot), 0) | 1 << member.slot
            if votes.bit_count() < config.votes_needed:
                remaining = self._running.get(member.rid, set()) & self._running_now() - self._fenced
                if not member.rules.count_remaining_members or 2 * votes.bit_count() <= len(remaining):
                    self._fail("I9", member, f"leads term {term} with votes {votes:#b} only")
                self._excused_terms.add(term)
        other = self._leaders.get((config.version, term))
        counts = config.votes_needed >= 2 and term not in self._excused_terms
        if counts and other is not None and other.rid != member.rid:
            self._fail("I10", member, f"leads term {term} that slot {other.slot} was elected in")
        self._leaders[config.version, term] = member

    # -- the disk ----------------------------------------------------------------------------------------------------

    def reading(self, member: MemberView) -> None:
        """Check a read of the blocks that is about to start: I16."""
        if member.abandoned:
            self._fail("I16", member, "reads blocks after a forced unmount")
        if member.election is not None and member.role is not Role.LEADER:
            self._running[member.rid] = self._running_now()

    def writing(self, member: MemberView, action: WriteEvent, *, busy: bool) -> None:
        """Check a block update that is about to start: I6, I7, I16, and one update at a time."""
        if member.abandoned or not member.alive:
            self._fail("I16", member, f"writes {action.event.name} {action.term} after a forced unmount")
        if busy:
            self._fail("contract", member, f"writes {action.event.name} while another update is in progress")
        server = member.server
        if action.event is Event.ELECT:
            self._won.add((member.rid, action.term))
        if action.event is Event.FENCE and not (server.served and server.term == action.term):
            self._fail(
                "I6", member, f"writes FENCE {action.term}, server of term {server.term} is {server.status.name}"
            )
        if action.event is Event.STOP:
            if action.rid in self._alive:
                self._fail("I7", member, f"writes STOP {action.term} for node {action.rid:x}, which is alive")
            if server.status is not ServerStatus.DOWN:
                self._fail("I7", member, f"writes STOP {action.term} while its server is {server.status.name}")
            elected = self._own_block(member).event(Event.ELECT).term
            elect_failed = action.term > elected and (member.rid, action.term) in self._won
            begins_late = action.rid != 0 and self._is_removed(member)  # its block may have been emptied
            if action.term != elected and not (elect_failed or begins_late or self._is_shared(member)):
                self._fail("I7", member, f"writes STOP {action.term}, which is not the term of its server")

    def written(self, member: MemberView, old: QuorumBlock, new: QuorumBlock) -> None:
        """Check an update that reaches the disk: I2, I5."""
        event = next(e for e, record in new.events.items() if record.write_nr == new.write_nr)
        record = new.event(event)
        self._greatest_term = max(self._greatest_term, record.term)
        member.durable_term = max(member.durable_term, record.term)
        if event is Event.ELECT and record.rid == member.rid:
            self._led[record.rid] = record.term
        takes_slot = event is Event.BEGIN or (event is Event.STOP and record.rid != member.rid)
        # an END that is reported as failed may be on disk, so the slot may have a new host before it is repeated
        is_late = (takes_slot or (event is Event.END and member.rid in self._last_blocks)) and self._is_removed(member)
        if is_late or (takes_slot and self._has_other_incarnation(member)):
            self._shared_slots.add(member.slot)
        if self._is_shared(member):
            return
        if new.write_nr != old.write_nr + 1:
            self._fail("I2", member, f"write number went from {old.write_nr} to {new.write_nr}")
        if record.term < old.event(event).term:
            self._fail("I2", member, f"{event.name} went from term {old.event(event).term} to {record.term}")
        if max(r.write_nr for r in new.events.values()) != new.write_nr:
            self._fail("I2", member, "its write number is not the greatest of its events")
        self._check_leader_is_kept(member, old.leader, new.leader)

    def emptying(self, leader: MemberView, slot: int) -> None:
        """Check an empty block that is about to reach the disk: C7."""
        rid = (block := self._disk.blocks[slot]).event(Event.BEGIN).rid
        self._last_blocks[rid] = block
        if block.agent_may_run and rid in self._alive and slot not in self._shared_slots:
            self._fail("C7", leader, f"empties the block of slot {slot}, which node {rid:x} still uses")

    def committed(self, leader: MemberView, old: QuorumConfig) -> None:
        """Check a configuration that has replaced `old` on the disk: C1, C3."""
        disk = self._disk
        if disk.config.version != old.version + 1:
            self._fail("C1", leader, f"the version went from {old.version} to {disk.config.version}")
        before = max(self._greatest_fence, self._fenced_below({slot: disk.blocks[slot] for slot in old.slots}))
        self._greatest_fence = self._fenced_below(disk.used_blocks)
        if self._greatest_fence < before:
            self._fail("C3", leader, f"the greatest FENCE went from {before} to {self._greatest_fence}")

    def _check_leader_is_kept(self, member: MemberView, old: EventRecord | None, new: EventRecord | None) -> None:
        """Check I5: a block keeps naming a leader until that has stopped, is fenced, or is proved dead."""
        if old is None or old.rid == member.rid or not member.rules.remember_overwritten_leader:
            return
        fenced_below = self._fenced_below(self._disk.blocks)
        fenced = old.rid in member.server.fenced or self._led[old.rid] < fenced_below
        if not fenced and old.rid not in self._proofs[member.slot] and (new is None or new.rid != old.rid):
            self._fail(
                "I5", member, f"its block no longer names leader {old.rid:x} of term {old.term}, which is not fenced"
            )

    def left(self, member: MemberView, error: str | None) -> None:
        """Check an agent that has ended: I8."""
        if error is not None or self._is_shared(member):
            return
        block = self._last_blocks.get(member.rid) or self._own_block(member)
        if block.event(Event.END).write_nr <= block.event(Event.BEGIN).write_nr:
            self._fail("I8", member, "left without END")
        if member.server.status is not ServerStatus.DOWN and member.rules.wait_for_server_when_leaving:
            self._fail("I8", member, f"left while its server is {member.server.status.name}")
        stopped = block.event(Event.ELECT).term <= block.event(Event.STOP).term
        own = block.event(Event.ELECT).rid == member.rid
        if own and not stopped and member.rules.wait_for_server_when_leaving:
            self._fail("I8", member, "left without STOP")

    # -- the server --------------------------------------------------------------------------------------------------

    def starting_server(self, member: MemberView, action: StartServer) -> None:
        """Check the start of a server: I5, I16."""
        if member.abandoned:
            self._fail("I16", member, "starts its server after a forced unmount")
        if member.server.status is not ServerStatus.DOWN:
            self._fail("I5", member, f"starts a server while one is {member.server.status.name}")
        elect = self._own_block(member).event(Event.ELECT)
        term = action.term
        if member.config is not self._disk.config:
            self._outdated.add((member.rid, term))
        names_it = elect.rid == member.rid or (action.confirm and member.rules.remember_overwritten_leader)
        if (elect.term != term or not names_it) and not self._is_shared(member):
            self._fail("I5", member, f"starts the server of term {term}, its block shows ELECT {elect.term}")

    def server_up(self, member: MemberView, blocks: Mapping[int, QuorumBlock | None]) -> None:
        """Check a server that becomes UP: I5, I6, I12, I13.

        blocks: result of its last read
        """
        server = member.server
        own = blocks[member.slot]
        elect = None if own is None else own.event(Event.ELECT)
        if elect is not None and (elect.term, elect.rid) != (server.term, member.rid) and not self._is_shared(member):
            self._fail("I5", member, f"its server is up, its block showed ELECT {elect.term} of {elect.rid:x}")
        for slot, record in self._to_be_fenced(member, blocks):
            if record.rid not in server.fenced and member.server.rules.fence_error_is_failure:
                self._fail("I12", member, f"its server is up, leader {record.rid:x} of slot {slot} is not fenced")
        for other in self._serving.values():
            if other is not member and other.rid not in server.fenced:
                self._fail(
                    "I13",
                    member,
                    f"its server of term {server.term} is up, so is slot {other.slot}'s of term {other.server.term} "
                    f"({other.server.status.name}), which is not fenced",
                )
        self._serving[member.rid] = member

    def fencing(self, member: MemberView, rid: int, address: SlotAddress) -> None:
        """Check a fence request for a previous leader: C4, C5."""
        if address != self._addresses.get(rid, address):
            self._fail("C4", member, f"has {address} fenced for node {rid:x} at {self._addresses[rid]}")
        if (member.rid, member.server.term) in self._outdated:
            self._fail("C5", member, f"has leader {rid:x} fenced, although the slots have changed since its election")

    def fenced(self, rid: int) -> None:
        """Note a mount that a fence agent has reported as fenced."""
        self._fenced.add(rid)

    def is_fenced(self, rid: int) -> bool:
        """Return True if a fence agent has reported a mount as fenced."""
        return rid in self._fenced

    def leased(self, member: MemberView, term: int, end: float) -> None:
        """Check a lease that the server of `term` grants: L1."""
        self.lease_ends[term] = max(end, self.lease_ends.get(term, end))
        for later, limit in self._lease_limits.items():
            if later > term and end > limit:
                self._fail("L1", member, f"grants a lease in term {term} after a reclaim in term {later}")

    def reclaiming(self, member: MemberView, term: int, grace: float) -> None:
        """Check a server that may now reclaim mounts whose leases have to be over for `grace` seconds: L1."""
        limit = self._lease_limits[term] = self._schedule.now - grace
        for earlier, end in self.lease_ends.items():
            if earlier < term and end > limit:
                self._fail("L1", member, f"may reclaim a node {end - limit:.3f} s too early for term {earlier}")

    def server_ended(self, member: MemberView) -> None:
        """Note a server that is down, or whose process is gone."""
        self._serving.pop(member.rid, None)

    # -- helpers -----------------------------------------------------------------------------------------------------

    @staticmethod
    def _fenced_below(blocks: Mapping[int, QuorumBlock | None]) -> int:
        return max((block.event(Event.FENCE).term for block in blocks.values() if block is not None), default=0)

    def _to_be_fenced(
        self, member: MemberView, blocks: Mapping[int, QuorumBlock | None]
    ) -> list[tuple[int, EventRecord]]:
        """Return the leaders of steps 2 and 3 of spec 02 §5.5, derived independently of `previous_leaders`."""
        term = member.server.term
        fenced_below = self._fenced_below(blocks)
        found = []
        for slot, block in blocks.items():
            if block is None:
                continue
            elect, fence, stop = (block.event(event) for event in (Event.ELECT, Event.FENCE, Event.STOP))
            records = [elect] if elect.term > stop.term else []
            if fence.term > stop.term and fence.term < elect.term:
                records.append(fence)
            for record in records:
                if record.term and fenced_below <= record.term <= term and record.rid != member.rid:
                    found.append((slot, record))
        return found

    def _running_now(self) -> set[int]:
        blocks = self._disk.used_blocks.values()
        return {block.event(Event.BEGIN).rid for block in blocks if block.agent_may_run}

    def _greatest_recorded(self) -> int:
        return max(self._greatest_term, *(block.greatest_term for block in self._disk.blocks.values()))

    def _own_block(self, member: MemberView) -> QuorumBlock:
        return self._disk.blocks[member.slot]

    def _has_other_incarnation(self, member: MemberView) -> bool:
        return any(other.slot == member.slot and other is not member for other in self._alive.values())

    def _is_removed(self, member: MemberView) -> bool:
        return self._disk.config.slots.get(member.slot) != member.address

    def _is_shared(self, member: MemberView) -> bool:
        """Return True if the slot had several mounts, which violates assumption A1 on purpose."""
        return member.slot in self._shared_slots

    def _fail(self, invariant: str, member: MemberView, text: str) -> None:
        raise Violation(invariant, self._schedule.now, member.slot, text)
