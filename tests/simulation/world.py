"""The environment that simulated members run in: virtual time, network, disk, fence agents and the timeline."""

from collections.abc import Callable, Mapping
from enum import Enum
from random import Random

from scoutfs.format.quorum import QuorumBlock
from scoutfs.quorum.leaders import Blocks
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from tests.simulation.config import ClusterConfig
from tests.simulation.disk import Disk, DiskPath
from tests.simulation.invariants import Invariants
from tests.simulation.member_view import MemberView
from tests.simulation.network import Network
from tests.simulation.schedule import Schedule

FSID = 0x5C0077F5


Tell = Callable[[float, int, str, str], None]
"""Callback `tell(time, slot, kind, text)` that receives each timeline event.  `time` is in virtual seconds.

The kinds are mount, log, write, send, beat, server, role, change and fault.  `slot` is -1 if no slot is involved.
"""


class Fencing(Enum):
    """The possible behaviors of a host's fence agent."""

    WORKS = "works"
    FAILS = "reports errors"
    ABSENT = "is not running"
    LIES = "reports success without killing the node"


class FenceResult(Enum):
    """Result of a fence request."""

    PENDING = "pending"
    FENCED = "fenced"
    ERROR = "error"


class World[Member: MemberView]:
    """The shared infrastructure of a simulated cluster.

    Network links and disk paths belong to slots, so successive hosts in one slot share them.

    tell: callback for every timeline event.  The simulation runs faster without one.
    """

    def __init__(self, config: ClusterConfig, seed: int, tell: Tell | None = None) -> None:
        self.config = config
        self.slots = config.possible
        self.random = Random(seed)
        self.schedule = Schedule()
        self.network = Network(self.schedule, self.random, self._deliver, config.network_delay)
        self.disk = Disk(FSID, self.slots, config.present)
        self.paths = {slot: DiskPath() for slot in self.slots}
        self.fencing = dict.fromkeys(self.slots, Fencing.WORKS)
        self.disk_busy_until = 0.0
        self.members: dict[int, Member] = {}
        self.proofs: dict[int, set[int]] = {slot: set() for slot in self.slots}
        """For each slot, the rids of earlier nodes that its host can prove to be dead."""
        self.tracing = tell is not None
        self._tell = tell
        self.alive: dict[int, Member] = {}
        self.elections = 0
        self.invariants = Invariants(self.schedule, self.disk, self.proofs, self.alive)

    def add(self, member: Member) -> None:
        """Add a newly started member.  Any existing member in its slot stops receiving datagrams."""
        self.members[member.slot] = member
        self.alive[member.rid] = member

    def gone(self, member: MemberView) -> None:
        """Remove a member whose process has exited."""
        self.alive.pop(member.rid, None)
        if self.members.get(member.slot) is member:
            del self.members[member.slot]
            self.role_changed(member)

    def fenced(self, member: Member) -> None:
        """Handle a member that was killed by a fence.  It stays down unless a subclass makes it rejoin."""

    def read_time(self, slot: int) -> float:
        """Return the completion time of a read of all quorum blocks that the host of `slot` starts now."""
        return self._busy_until(self.paths[slot].read_time(self.now, self.random))

    def read_blocks(self, slot: int, early: Mapping[int, QuorumBlock]) -> Blocks:
        """Complete a read of the quorum blocks by the host of `slot`.  `early` is their contents when the read began.

        Each block in the result is randomly its old or its current contents, or None if reading it failed.
        """
        blocks: dict[int, QuorumBlock | None] = {}
        for nr, old in early.items():
            if self.paths[slot].fails_to_read(nr, self.random):
                blocks[nr] = None
            else:
                new = self.disk.blocks[nr]
                blocks[nr] = old if old is new or self.random.random() < 0.5 else new
        return blocks

    def update_time(self, slot: int) -> float:
        """Return the completion time of a quorum block update that the host of `slot` starts now."""
        return self._busy_until(self.paths[slot].update_time(self.now, self.random))

    def fence(self, requester: MemberView, rid: int, reply: Callable[[FenceResult], None]) -> None:
        """Ask the fence agent on the requester's host to kill the node `rid`.  `reply` is called with the result."""
        mode = self.fencing[requester.slot]
        if mode is Fencing.ABSENT:
            return
        answer = self.now + self.random.uniform(*self.config.fence_time)
        if mode is Fencing.FAILS:
            self.schedule.at(answer, self._fence_reply, (requester, reply), FenceResult.ERROR)
            return
        kill = self.now + (answer - self.now) * self.random.random()
        if mode is Fencing.WORKS:
            self.schedule.at(kill, self._fence_kill, requester, rid)
        self.schedule.at(answer, self._fence_reply, (requester, reply), FenceResult.FENCED)

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """Virtual time in seconds."""
        return self.schedule.now

    @property
    def leaders(self) -> list[Member]:
        """The members that currently consider themselves the leader."""
        return [member for member in self.members.values() if member.participates and member.role is Role.LEADER]

    @property
    def servers(self) -> list[Member]:
        """The members whose servers are up."""
        return [m for m in self.alive.values() if m.server.status is ServerStatus.UP]

    @property
    def serving_leader(self) -> Member | None:
        """The leader, if there is exactly one and its server is up for its current term; otherwise None."""
        leaders = self.leaders
        if len(leaders) != 1:
            return None
        leader = leaders[0]
        served = leader.server.status is ServerStatus.UP and leader.server.term == leader.term
        return leader if served else None

    @property
    def votes_needed(self) -> int:
        """The number of votes needed to win an election among all configured slots."""
        return self.disk.config.votes_needed

    @property
    def recorded_nodes(self) -> set[int]:
        """The rids of the members that the volume records as mounted.  Empty unless a subclass simulates clients."""
        return set()

    def tell(self, member: MemberView | None, kind: str, text: str) -> None:
        """Add an event to the timeline.  If another node has taken the member's slot, the text includes its rid."""
        if self._tell is None:
            return
        if member is not None and self.members.get(member.slot) is not member:
            text = f"(node {member.rid:x}) {text}"
        self._tell(self.now, -1 if member is None else member.slot, kind, text)

    def role_changed(self, member: MemberView) -> None:
        """Log a member's new role or term in the timeline, and count it if the member has won an election."""
        if member.alive and member.role is Role.LEADER:
            self.elections += 1
        if self.tracing and member.alive:
            self.tell(member, "role", f"is {member.role.name.lower()} in term {member.term}")

    # -- helpers -----------------------------------------------------------------------------------------------------

    def _busy_until(self, done: float) -> float:
        self.disk_busy_until = max(self.disk_busy_until, done)
        return done

    def _deliver(self, slot: int, message: object) -> None:
        member = self.members.get(slot)
        if member is not None:
            member.deliver(message)  # type: ignore[arg-type]

    def _fence_kill(self, requester: MemberView, rid: int) -> None:
        victim = self.alive.get(rid)
        if victim is not None and requester.alive:
            victim.crash(f"is fenced by slot {requester.slot}")
            self.fenced(victim)

    def _fence_reply(self, request: tuple[MemberView, Callable[[FenceResult], None]], result: FenceResult) -> None:
        requester, reply = request
        if requester.alive:
            reply(result)
