"""Membership changes in a simulated cluster, using the real server's decision logic (spec 07 §4, §5).

Each command is a generator that yields the time at which it wants to resume.  It performs the same reads and writes as
`scoutfs.mount.cluster.membership` and `scoutfs.server.membership`, in the same order, one per step.
"""

import math
from collections.abc import Callable, Generator, Iterator
from dataclasses import replace
from functools import partial

from scoutfs.format.members import MembersAction, MembersOutcome, MembersReply, MembersRequest
from scoutfs.format.message import MessageType
from scoutfs.format.quorum import QuorumBlock, QuorumConfig
from scoutfs.quorum.changes import Commit, HandOver, Situation, Slots, next_step, without_moved
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from tests.simulation.invariants import Violation
from tests.simulation.member import SimulatedMember
from tests.simulation.world import World

TIMEOUT = 40.0
"""Seconds after which a command gives up."""

_RETRY_INTERVAL = 0.1
_LAPSE = 2.0
"""Seconds for which a server still considers a node connected after last hearing from it."""

type Command = Generator[float, None, MembersReply]


class MemberChanges:
    """The membership commands of one simulated cluster.  Inactive unless `ClusterConfig.spares` is set.

    running: number of commands in progress
    """

    def __init__(self, cluster: World[SimulatedMember]) -> None:
        self._cluster = cluster
        self.running = 0
        self._interrupted_at = -math.inf
        self._heard_at: dict[SimulatedMember, float] = {}
        # The servers, as (member, term), that are busy with a request or a hand-over.
        self._busy: set[tuple[SimulatedMember, int]] = set()
        if cluster.config.spares is not None:
            self._listen(None, None)

    @property
    def mounted(self) -> set[int]:
        """The rids of the members that a server has accepted and that have neither left nor been fenced."""
        is_fenced = self._cluster.invariants.is_fenced
        return {member.rid for member in self._heard_at if not member.has_left and not is_fenced(member.rid)}

    def start(self, command: Command, then: Callable[[MembersReply], object] = lambda reply: None) -> None:
        """Start a command.  The callback `then` receives its result, which is AGAIN if the command gave up."""
        self.running += 1
        self._go_on(command, then)

    def interrupt(self) -> None:
        """Make all running commands give up.  A server still completes the step that it is in."""
        self._interrupted_at = self._cluster.now

    # -- commands ----------------------------------------------------------------------------------------------------

    def change(self, slots: Slots, *, force: bool = False) -> Command:
        """Request a new set of quorum slots, and check that it is on disk once the server confirms it (C2)."""
        cluster = self._cluster
        first = cluster.disk.config
        request = MembersRequest(MembersAction.SLOTS, QuorumConfig(first.version, slots), force)
        halfway = QuorumConfig(first.version + 1, without_moved(first.slots, slots))
        for pause in self._attempts():
            reply = yield from self._ask(0, request)
            if reply.outcome is MembersOutcome.DONE and cluster.disk.config.slots != slots:
                raise Violation("C2", cluster.now, -1, "a change is answered, but the superblock has other slots")
            is_halfway = request.config.version == first.version and cluster.disk.config == halfway
            if reply.outcome is not MembersOutcome.DONE and is_halfway:
                request = replace(request, config=QuorumConfig(halfway.version, slots), force=True)
            elif reply.outcome is not MembersOutcome.AGAIN:
                break
            yield pause
        return reply

    def lead(self, slot: int) -> Command:
        """Request that the member in `slot` become the leader."""
        return self._ask_until_answered(0, MembersRequest(MembersAction.LEAD, slot=slot))

    def resign(self, member: SimulatedMember) -> Command:
        """Ask the server to let a member give up its slot, and unmount the member if it agrees."""
        reply = yield from self._ask_until_answered(member.rid, MembersRequest(MembersAction.RESIGN))
        if reply.outcome is MembersOutcome.DONE:
            member.unmount()
        return reply

    def take_over(self, member: SimulatedMember) -> Command:
        """Force a member's election unless a leader is alive, then remove the slots that have no running member."""
        cluster = self._cluster
        began = member.now
        evidence = "it is this node" if member.role is Role.LEADER else ""
        if not evidence:
            member.take_over(True)
            for pause in self._attempts():
                if member.role is Role.LEADER or not member.participates:
                    break
                evidence = _leader_lives(member, began)
                if evidence:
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
            reply = yield from self._ask(rid, request)
            if reply.outcome is not MembersOutcome.AGAIN:
                break
            yield pause
        return reply

    def _attempts(self) -> Iterator[float]:
        """Yield the time of each retry until the command times out or is interrupted.  Yields at least once."""
        cluster = self._cluster
        began = cluster.now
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
            if outcome is MembersOutcome.DONE:
                result = "is done"
            elif outcome is MembersOutcome.REFUSED:
                result = f"is refused: {text}"
            else:
                result = f"gives up: {text}"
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
        """Send a request to a server that is not busy, and return its reply.

        The reply is AGAIN if there is no such server, or if the server stops before answering.
        """
        cluster = self._cluster
        leader = next((each for each in cluster.servers if (each, each.server.term) not in self._busy), None)
        if leader is None:
            return MembersReply(MembersOutcome.AGAIN, "no server is responding")
        server = leader.server
        term = server.term
        steps = self._answer(leader, rid, request)
        self._busy.add((leader, term))
        while server.status is not ServerStatus.DOWN and server.term == term:
            try:
                yield leader.paused_until if cluster.now < leader.paused_until else next(steps)
            except StopIteration as end:
                reply: MembersReply = end.value
                return reply
        return MembersReply(MembersOutcome.AGAIN, "the server has stopped")

    def _answer(self, leader: SimulatedMember, rid: int, request: MembersRequest) -> Command:
        cluster = self._cluster
        server = leader.server
        early = dict(cluster.disk.blocks)
        mounted = self.mounted
        yield cluster.read_time(leader.slot)
        blocks = cluster.read_blocks(leader.slot, early)
        dead = cluster.disk.confirmed | server.fenced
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
        cluster = self._cluster
        disk = cluster.disk

        def empty(slot: int) -> None:
            cluster.tell(leader, "write", f"writes an empty block for slot {slot}")
            cluster.invariants.emptying(leader, slot)
            disk.blocks[slot] = QuorumBlock(disk.blocks[slot].fsid, slot)

        def commit() -> None:
            listed = ", ".join(f"{slot} at {address.address}" for slot, address in sorted(step.config.slots.items()))
            cluster.tell(leader, "write", f"commits version {step.config.version} with slots {listed}")
            old = disk.config
            disk.config = step.config
            cluster.invariants.committed(leader, old)

        if step.dead:
            yield lambda: disk.confirmed.update(step.dead)
        yield from (partial(empty, slot) for slot in step.added)
        yield commit


def _leader_lives(member: SimulatedMember, since: float) -> str:
    """Describe the member's evidence that a leader is still alive, or return "" if it has none."""
    assert member.election is not None
    status = member.election.status
    if any(heard.type == MessageType.HEARTBEAT and heard.time > since for heard in status.last_recv.values()):
        return "its heartbeats are arriving"
    return "it is still writing its quorum block" if status.unheard_leader >= 0 else ""
