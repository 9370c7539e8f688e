"""Faults of nodes, as the leader has told the mounts of this host, and their description.  Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import MappingProxyType

from scoutfs.format.faults import NodeFault, NodeFaultKind
from scoutfs.tools.status.mounts import LocalNodeState

_STALLS = MappingProxyType(
    {NodeFaultKind.HANGING: "an I/O has been pending for", NodeFaultKind.FAILING: "changes have been failing for"}
)
_CAUSES = MappingProxyType(
    {
        NodeFaultKind.DEAD: "it was proved or confirmed dead",
        NodeFaultKind.LEADER: "it was the leader, and did not stop",
        NodeFaultKind.ABSENT: "it did not connect in time",
        NodeFaultKind.EVICTED: "it was blocking other nodes",
    }
)


def told_stalls(mounts: Sequence[LocalNodeState]) -> list[NodeFault]:
    """Return the stalls of all nodes, the longest first."""
    return [fault for fault in _told(mounts) if fault.kind in _STALLS]


def told_fences(mounts: Sequence[LocalNodeState]) -> list[NodeFault]:
    """Return the last fences of the present leader, the latest first."""
    return [fault for fault in _told(mounts) if fault.kind in _CAUSES]


def stalls_by_place(mounts: Sequence[LocalNodeState]) -> Iterator[tuple[float, str]]:
    """Yield the duration and the description of each stall.  Mounts of this host know theirs without a leader."""
    own = {mount.view.rid for mount in mounts if mount.view}
    found = [
        (mount.directory, kind, mount.number("stall", f"{kind.name.lower()}_secs") or 0.0)
        for mount in mounts
        for kind in _STALLS
    ]
    found += [(_node(fault), fault.kind, fault.seconds) for fault in told_stalls(mounts) if fault.rid not in own]
    for place, kind, seconds in found:
        yield seconds, f"{place}: {_STALLS[kind]} {seconds:.0f} s"


def fence_text(fence: NodeFault) -> str:
    """Return the node, the time and the cause of a fence."""
    seconds = fence.seconds
    age = (
        f"{seconds:.0f} s"
        if seconds < 120
        else f"{seconds / 60:.0f} min"
        if seconds < 7200
        else f"{seconds / 3600:.0f} h"
    )
    return f"{_node(fence)}, {age} ago: {_CAUSES[fence.kind]}"


def _node(fault: NodeFault) -> str:
    return f"node {fault.rid:016x} at {fault.address}"


def _told(mounts: Sequence[LocalNodeState]) -> list[NodeFault]:
    lists = (mount.cluster.get("faults") for mount in mounts if mount.is_served)
    return [
        NodeFault(kind, int(each["rid"], 16), each["address"], each["secs"], each["is_member"], each["is_back"])
        for each in next(filter(None, lists), ())
        if (kind := NodeFaultKind.__members__.get(each["kind"].upper())) is not None
    ]
