"""The I/O stalls and fences that the leader has reported to this host's nodes, and their descriptions.  Pure."""

from collections.abc import Iterator, Sequence

from scoutfs.format.faults import NodeFault, NodeFaultKind
from scoutfs.tools.status.mounts import LocalNodeState

_STALLS = frozendict(
    {NodeFaultKind.HANGING: "an I/O has been pending for", NodeFaultKind.FAILING: "changes have been failing for"}
)
_CAUSES = frozendict(
    {
        NodeFaultKind.DEAD: "it was proved or confirmed dead",
        NodeFaultKind.LEADER: "it was the leader, and did not stop",
        NodeFaultKind.ABSENT: "it did not connect in time",
        NodeFaultKind.EVICTED: "it was blocking other nodes",
    }
)


def reported_stalls(mounts: Sequence[LocalNodeState]) -> list[NodeFault]:
    """Return the I/O stalls that the leader has reported for nodes on any host, longest first."""
    return [fault for fault in _reported(mounts) if fault.kind in _STALLS]


def reported_fences(mounts: Sequence[LocalNodeState]) -> list[NodeFault]:
    """Return the current leader's recent fences, newest first."""
    return [fault for fault in _reported(mounts) if fault.kind in _CAUSES]


def stall_descriptions(mounts: Sequence[LocalNodeState]) -> Iterator[tuple[float, str]]:
    """Yield (seconds, description) for each I/O stall.  Local nodes report their own, even without a leader."""
    own = {mount.view.rid for mount in mounts if mount.view}
    found = [
        (mount.directory, kind, mount.number("stall", f"{kind.name.lower()}_secs") or 0.0)
        for mount in mounts
        for kind in _STALLS
    ]
    found += [(_node(fault), fault.kind, fault.seconds) for fault in reported_stalls(mounts) if fault.rid not in own]
    for place, kind, seconds in found:
        yield seconds, f"{place}: {_STALLS[kind]} {seconds:.0f} s"


def fence_text(fence: NodeFault) -> str:
    """Describe a fence in one line: which node was fenced, how long ago, and why."""
    seconds = fence.seconds
    if seconds < 120:
        age = f"{seconds:.0f} s"
    elif seconds < 7200:
        age = f"{seconds / 60:.0f} min"
    else:
        age = f"{seconds / 3600:.0f} h"
    return f"{_node(fence)}, {age} ago: {_CAUSES[fence.kind]}"


def _node(fault: NodeFault) -> str:
    return f"node {fault.rid:016x} at {fault.address}"


def _reported(mounts: Sequence[LocalNodeState]) -> list[NodeFault]:
    """Return the leader's list of faults, from the first local node that has one.  Unknown kinds are skipped."""
    lists = (mount.cluster.get("faults") for mount in mounts if mount.is_served)
    return [
        NodeFault(kind, int(each["rid"], 16), each["address"], each["secs"], each["is_member"], each["is_back"])
        for each in next(filter(None, lists), ())
        if (kind := NodeFaultKind.__members__.get(each["kind"].upper())) is not None
    ]
