"""Eviction of silent members by a simulated server, using the real server's decision logic."""

from collections.abc import Callable
from functools import partial
from typing import Any

from scoutfs.server.fencing.eviction import Eviction, Limits, Observation
from tests.simulation.member_view import MemberView
from tests.simulation.world import FenceResult, World

_STEP_INTERVAL = 0.25


class Evictor:
    """One server's monitor of the other members.  A member counts as responsive if it is alive and its links are up.

    lost: returns the rid of the previous leader if its host was unreachable when the server started
    serves: returns False once the server has begun to stop
    """

    def __init__(
        self, member: MemberView, cluster: World[Any], lost: Callable[[], int | None], serves: Callable[[], bool]
    ) -> None:
        self._member = member
        self._cluster = cluster
        self._serves = serves
        self._eviction = Eviction(member.rid, member.now)
        self._heard_at: dict[int, float] = {}
        self._requested: set[int] = set()
        self._lost = lost
        self._answered: set[int] = set()

    def step(self, _: None = None, __: None = None) -> None:
        """Fence any members that are due for eviction, and schedule the next check in a quarter of a second."""
        member = self._member
        cluster = self._cluster
        if not self._serves():
            return
        cluster.schedule.at(cluster.now + _STEP_INTERVAL, self.step, None)
        if cluster.now < member.paused_until:
            return
        assert member.election is not None
        watch = member.election.watch
        now = member.now
        path = cluster.paths[member.slot]
        heard = {other.rid for other in cluster.members.values() if cluster.network.connects(member.slot, other.slot)}
        watched = sorted(watch.roster.rids | cluster.recorded_nodes)
        self._heard_at = {rid: now if rid in heard else self._heard_at.get(rid, now) for rid in watched}
        self._answered |= heard
        mounts = {
            rid: Observation(None, ("a lock",), heard_at, now, rid == self._lost() and rid not in self._answered)
            for rid, heard_at in self._heard_at.items()
        }
        self._eviction.test_began(now)
        self._eviction.test_ended(now, works=not path.unwritable and cluster.now >= path.stalled_until)
        limits = Limits(heartbeat_timeout=cluster.config.heartbeat_timeout)
        decision = self._eviction.step(now, mounts, limits, may_fence=watch.may_fence(heard, now))
        for rid in sorted(decision.fence.keys() - self._requested):
            self._requested.add(rid)
            cluster.tell(member, "server", f"evicting silent node {rid:x}")
            cluster.fence(member, rid, partial(self._fence_ended, rid))

    def _fence_ended(self, rid: int, result: FenceResult) -> None:
        if result is not FenceResult.FENCED:
            self._requested.discard(rid)
        elif self._serves():
            self._cluster.invariants.fenced(rid)
            self._member.server.fenced.add(rid)
            self._member.has_fenced(rid)
