"""The node faults that a server reports to `scoutfs status`: current I/O stalls and recent fences.  Pure."""

from collections import deque
from collections.abc import Collection

from scoutfs.fencing.requests import FenceReason, FenceView
from scoutfs.format.faults import NodeFault, NodeFaultKind
from scoutfs.server.clients import ClientRecord

FENCES_KEPT = 8

STALL_MIN = 1.0
"""Shortest stall that is reported, in seconds.  A busy node always has some I/O in flight."""


class FaultHistory:
    """The most recent fences of one server.  Times are in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._fences: deque[tuple[float, NodeFault]] = deque(maxlen=FENCES_KEPT)

    def fenced(self, request: FenceView, now: float, *, is_member: bool) -> None:
        """Record a successful fence."""
        self._fences.appendleft((now, NodeFault(_kind_of(request), request.rid, request.address, 0.0, is_member)))

    def faults(self, present: Collection[ClientRecord], now: float) -> list[NodeFault]:
        """Return the fences, newest first, followed by the stalls, longest first.

        present: the nodes that are still renewing their leases; stall reports from other nodes are out of date
        """
        hosts = {node.address.address for node in present}
        stalls = [
            NodeFault(kind, node.rid, node.address.address, seconds, node.member, is_back=True)
            for node in present
            for kind, seconds in (
                (NodeFaultKind.HANGING, node.stall.hanging),
                (NodeFaultKind.FAILING, node.stall.failing),
            )
            if seconds >= STALL_MIN
        ]
        fences = [fault._replace(seconds=now - time, is_back=fault.address in hosts) for time, fault in self._fences]
        return fences + sorted(stalls, key=lambda fault: -fault.seconds)


def _kind_of(request: FenceView) -> NodeFaultKind:
    if request.reason == FenceReason.CLIENT_EVICTED:
        return NodeFaultKind.EVICTED
    if request.dead or request.confirmed:
        return NodeFaultKind.DEAD
    return NodeFaultKind.LEADER if request.reason == FenceReason.QUORUM_BLOCK_LEADER else NodeFaultKind.ABSENT
