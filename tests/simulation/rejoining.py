"""Fenced members that rejoin by themselves, driven by the real `Lifecycle` (docs/internals/design.md#rejoining).

* J1: none of a node's writes reaches the disk after the node is fenced.
* J2: once all faults have ended, a fenced member gets its slot back without an administrator.  `Cluster.settle`
  asserts I17, and does not mount a host that is rejoining.

The model assumes the worst case: each fenced node leaves a write in flight.  Devices identify hosts and not nodes, so
they accept that write if the host has registered a new key by then.
"""

from collections.abc import Callable
from dataclasses import dataclass

from scoutfs.client.node_lifecycle import PAUSE_MAX, VOTE_TIMEOUT, Lifecycle, Step
from scoutfs.format.quorum import SlotAddress
from tests.simulation.invariants import Violation
from tests.simulation.member import SimulatedMember
from tests.simulation.member_view import MemberView
from tests.simulation.world import World

LATE_WRITE = 20.0
"""Maximum seconds that a fenced node's write stays in flight, provided that the disk is working."""

REJOIN_LIMIT = PAUSE_MAX + VOTE_TIMEOUT + LATE_WRITE
"""Extra seconds that a cluster with rejoining members is given to settle (invariants I17 and J2)."""

_POLL = 0.2

_WAITS = {
    Step.AWAIT_IO: "the end of its I/O",
    Step.AWAIT_RECLAIM: "the leader to reclaim it",
    Step.PAUSE: "the end of its pause",
    Step.REGISTER: "its devices",
    Step.REPLACED: "its slot",
}
"""Descriptions of the rejoin steps that take simulated time.  The other steps involve Linux and are not simulated."""


@dataclass(slots=True, eq=False)
class RejoiningMount:
    """A mount whose node has been fenced at least once."""

    node: MemberView
    """The mount's most recent node.  If that node was paused, the pause continues after the fence."""
    lifecycle: Lifecycle
    """The lifecycle state machine of `node`."""
    fences: int = 0
    """Number of times that this mount has been fenced."""
    is_writing: bool = False
    """True while a write of the fenced node is in flight."""
    has_key: bool = False
    """True once the successor has registered its key."""


class Rejoins:
    """The simulated rejoins of fenced members in one cluster.

    start: starts the member of a slot
    """

    def __init__(self, cluster: World[SimulatedMember], start: Callable[[int], SimulatedMember]) -> None:
        self._cluster = cluster
        self._start = start
        self.waiting: dict[SlotAddress | None, RejoiningMount] = {}
        """Mounts that are fenced and have not rejoined yet, by slot address.  Removing an entry cancels the rejoin."""
        self.rejoined: dict[int, RejoiningMount] = {}
        """Mounts that have rejoined, by the rid of the successor node."""

    def of(self, slot: int) -> RejoiningMount | None:
        """Return the mount that is rejoining on the host of a slot."""
        return self.waiting.get(self._cluster.disk.config.slots.get(slot))

    def begin(self, node: MemberView) -> None:
        """Start rejoining after `node` has been fenced."""
        cluster = self._cluster
        mount = self.rejoined.get(node.rid)
        if mount is None:
            mount = RejoiningMount(node, Lifecycle(rejoins=True, earlier_fences=0, last_pause=0.0, now=0.0))
        self.waiting[node.address] = mount
        mount.fences += 1
        mount.is_writing = True
        mount.has_key = False
        mount.lifecycle.fenced(cluster.now, wants_slot=True)
        arrival = cluster.update_time(node.slot) + LATE_WRITE * cluster.random.random() ** 4
        cluster.schedule.at(arrival, self._write_arrives, mount, node)
        self._begin_step(mount)

    def _write_arrives(self, mount: RejoiningMount, node: MemberView) -> None:
        if mount.has_key:
            raise Violation("J1", self._cluster.now, node.slot, f"a write of the fenced node {node.rid:x} lands")
        mount.is_writing = False

    def _begin_step(self, mount: RejoiningMount) -> None:
        """Advance to the next step that takes simulated time, and schedule a check for its completion.

        Every such step lasts at least as long as one disk access.
        """
        cluster = self._cluster
        lifecycle = mount.lifecycle
        while lifecycle.step not in _WAITS:
            lifecycle.step_ended(cluster.now)
        if lifecycle.step is Step.REGISTER:
            cluster.proofs[mount.node.slot].add(mount.node.rid)
            mount.has_key = True
        cluster.tell(mount.node, "mount", f"waits for {_WAITS[lifecycle.step]}")
        cluster.schedule.at(cluster.read_time(mount.node.slot), self._check_step, mount, None)

    def _check_step(self, mount: RejoiningMount, _: None) -> None:
        cluster = self._cluster
        if self.waiting.get(mount.node.address) is not mount:
            return
        if cluster.now < mount.node.paused_until or not self._is_done(mount):
            cluster.schedule.at(cluster.now + _POLL, self._check_step, mount, None)
        elif mount.lifecycle.step is Step.REPLACED:
            self._take_slot(mount)
        else:
            mount.lifecycle.step_ended(cluster.now)
            self._begin_step(mount)

    def _is_done(self, mount: RejoiningMount) -> bool:
        cluster = self._cluster
        if cluster.now >= mount.lifecycle.deadline:
            return True
        match mount.lifecycle.step:
            case Step.AWAIT_IO:
                return not mount.is_writing
            case Step.AWAIT_RECLAIM:
                return mount.node.rid not in cluster.recorded_nodes
            case Step.PAUSE:
                return False
            case Step.REGISTER:
                return not cluster.paths[mount.node.slot].unwritable
        return True

    def _take_slot(self, mount: RejoiningMount) -> None:
        """Start the successor as a member, unless its slot has since been removed or given to another host."""
        cluster = self._cluster
        slot = mount.node.slot
        address = mount.node.address
        if cluster.disk.config.slots.get(slot) == address and slot not in cluster.members:
            mount.node = self._start(slot)
            mount.lifecycle = Lifecycle(
                rejoins=True, earlier_fences=mount.fences, last_pause=mount.lifecycle.pause, now=cluster.now
            )
            self.rejoined[mount.node.rid] = mount
        del self.waiting[address]
