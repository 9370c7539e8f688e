"""Snapshot of a cluster for `scoutfs quorum watch`. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from scoutfs.format.message import MessageType
from scoutfs.quorum.overview import Overview
from scoutfs.quorum.status import Exchange, QuorumStatus


@dataclass(frozen=True, slots=True)
class FenceRequest:
    """Fence request of the server on this member; `elapsed` is its age in whole seconds."""

    rid: int
    address: str
    reason: str
    elapsed: int
    fenced: bool
    error: bool

    @property
    def state(self) -> str:
        """State of the request: "failed", "fenced" or "waiting"."""
        if self.error:
            return "failed"
        return "fenced" if self.fenced else "waiting"


@dataclass(frozen=True, slots=True)
class LiveNode:
    """State of a mount from its control directory.

    slot: quorum slot, -1 for a mount that is not a member
    status: status of the member, None if it has not published one; its times are in seconds relative to the moment of
        reading, so mostly negative
    notes: lines about the connection and pending operations, empty for kernel mounts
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
    """State of a cluster at one moment.

    target: directory or device that is watched
    time: nanoseconds since the epoch
    volume: state on the metadata device, None if it is not watched
    mounts: mounts of the volume on this host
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
    """Return the latest message from `slot` that any of the mounts has received."""
    heard = [mount.status.last_recv[slot] for mount in mounts if mount.status and slot in mount.status.last_recv]
    return max(heard, key=lambda exchange: exchange.time, default=None)
