"""Detection of members that look alive in their quorum blocks, but that this host's nodes know to be gone.  Pure."""

from collections.abc import Sequence

from scoutfs.format.message import MessageType
from scoutfs.quorum.overview import Overview
from scoutfs.quorum.status import QuorumStatus, Role
from scoutfs.quorum.timeouts import REPEAT_DELAY_MAX
from scoutfs.tools.status.mounts import LocalNodeState

HEARTBEAT_SILENCE = 2.0
"""Seconds without a heartbeat after which a leader counts as silent.  It normally sends ten per second."""

ELECTION_SILENCE = 2 * REPEAT_DELAY_MAX
"""Seconds without a message after which a member is considered absent from an election."""


def absent_rids(mounts: Sequence[LocalNodeState]) -> set[int]:
    """Return the rids of the nodes that the server has reported as out of contact."""
    return {int(rid, 16) for mount in mounts if mount.is_served for rid in mount.cluster.get("absent") or ()}


def silent_slots(quorum: Overview, mounts: Sequence[LocalNodeState]) -> dict[int, str]:
    """Return {slot: reason} for the members that should not be counted as present, judging by the local nodes."""
    found = {} if any(mount.is_served for mount in mounts) else _unheard(quorum, mounts)
    absent = absent_rids(mounts)
    ended = {mount.view.rid for mount in mounts if mount.view and mount.cluster.get("member_runs") is False}
    for slot in quorum.slots:
        if slot.rid in absent:
            found[slot.slot] = "its node has no contact with the leader"
        if slot.rid in ended:
            found[slot.slot] = "its member process has exited: mount it again if this persists"
    return found


def _unheard(quorum: Overview, mounts: Sequence[LocalNodeState]) -> dict[int, str]:
    """Return {slot: reason} for the members that are not responding while this host has no server."""
    waiting = [mount for mount in mounts if mount.lacks_server]
    members = [mount.view.status for mount in waiting if mount.view and mount.view.status]
    found = {}
    if any(map(_is_in_election, members)):
        heard = {mount.view.slot for mount in mounts if mount.view}
        heard |= {slot for own in members for slot, last in own.last_recv.items() if last.time > -ELECTION_SILENCE}
        found = dict.fromkeys(set(quorum.config.slots) - heard, "it is not responding to this host in the election")
    leader = quorum.server
    # Silence is inconclusive for a node without a slot while a fence is pending: such a node receives no heartbeats,
    # and a server does not accept connections until it has fenced the previous leader.
    can_tell = members or (waiting and not quorum.to_fence)
    if leader is not None and can_tell and not any(_has_heartbeat(own, leader.slot) for own in members):
        found[leader.slot] = "it is recorded as the leader, but is not responding to this host"
    return found


def _is_in_election(status: QuorumStatus) -> bool:
    last = max(status.last_recv.values(), key=lambda exchange: exchange.time, default=None)
    has_voted = status.role is Role.FOLLOWER and last is not None and last.type == MessageType.REQUEST_VOTE
    return status.role is Role.CANDIDATE or has_voted


def _has_heartbeat(status: QuorumStatus, leader: int) -> bool:
    """Return True if the member with this `status` has recently received a message from the slot `leader`.

    If the member is in that slot itself, return True unless it leads and its heartbeat timer is long overdue.
    """
    if status.slot == leader:
        return status.role is not Role.LEADER or status.timeout > -HEARTBEAT_SILENCE
    return leader in status.last_recv and status.last_recv[leader].time > -HEARTBEAT_SILENCE
