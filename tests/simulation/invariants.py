"""The invariants of spec 02 §13.1.  After every step, those that cover the changed state are checked.

Our additional election rules relax some of them:

* I9: it is also enough to have the votes of a majority of the members that have neither left nor been fenced.
* I10 does not apply to such an election.  As with two slots, only fencing then separates two leaders of one term.
* I11: a leader with a valid lease may decline a REQUEST_VOTE with a higher term.  Every agent rejects an absurdly high
  term, and any message that claims to come from its own slot.
* I14: a candidate may choose a term above all the terms that it knows or finds on disk.  It may challenge a leader that
  runs the kernel module without waiting for a timeout.
* I15: a leader's stale heartbeats extend the timeout of a follower that defers to it.

I17 only holds without faults, so `SimulatedCluster.settle` checks it.

If the slots can change, I9 and I10 apply within each configuration, and not to a take-over.  In addition:

* C1: each commit increases the configuration's version by one.
* C2: a confirmed change is on disk.  `MemberChanges` checks this.
* C3: the highest FENCE term in the configured slots' blocks never decreases.
* C4: a fence request for a previous leader carries that node's address.
* C5: a server fences no leader if the configuration was replaced before the server started.
* C6: a change is possible once all faults have ended.  `SimulatedCluster.shrink` checks this.
* C7: a block is not cleared while the node that recorded BEGIN in it may still write to it.

The modules next to this one define the others: `leases` E1, `departures` L1 to L3, and `rejoining` J1 and J2.
"""

from collections.abc import Mapping

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, EventRecord, QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.quorum.actions import Action, Count, LogLine, Publish, StartServer, WriteEvent
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from scoutfs.quorum.voter import ABSURD_TERM_STEP
from tests.simulation.disk import Disk
from tests.simulation.member_view import MemberView
from tests.simulation.schedule import Schedule

_HARMLESS = (Count, Publish, LogLine)


class Violation(AssertionError):
    """The error raised when an invariant is violated.

    invariant: the invariant's ID, such as "I5"
    time: virtual time in seconds
    slot: slot of the offending member, or -1 for none
    """

    def __init__(self, invariant: str, time: float, slot: int, text: str) -> None:
        self.invariant = invariant
        self.time = time
        self.slot = slot
        super().__init__(f"{invariant} violated at {time:.6f} s, slot {slot}: {text}")


