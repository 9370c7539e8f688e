"""Leases granted by simulated servers under the real rules, and the invariant for them.

E1: by the time a server may reclaim a node that never asked it for a lease, all earlier servers' leases have expired.
See docs/internals/design.md#leases.

The model assumes the worst case.  A server keeps reading the quorum blocks for a while after its process has ended, as
if it were fenced but still alive.  After each read, it grants the longest possible lease to a node with the slowest
possible clock.
"""

from typing import Any

from scoutfs.fencing.leases import DRIFT, GRACE, LENGTH, Grants, lease_end
from scoutfs.format.quorum import QuorumBlock
from scoutfs.quorum.leaders import Blocks, later_leader
from scoutfs.quorum.suspicion import DoubtCheck, lease_length
from scoutfs.server.fencing.authority import CHECKS_PER_LEASE
from tests.simulation.member_view import MemberView
from tests.simulation.world import World

AFTERLIFE = 10.0
"""Maximum seconds for which a server keeps reading the quorum blocks after it has ended."""

_MOUNT = 1
_LOST_MOUNT = 2


class SimulatedAuthority:
    """The lease state of a member's server, created when that server comes up.

    blocks: the quorum blocks as read after all fencing
    earlier_end: see `Grants`
    """

    def __init__(self, member: MemberView, cluster: World[Any], blocks: Blocks, earlier_end: float) -> None:
        self._member = member
        self._cluster = cluster
        self._term = member.server.term
        self._grants = Grants(lease_length(blocks[member.slot], self._term), earlier_end)
        self._doubts = DoubtCheck(member.slot, self._term)
        self._slots = set(member.config.slots)
        self._checked = member.now
        """Start time, on the host's clock, of the last successful read that showed no later leader."""
        self._ends = float("inf")
        """Virtual time at which the server stops reading.  It is infinite until the server ends."""
        if not member.original:
            wait = max(self._grants.revoke(_LOST_MOUNT) - member.now, 0.0) / member.rate
            cluster.schedule.at(cluster.now + wait, self._reclaim)
        self._begin_read(None, None)

    def end(self) -> None:
        """Record that the server has ended.  It keeps reading for a random time of up to `AFTERLIFE` seconds."""
        self._ends = min(self._ends, self._cluster.now + AFTERLIFE * self._cluster.random.random())

    def _reclaim(self, _: None, __: None) -> None:
        if self._ends == float("inf"):
            self._cluster.tell(self._member, "server", "may reclaim nodes of earlier servers")
            self._cluster.invariants.reclaiming(self._member, self._term, GRACE / (1 + DRIFT) - 1e-6)

    def _begin_read(self, _: None, __: None) -> None:
        member = self._member
        cluster = self._cluster
        if self._ends == float("inf"):
            self._slots = set(cluster.disk.config.slots)
        if cluster.now < self._ends:
            early = {slot: cluster.disk.blocks[slot] for slot in self._slots}
            done = max(cluster.paths[member.slot].read_time(cluster.now, cluster.random), member.paused_until)
            cluster.schedule.at(done, self._end_read, early, member.now)

    def _end_read(self, early: dict[int, QuorumBlock], began: float) -> None:
        member = self._member
        cluster = self._cluster
        grants = self._grants
        blocks = cluster.read_blocks(member.slot, early)
        if None in blocks.values() or later_leader(blocks, self._term) is not None:
            if member.now >= self._checked + LENGTH:
                return
        else:
            self._checked = began
            if self._doubts.passes(blocks) or not member.knows_doubts:
                grants.confirmed(began)
        seconds = grants.grant(_MOUNT, member.now)
        if seconds:
            slowest = 1 - cluster.config.clock_drift
            cluster.invariants.leased(member, self._term, cluster.now + lease_end(0.0, seconds) / slowest)
        cluster.schedule.at(cluster.now + grants.length / CHECKS_PER_LEASE, self._begin_read)
