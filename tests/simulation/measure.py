"""Durations of elections in a simulated cluster, and their effect on healthy leaders.

Latencies are those of spec 02 §12.1: 0.05 to 0.5 ms one way, 2 to 10 ms for an update of a block, 1 to 3 ms for
reading the blocks.  All times are virtual seconds.
"""

from collections.abc import Sequence

from tests.simulation.cluster import SimulatedCluster, links_between
from tests.simulation.config import ClusterConfig
from tests.simulation.member import SimulatedMember

_LIMIT = 300.0


def cold_election(members: int, seed: int) -> float:
    """Return the seconds from the simultaneous mount of all members of a new volume until one leads."""
    cluster = SimulatedCluster(ClusterConfig(members=members), seed)
    cluster.start_all()
    _await_leader(cluster)
    return cluster.now


def failover(seed: int, heartbeat_timeout: float = 10.0, *, members: int = 3) -> float:
    """Return the seconds from the silent death of a leader until another member leads."""
    cluster = SimulatedCluster(ClusterConfig(members=members, heartbeat_timeout=heartbeat_timeout), seed)
    cluster.start_all()
    leader = _await_leader(cluster)
    # a random point between two heartbeats
    cluster.run(2.0 + cluster.random.random())
    died = cluster.now
    leader.crash()
    _await_leader(cluster)
    return cluster.now - died


def resignation(seed: int, *, members: int = 3) -> float:
    """Return the seconds from the clean unmount of a leader until another member leads."""
    cluster = SimulatedCluster(ClusterConfig(members=members), seed)
    cluster.start_all()
    leader = _await_leader(cluster)
    cluster.run(2.0 + cluster.random.random())
    began = cluster.now
    leader.unmount()
    cluster.run_until(lambda: any(other is not leader for other in cluster.leaders), _LIMIT)
    return cluster.now - began


def isolation_return(
    seed: int, *, isolated: float = 30.0, heartbeat_timeout: float = 10.0, originals: frozenset[int] = frozenset()
) -> bool:
    """Return True if a follower that was cut off from two others for `isolated` seconds deposes the healthy leader."""
    cluster = SimulatedCluster(ClusterConfig(heartbeat_timeout=heartbeat_timeout, originals=originals), seed)
    cluster.start_all()
    _await_leader(cluster)
    cluster.run(2.0 + cluster.random.random())
    leader = _await_leader(cluster)
    follower = cluster.random.choice([slot for slot in cluster.slots if slot != leader.slot])
    links = links_between((follower,), cluster.slots)
    cluster.network.cut(links)
    cluster.run(isolated)
    cluster.network.mend(links)
    cluster.run(3 * heartbeat_timeout)
    return cluster.leaders != [leader]


def percentile(figures: Sequence[float], percent: float) -> float:
    """Return the smallest figure that `percent` of all figures do not exceed."""
    ordered = sorted(figures)
    return ordered[max(0, -(-len(ordered) * int(percent * 100) // 10000) - 1)]


def _await_leader(cluster: SimulatedCluster) -> SimulatedMember:
    if not cluster.run_until(lambda: bool(cluster.leaders), _LIMIT):
        raise AssertionError(f"no leader after {_LIMIT:g} s")
    return cluster.leaders[0]