class Invariants:
    """The invariant checker for one simulated cluster.

    proofs: for each slot, the rids of earlier nodes that its host knows to be dead
    alive: the members whose processes are running, by rid
    """

    def __init__(
        self, schedule: Schedule, disk: Disk, proofs: Mapping[int, set[int]], alive: Mapping[int, MemberView]
    ) -> None:
        self._schedule = schedule
        self._disk = disk
        self._proofs = proofs
        self._alive = alive
        self._granted: dict[tuple[int, int], int] = {}
        """Bit mask of the slots that have voted for a candidate, by (term, candidate's slot)."""
        self._leaders: dict[tuple[int, int], MemberView] = {}
        """The elected member, by (configuration version, term)."""
        self._excused_terms: set[int] = set()
        """Terms in which a double vote (I4) or a second leader (I10) is allowed."""
        self._serving: dict[int, MemberView] = {}
        """The members whose servers have come up and not yet stopped, by rid."""
        self._shared_slots: set[int] = set()
        """Slots that two nodes have used at the same time.  Most checks of their blocks are skipped."""
        self._led: dict[int, int] = {}
        """The last term for which a node wrote its own ELECT event, by rid."""
        self._won: set[tuple[int, int]] = set()
        """All elections that were won, as (rid, term)."""
        self._running: dict[int, set[int]] = {}
        """For each rid, the nodes that the disk showed as running when that node last began to read the blocks."""
        self._fenced: set[int] = set()
        """The rids that a fence agent has reported as fenced."""
        self._addresses: dict[int, SlotAddress] = {}
        """The address with which each node started, by rid."""
        self._last_blocks: dict[int, QuorumBlock] = {}
        """A node's quorum block as it was just before a server cleared it, by rid."""
        self._outdated: set[tuple[int, int]] = set()
        """The servers that started with an outdated configuration (C5), as (rid, term)."""
        self._greatest_term = 0
        """The highest term that was ever written to disk."""
        self._greatest_fence = 0
        """The highest FENCE term in the configured blocks as of the last configuration change (C3)."""
        self.lease_ends: dict[int, float] = {}
        """The latest expiry time of any lease granted in a term, by term."""
        self._lease_limits: dict[int, float] = {}
        """For each term, the time by which all leases from earlier terms must have expired."""

    # -- the agent ---------------------------------------------------------------------------------------------------

    def started(self, member: MemberView) -> None:
        """Record that an agent has started, after its first read of the quorum blocks."""
        self._addresses[member.rid] = member.address
        if member.original:
            self._excused_terms.add(member.term)

    def changed(self, member: MemberView) -> None:
        """Check an agent whose term or role has changed (I1, I9, I10, I14)."""
        election = member.election
        assert election is not None
        term = election.term
        old_term = member.term
        old_role = member.role
        if term < old_term:
            self._fail("I1", member, f"term went from {old_term} to {term}")
        if term > old_term and term > member.heard_term:
            known = max(old_term, self._greatest_recorded())
            if term > known + 1:
                self._fail("I14", member, f"term went from {old_term} to {term}, the greatest known term is {known}")
            if not member.timer_credit and not member.original:
                self._fail("I14", member, f"term went from {old_term} to {term} without an expired timeout")
            member.timer_credit = False
        member.term = term
        member.role = election.role
        if election.role is Role.LEADER:
            if old_role is not Role.LEADER or term != old_term:
                self._elected(member)
        elif old_role is Role.LEADER and term == old_term and member.original:
            self._excused_terms.add(term)

    def before_receiving(self, member: MemberView, message: Message) -> tuple[int, Role, int, int]:
        """Capture an agent's state before it handles a message from a different term, for `after_receiving`."""
        election = member.election
        assert election is not None
        if message.term > election.term:
            return (election.term, election.role, 0, 0)
        status = election.status
        return (status.term, status.role, status.vote_for, status.votes)

    def after_receiving(
        self, member: MemberView, message: Message, before: tuple[int, Role, int, int], actions: list[Action]
    ) -> None:
        """Check how an agent reacted to a message with a higher term (I11) or a lower term (I15)."""
        if member.original:
            return  # its loop may be blocked in a write, and any message lets it catch up with its server and its timer
        election = member.election
        assert election is not None
        old_term = before[0]
        old_role = before[1]
        if message.term > old_term:
            if old_role is not Role.LEADER or member.abandoned or election.finished:
                return
            declined = election.role is Role.LEADER and election.term == old_term
            if declined:
                lease = message.type is MessageType.REQUEST_VOTE
                absurd = message.term > old_term + ABSURD_TERM_STEP
                echo = message.sender == member.slot
                if lease or absurd or echo:
                    return
                self._fail("I11", member, f"still leads term {old_term} after a message of term {message.term}")
            if member.server.status not in (ServerStatus.STOPPING, ServerStatus.DOWN):
                self._fail("I11", member, f"its server still runs after a message of term {message.term}")
            return
        status = election.status
        after = (status.term, status.role, status.vote_for, status.votes)
        if after != before:
            self._fail("I15", member, f"a stale {message.type.name} of term {message.term} changed {before} to {after}")
        if any(not isinstance(action, _HARMLESS) for action in actions) and not election.finished:
            self._fail("I15", member, f"a stale {message.type.name} of term {message.term} made it act: {actions}")

    def sending(self, member: MemberView, to: int, message: Message) -> None:
        """Check a message that is about to be sent (I3, I4, I16)."""
        if member.abandoned or not member.alive:
            self._fail("I16", member, f"sends {message.type.name} {message.term} after a forced unmount")
        kind = message.type
        term = message.term
        if term > member.durable_term and (kind is not MessageType.REQUEST_VOTE or not member.original):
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
        config = member.config
        term = member.term
        if member.takes_over:
            self._excused_terms.add(term)
        elif len(config.slots) >= 3:
            votes = self._granted.get((term, member.slot), 0) | 1 << member.slot
            if votes.bit_count() < config.votes_needed:
                remaining = self._running.get(member.rid, set()) & self._running_now() - self._fenced
                if member.original or 2 * votes.bit_count() <= len(remaining):
                    self._fail("I9", member, f"leads term {term} with votes {votes:#b} only")
                self._excused_terms.add(term)
        other = self._leaders.get((config.version, term))
        counts = config.votes_needed >= 2 and term not in self._excused_terms
        if counts and other is not None and other.rid != member.rid:
            self._fail("I10", member, f"leads term {term} that slot {other.slot} was elected in")
        self._leaders[config.version, term] = member

    # -- the disk ----------------------------------------------------------------------------------------------------

    def reading(self, member: MemberView) -> None:
        """Check a read of the quorum blocks that is about to start (I16)."""
        if member.abandoned:
            self._fail("I16", member, "reads blocks after a forced unmount")
        if member.election is not None and member.role is not Role.LEADER:
            self._running[member.rid] = self._running_now()

    def writing(self, member: MemberView, action: WriteEvent, *, busy: bool) -> None:
        """Check a quorum block update that is about to start (I6, I7, I16).  No other update may be in progress."""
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
            begins_late = action.rid != 0 and self._is_removed(member)  # its block may have been cleared
            if action.term != elected and not (elect_failed or begins_late or self._is_shared(member)):
                self._fail("I7", member, f"writes STOP {action.term}, which is not the term of its server")

    def written(self, member: MemberView, old: QuorumBlock, new: QuorumBlock) -> None:
        """Check a quorum block update as it reaches the disk (I2, I5)."""
        event = next(e for e, record in new.events.items() if record.write_nr == new.write_nr)
        record = new.event(event)
        self._greatest_term = max(self._greatest_term, record.term)
        member.durable_term = max(member.durable_term, record.term)
        if event is Event.ELECT and record.rid == member.rid:
            self._led[record.rid] = record.term
        takes_slot = event is Event.BEGIN or (event is Event.STOP and record.rid != member.rid)
        # A write of END that reported an error may still have reached the disk.  The slot can then be given to another
        # host before the node retries that write.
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
        """Check that a server may clear the quorum block of `slot` (C7)."""
        block = self._disk.blocks[slot]
        rid = block.event(Event.BEGIN).rid
        self._last_blocks[rid] = block
        if block.may_be_running and rid in self._alive and slot not in self._shared_slots:
            self._fail("C7", leader, f"empties the block of slot {slot}, which node {rid:x} still uses")

    def committed(self, leader: MemberView, old: QuorumConfig) -> None:
        """Check a configuration that has just replaced `old` on disk (C1, C3)."""
        disk = self._disk
        if disk.config.version != old.version + 1:
            self._fail("C1", leader, f"the version went from {old.version} to {disk.config.version}")
        before = max(self._greatest_fence, self._fenced_below({slot: disk.blocks[slot] for slot in old.slots}))
        self._greatest_fence = self._fenced_below(disk.used_blocks)
        if self._greatest_fence < before:
            self._fail("C3", leader, f"the greatest FENCE went from {before} to {self._greatest_fence}")

    def _check_leader_is_kept(self, member: MemberView, old: EventRecord | None, new: EventRecord | None) -> None:
        """Check that a quorum block keeps naming a leader until it has stopped, been fenced or is proven dead (I5)."""
        if old is None or old.rid == member.rid or member.original:
            return
        fenced_below = self._fenced_below(self._disk.blocks)
        fenced = old.rid in member.server.fenced or self._led[old.rid] < fenced_below
        if not fenced and old.rid not in self._proofs[member.slot] and (new is None or new.rid != old.rid):
            self._fail(
                "I5", member, f"its block no longer names leader {old.rid:x} of term {old.term}, which is not fenced"
            )

    def left(self, member: MemberView, error: str | None) -> None:
        """Check that an agent which exits without an error has shut down cleanly (I8)."""
        if error is not None or self._is_shared(member):
            return
        block = self._last_blocks.get(member.rid) or self._own_block(member)
        if block.event(Event.END).write_nr <= block.event(Event.BEGIN).write_nr:
            self._fail("I8", member, "left without END")
        if member.server.status is not ServerStatus.DOWN and not member.original:
            self._fail("I8", member, f"left while its server is {member.server.status.name}")
        stopped = block.event(Event.ELECT).term <= block.event(Event.STOP).term
        own = block.event(Event.ELECT).rid == member.rid
        if own and not stopped and not member.original:
            self._fail("I8", member, "left without STOP")

    # -- the server --------------------------------------------------------------------------------------------------

    def starting_server(self, member: MemberView, action: StartServer) -> None:
        """Check a server that is about to start (I5, I16)."""
        if member.abandoned:
            self._fail("I16", member, "starts its server after a forced unmount")
        if member.server.status is not ServerStatus.DOWN:
            self._fail("I5", member, f"starts a server while one is {member.server.status.name}")
        elect = self._own_block(member).event(Event.ELECT)
        term = action.term
        if member.config is not self._disk.config:
            self._outdated.add((member.rid, term))
        names_it = elect.rid == member.rid or action.confirm
        if (elect.term != term or not names_it) and not self._is_shared(member):
            self._fail("I5", member, f"starts the server of term {term}, its block shows ELECT {elect.term}")

    def server_up(self, member: MemberView, blocks: Mapping[int, QuorumBlock | None]) -> None:
        """Check a server that has just come up (I5, I6, I12, I13).

        blocks: the quorum blocks as the server last read them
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
        """Check a request to fence a previous leader (C4, C5)."""
        if address != self._addresses.get(rid, address):
            self._fail("C4", member, f"has {address} fenced for node {rid:x} at {self._addresses[rid]}")
        if (member.rid, member.server.term) in self._outdated:
            self._fail("C5", member, f"has leader {rid:x} fenced, although the slots have changed since its election")

    def fenced(self, rid: int) -> None:
        """Record that a fence agent has reported the node `rid` as fenced."""
        self._fenced.add(rid)

    def is_fenced(self, rid: int) -> bool:
        """Return True if a fence agent has reported the node `rid` as fenced."""
        return rid in self._fenced

    def leased(self, member: MemberView, term: int, end: float) -> None:
        """Check a lease that the server of `term` grants, and that expires at `end` (E1)."""
        self.lease_ends[term] = max(end, self.lease_ends.get(term, end))
        for later, limit in self._lease_limits.items():
            if later > term and end > limit:
                self._fail("E1", member, f"grants a lease in term {term} after a reclaim in term {later}")

    def reclaiming(self, member: MemberView, term: int, grace: float) -> None:
        """Check that all leases from earlier terms expired at least `grace` seconds before a server reclaims (E1)."""
        limit = self._schedule.now - grace
        self._lease_limits[term] = limit
        for earlier, end in self.lease_ends.items():
            if earlier < term and end > limit:
                self._fail("E1", member, f"may reclaim a node {end - limit:.3f} s too early for term {earlier}")

    def server_ended(self, member: MemberView) -> None:
        """Record that a member's server has stopped or its process has exited."""
        self._serving.pop(member.rid, None)

    # -- helpers -----------------------------------------------------------------------------------------------------

    @staticmethod
    def _fenced_below(blocks: Mapping[int, QuorumBlock | None]) -> int:
        return max((block.event(Event.FENCE).term for block in blocks.values() if block is not None), default=0)

    def _to_be_fenced(
        self, member: MemberView, blocks: Mapping[int, QuorumBlock | None]
    ) -> list[tuple[int, EventRecord]]:
        """Return the leaders to fence under spec 02 §5.5, steps 2 and 3, computed without using `previous_leaders`."""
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
        return {block.event(Event.BEGIN).rid for block in blocks if block.may_be_running}

    def _greatest_recorded(self) -> int:
        return max(self._greatest_term, *(block.greatest_term for block in self._disk.blocks.values()))

    def _own_block(self, member: MemberView) -> QuorumBlock:
        return self._disk.blocks[member.slot]

    def _has_other_incarnation(self, member: MemberView) -> bool:
        return any(other.slot == member.slot and other is not member for other in self._alive.values())

    def _is_removed(self, member: MemberView) -> bool:
        return self._disk.config.slots.get(member.slot) != member.address

    def _is_shared(self, member: MemberView) -> bool:
        """Return True if several nodes have used the member's slot at once, a deliberate violation of assumption A1."""
        return member.slot in self._shared_slots

    def _fail(self, invariant: str, member: MemberView, text: str) -> None:
        raise Violation(invariant, self._schedule.now, member.slot, text)
