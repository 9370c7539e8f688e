"""Evidence of the mounts of this host that members are gone, although their quorum blocks show them running.  Pure."""

from __future__ import annotations

from collections.abc import Sequence

from scoutfs.format.message import MessageType
from scoutfs.quorum.overview import Overview
from scoutfs.quorum.status import QuorumStatus, Role
from scoutfs.quorum.timeouts import REPEAT_DELAY_MAX
from scoutfs.tools.status.mounts import LocalNodeState

HEARTBEAT_SILENCE = 2.0
"""Seconds without a heartbeat after which a leader counts as silent; it sends ten a second."""

ELECTION_SILENCE = 2 * REPEAT_DELAY_MAX
"""Seconds without a message after which a member does not take part in an election."""


def absent_mounts(mounts: Sequence[LocalNodeState]) -> set[int]:
    """Return the rids of the mounts that have no contact with the server, as it has told the mounts of this host."""
    return {int(rid, 16) for mount in mounts if mount.is_served for rid in mount.cluster.get("absent") or ()}


def silent_slots(quorum: Overview, mounts: Sequence[LocalNodeState]) -> dict[int, str]:
    """Return the reasons, by slot, why members do not count."""
    found = {} if any(mount.is_served for mount in mounts) else _unheard(quorum, mounts)
    absent = absent_mounts(mounts)
    ended = {mount.view.rid for mount in mounts if mount.view and mount.cluster.get("member_runs") is False}
    for slot in quorum.slots:
        if slot.rid in absent:
            found[slot.slot] = "its node has no contact with the leader"
        if slot.rid in ended:
            found[slot.slot] = "its member process has exited: mount it again if this persists"
    return found


def _unheard(quorum: Overview, mounts: Sequence[LocalNodeState]) -> dict[int, str]:
    """Return the slots that do not answer while this host has no server."""
    waiting = [mount for mount in mounts if mount.lacks_server]
    members = [mount.view.status for mount in waiting if mount.view and mount.view.status]
    found = {}
    if any(map(_is_in_election, members)):
        heard = {mount.view.slot for mount in mounts if mount.view}
        heard |= {slot for own in members for slot, last in own.last_recv.items() if last.time > -ELECTION_SILENCE}
        found = dict.fromkeys(set(quorum.config.slots) - heard, "it is not responding to this host in the election")
    leader = quorum.server
    # a mount without a slot hears no heartbeats, and a server that fences does not listen yet
    can_tell = members or (waiting and not quorum.to_fence)
    if leader is not None and can_tell and not any(_has_heartbeat(own, leader.slot) for own in members):
        found[leader.slot] = "it is recorded as the leader, but is not responding to this host"
    return found


def _is_in_election(status: QuorumStatus) -> bool:
    last = max(status.last_recv.values(), key=lambda exchange: exchange.time, default=None)
    has_voted = status.role is Role.FOLLOWER and last is not None and last.type == MessageType.REQUEST_VOTE
    return status.role is Role.CANDIDATE or has_voted


def _has_heartbeat(status: QuorumStatus, leader: int) -> bool:
    """Return True if a member has just received a message of the slot `leader`, or is that slot and runs."""
    if status.slot == leader:
        return status.role is not Role.LEADER or status.timeout > -HEARTBEAT_SILENCE
    return leader in status.last_recv and status.last_recv[leader].time > -HEARTBEAT_SILENCE
