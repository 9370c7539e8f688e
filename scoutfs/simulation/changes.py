"""Commands that change the members of a simulated cluster, with the decisions of real servers (spec 07 §4, §5).

A command is a generator that yields the time at which it goes on.  It makes the reads and writes of
`scoutfs.mount.cluster.membership` and `scoutfs.server.membership` in their order, each as a step of its own.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator
from dataclasses import replace
from functools import partial
from typing import TypeAlias

from scoutfs.format.members import MembersOutcome, MembersReply, MembersRequest, Wish
from scoutfs.format.message import MessageType
from scoutfs.format.quorum import QuorumBlock, QuorumConfig
from scoutfs.quorum.changes import Commit, HandOver, Situation, Slots, next_step, without_moved
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from scoutfs.simulation.invariants import Violation
from scoutfs.simulation.member import SimulatedMember
from scoutfs.simulation.world import World

TIMEOUT = 40.0
"""Seconds after which a command gives up."""

_RETRY_INTERVAL = 0.1
_LAPSE = 2.0
"""Seconds for which a server takes a mount that it hears no more for connected."""

Command: TypeAlias = Generator[float, None, MembersReply]


class MemberChanges:
    """Commands of one cluster; idle unless `ClusterConfig.spares` is set.

    running: number of commands that have not ended
    """

    def __init__(self, cluster: World[SimulatedMember]) -> None:
        self._cluster = cluster
        self.running = 0
        self._interrupted_at = -math.inf
        self._heard_at: dict[SimulatedMember, float] = {}
        # servers, as member and term, that answer a request or hand over
        self._busy: set[tuple[SimulatedMember, int]] = set()
        if cluster.config.spares is not None:
            self._listen(None, None)

    @property
    def mounted(self) -> set[int]:
        """Members that a server has accepted, and that have neither left nor been fenced."""
        is_fenced = self._cluster.invariants.is_fenced
        return {member.rid for member in self._heard_at if not member.has_left and not is_fenced(member.rid)}

    def start(self, command: Command, then: Callable[[MembersReply], object] = lambda reply: None) -> None:
        """Run a command; `then` gets its result, which is AGAIN if it has given up."""
        self.running += 1
        self._go_on(command, then)

    def interrupt(self) -> None:
        """Let the running commands give up; a server completes the step that it has begun."""
        self._interrupted_at = self._cluster.now

    # -- commands ----------------------------------------------------------------------------------------------------

    def change(self, slots: Slots, *, force: bool = False) -> Command:
        """Ask for other slots, and check that they are on disk after the answer: C2."""
        cluster, first = self._cluster, self._cluster.disk.config
        request = MembersRequest(Wish.SLOTS, QuorumConfig(first.version, slots), force)
        halfway = QuorumConfig(first.version + 1, without_moved(first.slots, slots))
        for pause in self._attempts():
            reply = yield from self._ask(0, request)
            if reply.outcome is MembersOutcome.DONE and cluster.disk.config.slots != slots:
                raise Violation("C2", cluster.now, -1, "a change is answered, but the superblock has other slots")
            goes_on = request.config.version == first.version and cluster.disk.config == halfway
            if reply.outcome is not MembersOutcome.DONE and goes_on:
                request = replace(request, config=QuorumConfig(halfway.version, slots), force=True)
            elif reply.outcome is not MembersOutcome.AGAIN:
                break
            yield pause
        return reply

    def lead(self, slot: int) -> Command:
        """Ask for another leader."""
        return self._ask_until_answered(0, MembersRequest(Wish.LEAD, slot=slot))

    def resign(self, member: SimulatedMember) -> Command:
        """Let a member give up its slot when the server agrees."""
        reply = yield from self._ask_until_answered(member.rid, MembersRequest(Wish.RESIGN))
        if reply.outcome is MembersOutcome.DONE:
            member.unmount()
        return reply

    def take_over(self, member: SimulatedMember) -> Command:
        """Make a member the leader unless one lives, and remove the slots without a running member."""
        cluster, began, evidence = self._cluster, member.now, "it is this node" * (member.role is Role.LEADER)
        if not evidence:
            member.take_over(True)
            for pause in self._attempts():
                if member.role is Role.LEADER or not member.participates or (evidence := _leader_lives(member, began)):
                    break
                yield pause
            member.take_over(False)
        if evidence:
            return MembersReply(MembersOutcome.REFUSED, f"the leader is alive: {evidence}")
        if member not in cluster.leaders:
            return MembersReply(MembersOutcome.AGAIN, "the member was not elected")
        reply = yield from self.lead(member.slot)
        if reply.outcome is not MembersOutcome.DONE:
            return reply
        slots = cluster.disk.config.slots
        return (yield from self.change({slot: slots[slot] for slot in slots if slot in cluster.members}))

    def _ask_until_answered(self, rid: int, request: MembersRequest) -> Command:
        for pause in self._attempts():
            if (reply := (yield from self._ask(rid, request))).outcome is not MembersOutcome.AGAIN:
                break
            yield pause
        return reply

    def _attempts(self) -> Iterator[float]:
        """Yield the time of the following attempt, at least once."""
        cluster, began = self._cluster, self._cluster.now
        yield began + _RETRY_INTERVAL
        while self._interrupted_at <= began and cluster.now < began + TIMEOUT:
            yield cluster.now + _RETRY_INTERVAL

    def _go_on(self, command: Command, then: Callable[[MembersReply], object]) -> None:
        cluster = self._cluster
        try:
            cluster.schedule.at(max(next(command), cluster.now), self._go_on, command, then)
        except StopIteration as end:
            self.running -= 1
            outcome, text = end.value
            result = {MembersOutcome.DONE: "is done", MembersOutcome.REFUSED: f"is refused: {text}"}.get(
                outcome, f"gives up: {text}"
            )
            cluster.tell(None, "change", f"the command {result}")
            then(end.value)

    # -- the server --------------------------------------------------------------------------------------------------

    def _listen(self, _: None, __: None) -> None:
        cluster = self._cluster
        cluster.schedule.at(cluster.now + _RETRY_INTERVAL, self._listen, None)
        for leader in cluster.servers:
            for member in cluster.members.values():
                runs = member.participates and cluster.now >= member.paused_until
                if runs and (member is leader or cluster.network.connects(member.slot, leader.slot)):
                    self._heard_at[member] = cluster.now

    def _ask(self, rid: int, request: MembersRequest) -> Command:
        """Let a server take one step for a request, unless it ends before."""
        cluster = self._cluster
        leader = next((each for each in cluster.servers if (each, each.server.term) not in self._busy), None)
        if leader is None:
            return MembersReply(MembersOutcome.AGAIN, "no server is responding")
        server, term, steps = leader.server, leader.server.term, self._answer(leader, rid, request)
        self._busy.add((leader, term))
        while server.status is not ServerStatus.DOWN and server.term == term:
            try:
                yield leader.paused_until if cluster.now < leader.paused_until else next(steps)
            except StopIteration as end:
                reply: MembersReply = end.value
                return reply
        return MembersReply(MembersOutcome.AGAIN, "the server has stopped")

    def _answer(self, leader: SimulatedMember, rid: int, request: MembersRequest) -> Command:
        cluster, server = self._cluster, leader.server
        early, mounted = dict(cluster.disk.blocks), self.mounted
        yield cluster.read_time(leader.slot)
        blocks, dead = cluster.read_blocks(leader.slot, early), cluster.disk.confirmed | server.fenced
        connected = {each.rid for each, at in self._heard_at.items() if cluster.now < at + _LAPSE and not each.leaving}
        situation = Situation(server.config, leader.slot, server.term, blocks, connected, mounted, dead)
        step = next_step(situation, rid, request)
        if isinstance(step, HandOver):
            leader.hand_over(step.slot)
            return MembersReply(MembersOutcome.AGAIN, f"slot {step.slot} is taking over as leader")
        if isinstance(step, Commit):
            for write in self._writes(leader, step):
                yield cluster.update_time(leader.slot)
                fails = cluster.paths[leader.slot].unwritable
                if not fails or cluster.random.random() < 0.5:
                    write()
                if fails:
                    server.fail("cannot write")
                    return MembersReply(MembersOutcome.AGAIN, "the server has failed")
            yield cluster.update_time(leader.slot)
            server.config = step.config
            leader.reconfigure(step.config)
            step = MembersReply(
                MembersOutcome.DONE if step.config.slots == request.config.slots else MembersOutcome.AGAIN
            )
        self._busy.discard((leader, server.term))
        return step

    def _writes(self, leader: SimulatedMember, step: Commit) -> Iterator[Callable[[], None]]:
        cluster, disk = self._cluster, self._cluster.disk

        def empty(slot: int) -> None:
            cluster.tell(leader, "write", f"writes an empty block for slot {slot}")
            cluster.invariants.emptying(leader, slot)
            disk.blocks[slot] = QuorumBlock(disk.blocks[slot].fsid, slot)

        def commit() -> None:
            listed = ", ".join(f"{slot} at {address.address}" for slot, address in sorted(step.config.slots.items()))
            cluster.tell(leader, "write", f"commits version {step.config.version} with slots {listed}")
            old, disk.config = disk.config, step.config
            cluster.invariants.committed(leader, old)

        if step.dead:
            yield lambda: disk.confirmed.update(step.dead)
        yield from (partial(empty, slot) for slot in step.added)
        yield commit


def _leader_lives(member: SimulatedMember, since: float) -> str:
    """Return the evidence that a member has of a living leader, empty if it has none."""
    assert member.election is not None
    status = member.election.status
    if any(heard.type == MessageType.HEARTBEAT and heard.time > since for heard in status.last_recv.values()):
        return "its heartbeats are arriving"
    return "it is still writing its quorum block" if status.unheard_leader >= 0 else ""
