"""The data types of the cluster snapshots that `scoutfs quorum watch` displays. Pure."""

from collections.abc import Iterable
from dataclasses import dataclass

from scoutfs.format.message import MessageType
from scoutfs.quorum.overview import Overview
from scoutfs.quorum.status import Exchange, QuorumStatus


@dataclass(frozen=True, slots=True)
class FenceRequest:
    """A fence request made by this node's server.  `elapsed` is its age in whole seconds.

    replay_error: the reason why the intent log of the fenced node cannot be replayed, or ""
    """

    rid: int
    address: str
    reason: str
    elapsed: int
    fenced: bool
    error: bool
    replay_error: str = ""

    @property
    def state(self) -> str:
        """State of the request: "failed", "fenced" or "waiting"."""
        if self.error:
            return "failed"
        return "fenced" if self.fenced else "waiting"


@dataclass(frozen=True, slots=True)
class LiveNode:
    """The live state of a node, read from its control directory.

    slot: its quorum slot, or -1 if it is not a member
    status: the member's election status, or None if it has not published one; times are in seconds relative to the
        moment of reading, so past events are negative
    notes: messages about its connection and blocked operations; empty for the kernel module
    """

    path: str
    fsid: int
    rid: int
    slot: int
    status: QuorumStatus | None
    is_leader: bool
    fences: tuple[FenceRequest, ...] = ()
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LiveCluster:
    """A snapshot of a cluster's state, as seen from this host.

    target: the directory or device being watched
    time: when the snapshot was taken, in nanoseconds since the epoch
    volume: the state recorded on the metadata device, or None if that was not read
    mounts: the volume's nodes on this host
    device: path of the metadata device
    """

    target: str
    time: int
    volume: Overview | None
    mounts: tuple[LiveNode, ...]
    problems: tuple[str, ...] = ()
    device: str = ""


def type_name(number: int) -> str:
    """Return the name of a message type, or its number if it is unknown."""
    try:
        return MessageType(number).name.lower().replace("_", " ")
    except ValueError:
        return f"type {number}"


def heard_from(slot: int, mounts: Iterable[LiveNode]) -> Exchange | None:
    """Return the latest election message that any of the given nodes received from `slot`, or None."""
    heard = [mount.status.last_recv[slot] for mount in mounts if mount.status and slot in mount.status.last_recv]
    return max(heard, key=lambda exchange: exchange.time, default=None)
