"""Simulated unmounts that wait for the reply to their farewell (spec 07 §3.1), and the invariants for them.

The invariants apply to an unmount that begins while a leader is serving, and only until the next fault.  Some members
may already be dead.

* L1: the member records END and exits within 10 s.  The exception is a leader that has to fence first, because it is
  neither the only live member nor part of a live majority.
* L2: when the last member leaves, no writer has uncommitted changes, unless that writer is stuck.
* L3: if a leader leaves and other members stay, one of them serves within 5 s.  The check is dropped if a member mounts
  in that time, because it needs a majority of all slots, and each of its candidacies resets the others' timeouts.
"""

import math

from scoutfs.quorum.roster import Roster
from scoutfs.server.trees.mounted_clients import RecordedNode
from tests.simulation.invariants import Violation
from tests.simulation.member import SimulatedMember
from tests.simulation.service import SimulatedClientNode, SimulatedService
from tests.simulation.world import World

UNMOUNT_LIMIT = 10.0
"""Seconds within which an unmounting member must have left (invariant L1)."""

HAND_OVER_LIMIT = 5.0
"""Seconds within which another member must be serving after the leader leaves (invariant L3)."""

_STEP_INTERVAL = 0.1


class Departures:
    """A model of the nodes as clients of the newest server.  Inactive unless `ClusterConfig.writers` is set.

    writers: the nodes without a quorum slot
    """

    def __init__(self, cluster: World[SimulatedMember]) -> None:
        self._cluster = cluster
        self.writers = [SimulatedClientNode(rid) for rid in range(1, 1 + (cluster.config.writers or 0))]
        self._mounts: dict[SimulatedMember, SimulatedClientNode] = {}
        self._recorded: dict[int, RecordedNode] = {}
        self._service: SimulatedService | None = None
        self._calm_from = -math.inf
        self._checked: set[SimulatedMember] = set()
        """The members whose unmounts are subject to the invariants."""
        self._deadlines: dict[SimulatedMember, float] = {}
        self._successor_due = math.inf
        if cluster.config.writers is not None:
            self._step(None, None)

    @property
    def waiting(self) -> set[int]:
        """The rids of the members that are waiting for the reply to their farewell."""
        return {mount.rid for mount in self._mounts.values() if mount.leaves_since is not None}

    @property
    def recorded_members(self) -> set[int]:
        """The rids of the members that the volume records as mounted."""
        return {rid for rid, mount in self._recorded.items() if mount.member}

    def unmount(self, member: SimulatedMember) -> None:
        """Unmount a member once its farewell is answered, or immediately if no server has ever accepted it."""
        cluster = self._cluster
        mount = self._mounts.get(member)
        if mount is None or mount.server_term == 0:
            self._mounts.pop(member, None)
            member.unmount()
        elif mount.leaves_since is None:
            cluster.tell(member, "mount", "asks to leave")
            mount.leaves_since = cluster.now
            if cluster.now >= self._calm_from and cluster.serving_leader is not None:
                self._checked.add(member)
                roster = Roster.of(cluster.disk.blocks)
                live = [each.rid for each in self._mounts if each.participates]
                if member is not cluster.serving_leader or len(live) == 1 or roster.can_elect(live):
                    self._deadlines[member] = cluster.now + UNMOUNT_LIMIT

    def disturb(self, seconds: float) -> None:
        """Suspend the invariants because of a fault that begins now and lasts `seconds`."""
        self._calm_from = max(self._calm_from, self._cluster.now + seconds)
        self._checked.clear()
        self._deadlines.clear()
        self._successor_due = math.inf

    def _step(self, _: None, __: None) -> None:
        cluster = self._cluster
        cluster.schedule.at(cluster.now + _STEP_INTERVAL, self._step, None)
        self._mounts = {member: mount for member, mount in self._mounts.items() if member.alive}
        for member in cluster.members.values():
            if member.participates and not member.leaving and member not in self._mounts:
                self._mounts[member] = SimulatedClientNode(member.rid, member)
                self._successor_due = math.inf
        # The server takes one more step before these nodes notice its reply.
        released = [member for member in self._mounts if member.rid in self.waiting - self._recorded.keys()]
        self._serve()
        for member in released:
            del self._mounts[member]
        for member in released:
            if member in self._checked and self._service is not None and member is self._service.leader:
                self._check_what_stays(member)
            member.unmount()
        self._check_deadlines()

    def _serve(self) -> None:
        """Advance the newest server by one step, if it is running and can write."""
        cluster = self._cluster
        service = self._service
        leader = max(cluster.servers, key=lambda member: member.server.term, default=None)
        # Two servers in one term are not simulated: the second would refuse the nodes that the first had accepted.
        if leader is None or any(other is not leader and other.term == leader.term for other in cluster.leaders):
            return
        if service is None or (service.leader, service.clients.term) != (leader, leader.server.term):
            service = SimulatedService(leader, self._recorded)
            self._service = service
            self._successor_due = math.inf
        path = cluster.paths[leader.slot]
        if cluster.now >= max(leader.paused_until, path.stalled_until) and not path.unwritable:
            service.step([*self._mounts.values(), *self.writers])

    def _check_what_stays(self, leader: SimulatedMember) -> None:
        """Handle a leader's departure: start the L3 deadline if other members remain, and otherwise check L2."""
        if any(mount.server_term for mount in self._mounts.values()):
            self._successor_due = self._cluster.now + HAND_OVER_LIMIT
        elif any(writer.has_transaction and not writer.is_stuck for writer in self.writers):
            raise Violation("L2", self._cluster.now, leader.slot, "the last member leaves a writer with changes")

    def _check_deadlines(self) -> None:
        cluster = self._cluster
        for member, deadline in list(self._deadlines.items()):
            if not member.alive and member.leaving and member.election is not None and member.election.finished:
                del self._deadlines[member]
            elif cluster.now > deadline:
                raise Violation("L1", cluster.now, member.slot, f"has not left cleanly after {UNMOUNT_LIMIT:g} s")
        if cluster.now > self._successor_due:
            raise Violation("L3", cluster.now, -1, f"no member serves {HAND_OVER_LIMIT:g} s after the leader has left")
