"""JSON output of `scoutfs quorum`; see `scoutfs.tools.json_output`."""

import uuid
from collections.abc import Mapping
from typing import Any

from scoutfs.format.quorum import Event, EventRecord
from scoutfs.quorum.leaders import Leader
from scoutfs.quorum.overview import Overview, SlotState, SlotView
from scoutfs.quorum.status import Exchange, QuorumStatus
from scoutfs.tools.json_output import json_address, json_id, json_name, json_time
from scoutfs.tools.quorum.live import FenceRequest, LiveCluster, LiveNode, type_name

_DECIMALS = 9


def overview_fields(device: str, view: Overview) -> dict[str, Any]:
    """Return the quorum state recorded on the metadata device as a JSON object."""
    return json_name("meta_device", device) | {
        "fsid": json_id(view.fsid),
        "uuid": str(uuid.UUID(bytes=view.uuid)),
        "quorum_config_version": view.config.version,
        "votes_needed": view.config.votes_needed,
        "greatest_term": view.greatest_term,
        "fenced_below_term": view.fenced_below,
        "server": _leader(view, view.server) if view.server else None,
        "members": list(view.members),
        "to_fence": [_leader(view, leader) for leader in view.to_fence],
        "mounts_recorded": view.mounts_recorded,
        "slots": [_slot(slot) for slot in view.slots],
        "problems": list(view.problems),
    }


def snapshot_fields(snapshot: LiveCluster) -> dict[str, Any]:
    """Return a cluster snapshot as a JSON object.  Its `volume` is None unless the metadata device was read."""
    return {
        "time": json_time(snapshot.time),
        "volume": overview_fields(snapshot.device or snapshot.target, snapshot.volume) if snapshot.volume else None,
        "mounts": [mount_fields(mount) for mount in snapshot.mounts],
        "problems": list(snapshot.problems),
    }


def mount_fields(mount: LiveNode) -> dict[str, Any]:
    """Return the state that a node publishes in its control directory as a JSON object."""
    return json_name("directory", mount.path) | {
        "fsid": json_id(mount.fsid),
        "rid": json_id(mount.rid),
        "slot": None if mount.slot < 0 else mount.slot,
        "is_leader": mount.is_leader,
        "status": _status(mount.status) if mount.status else None,
        "fence": [fence_fields(fence) for fence in mount.fences],
        "notes": list(mount.notes),
    }


def _leader(view: Overview, leader: Leader) -> dict[str, Any]:
    found = {"slot": leader.slot, "term": leader.term, "rid": json_id(leader.rid)}
    return found | json_address(view.config.slots.get(leader.slot))


def _slot(view: SlotView) -> dict[str, Any]:
    block = view.block
    return (
        {"slot": view.slot}
        | json_address(view.address)
        | {
            "state": str(view.state),
            "text": view.text,
            "rid": json_id(view.rid) if view.rid else None,
            "member_may_run": view.may_be_running,
            "server_may_run": view.state is SlotState.SERVER,
            "write_nr": block.write_nr if block else None,
            "events": {
                event.name.lower(): _event(block.event(event)) for event in Event if block and event in block.events
            },
            "error": view.error or None,
        }
    )


def _event(record: EventRecord) -> dict[str, Any]:
    return {
        "write_nr": record.write_nr,
        "term": record.term,
        "rid": json_id(record.rid),
        "monotonic_time": json_time(record.ts),
    }


def fence_fields(fence: FenceRequest) -> dict[str, Any]:
    """Return a fence request as a JSON object."""
    return {
        "rid": json_id(fence.rid),
        "address": fence.address,
        "reason": fence.reason,
        "age_secs": fence.elapsed,
        "state": fence.state,
        "replay_error": fence.replay_error or None,
    }


def _status(status: QuorumStatus) -> dict[str, Any]:
    return {
        "slot": status.slot,
        "term": status.term,
        "server_start_term": status.server_start_term,
        "server_event": status.server_event,
        "role": status.role.name.lower(),
        "vote_for": None if status.vote_for < 0 else status.vote_for,
        "votes": [slot for slot in range(64) if status.votes >> slot & 1],
        "timeout_secs": round(status.timeout, _DECIMALS),
        "last_send": _exchanges(status.last_send),
        "last_recv": _exchanges(status.last_recv),
        "heartbeat_delays": [
            {"late_secs": late, "count": delay.occurrences, "age_secs": round(-delay.time, _DECIMALS)}
            for late, delay in sorted(status.delays.items())
        ],
    }


def _exchanges(exchanges: Mapping[int, Exchange]) -> list[dict[str, Any]]:
    return [
        {"slot": slot, "term": e.term, "message": type_name(e.type), "age_secs": round(-e.time, _DECIMALS)}
        for slot, e in sorted(exchanges.items())
    ]
