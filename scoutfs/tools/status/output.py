"""Output of `scoutfs status`: text, JSON, and one line for Nagios and Icinga.  Pure."""

import uuid
from collections.abc import Sequence
from typing import Any

from scoutfs.host.sizes import size_text
from scoutfs.metadata.usage import SpaceUsage
from scoutfs.tools.json_output import json_id, json_name
from scoutfs.tools.quorum.as_json import fence_fields
from scoutfs.tools.quorum.report import Table, plain_lines
from scoutfs.tools.status.archive import archive_rows
from scoutfs.tools.status.faults import fence_text, reported_fences, reported_stalls
from scoutfs.tools.status.keys import key_fields, keys_text, openness_text
from scoutfs.tools.status.mounts import LocalNodeState
from scoutfs.tools.status.report import (
    LeaderStatus,
    ProblemSeverity,
    StatusReport,
    Thresholds,
    votes_needed,
    worst,
)

_REQUESTS_SHOWN = 5
"""Maximum number of blocked requests listed for each node, so that the text fits on one screen."""


def text(report: StatusReport) -> str:
    """Format a volume's status as human-readable text, ending with a newline."""
    if report.fsid is None and not report.mounts:
        return "".join(f"{problem.text}\n" for problem in report.problems)
    sections = [[f"{_title(report)}: {_verdict(report)}"], _volume_lines(report)]
    if report.mounts:
        sections.append(_mount_lines(report.mounts))
    if report.problems:
        sections.append(["Problems:", *(f"  {problem.text}" for problem in report.problems)])
    contended = [mount.directory for mount in report.mounts if mount.metrics.get("locks", {}).get("contended")]
    sections.append([f"Hosts contend for files in {each}: 'scoutfs locks' as root names them." for each in contended])
    sections.append([f"Not checked: {note}" for note in report.notes])
    return "\n\n".join("\n".join(lines) for lines in sections if lines) + "\n"


def fields(report: StatusReport) -> dict[str, Any]:
    """Return a volume's status as a JSON object, for `--json`."""
    volume = report.volume
    leader = report.leader
    found: dict[str, Any] = {
        "state": report.severity.name.lower(),
        "fsid": None if report.fsid is None else json_id(report.fsid),
        "uuid": None if volume is None else str(uuid.UUID(bytes=volume.quorum.uuid)),
    }
    if volume is not None:
        trees = volume.trees
        found |= json_name("meta_device", volume.path) | {
            "votes_needed": votes_needed(volume, leader),
            "quorum_config_version": volume.quorum.config.version,
            "change_in_progress": volume.quorum.change or None,
            "intent_log": volume.has_intent_log,
            "log_trees": None if trees is None else trees.log_trees,
            "log_trees_to_merge": None if trees is None else trees.finalized,
            "merging": None if trees is None else trees.merging,
        }
    return found | {
        "leader": None if leader is None else _leader_fields(leader),
        **{f"{kind}_{part.name}_blocks": count for part in report.space for kind, count in part.blocks.items()},
        "slots": [
            {"slot": slot.slot, "address": slot.address.address, "port": slot.address.port}
            | {"rid": json_id(slot.rid) if slot.rid else None, "missing": slot.missing or None}
            for slot in report.slots
        ],
        "archive": report.archive and report.archive.fields(),
        "keys": key_fields(report),
        "open": openness_text(report) or None,
        "fence": [fence_fields(fence) for fence in report.fences],
        "last_fences": [fence.fields() for fence in reported_fences(report.mounts)],
        "stalls": [stall.fields() for stall in reported_stalls(report.mounts)],
        "mounts": [_mount_fields(mount) for mount in report.mounts],
        "problems": [{"state": each.severity.name.lower(), "text": each.text} for each in report.problems],
        "notes": list(report.notes),
    }


_PLUGIN_STATES = ("OK", "WARNING", "CRITICAL", "UNKNOWN")


def plugin_line(reports: Sequence[StatusReport], thresholds: Thresholds, failures: Sequence[str] = ()) -> str:
    """Format the status as the one-line output of a monitoring plugin, including performance data.

    failures: error messages for volumes that are missing from `reports`
    """
    severity = worst(report.severity for report in reports)
    if failures or not reports:
        severity = worst((severity, ProblemSeverity.UNKNOWN))
    texts = [*failures]
    numbers: list[str] = []
    for report in reports:
        name = "" if len(reports) == 1 else f"{_title(report)}: "
        found = [*(problem.text for problem in report.problems), *(f"not checked: {note}" for note in report.notes)]
        texts += [name + each for each in found or [_summary(report)]]
        prefix = "" if len(reports) == 1 or report.fsid is None else f"{json_id(report.fsid)}_"
        numbers += [f"'{prefix}{label}'={value}" for label, value in _performance(report, thresholds)]
    # A vertical bar would start the performance data, so remove any from the text.
    line = " ".join("; ".join(texts).replace("|", "/").split())
    return f"SCOUTFS {_PLUGIN_STATES[severity]} - {line}" + (f" | {' '.join(numbers)}" if numbers else "") + "\n"


def _performance(report: StatusReport, thresholds: Thresholds) -> list[tuple[str, str]]:
    """Return a plugin's performance data as (label, `VALUE[UNIT];WARNING;CRITICAL;MINIMUM;MAXIMUM`) pairs."""
    found = [(f"{part.title}_used", _limited(part, report, thresholds)) for part in report.space]
    if report.slots:
        present = sum(not slot.missing for slot in report.slots)
        found.append(("members", f"{present};;;0;{len(report.slots)}"))
    if report.volume is not None and report.volume.trees is not None:
        found.append(("log_trees_to_merge", f"{report.volume.trees.finalized};;;0"))
    if report.commit_age is not None:
        found.append(("commit_age", f"{report.commit_age:.0f}s;;;0"))
    if report.mounts:
        found.append(("blocked_requests", f"{report.sum_of('blocked_requests', 'count')};;;0"))
        found.append(("fence_requests", f"{len(report.fences)};;;0"))
        found.append(("damage", f"{report.sum_of('errors', 'damage')}c;;;0"))
    return found


def _limited(part: SpaceUsage, report: StatusReport, thresholds: Thresholds) -> str:
    percents = thresholds.warning_for(part, report.volume), thresholds.critical
    warning, critical = (int(part.total * percent / 100) for percent in percents)
    return f"{part.used}B;{warning};{critical};0;{part.total}"


def _title(report: StatusReport) -> str:
    return "unknown volume" if report.fsid is None else f"volume {json_id(report.fsid)}"


def _verdict(report: StatusReport) -> str:
    if report.severity is not ProblemSeverity.DOWN:
        return report.severity.name.lower()
    if any(fence.replay_error for fence in report.fences):
        return "programs are waiting for an intent log that cannot be replayed"
    # A leader that is only recorded on the device may be serving other hosts, or be just as unreachable for them.
    others_may_write = report.volume is None or (report.leader is not None and not report.volume.quorum.to_fence)
    only_here = others_may_write and any(not mount.is_usable for mount in report.mounts)
    return "this host cannot write, and cannot tell if others can" if only_here else "nobody can write"


def _summary(report: StatusReport) -> str:
    parts = [] if report.leader is None else [f"{_leader(report.leader)} leads"]
    if report.slots:
        parts.append(f"{len(report.slots)} of {len(report.slots)} slots have members")
    return ", ".join([*parts, *(f"{part.whole_percent} % of {part.title} used" for part in report.space)])


def _volume_lines(report: StatusReport) -> list[str]:
    rows = []
    if report.leader is not None:
        confirmed = "" if report.leader.is_confirmed else ", as recorded on the device"
        rows.append(("Leader", f"{_leader(report.leader)}, term {report.leader.term}{confirmed}"))
    elif report.volume is not None or report.mounts:
        rows.append(("Leader", "unknown" if report.volume is None else "none"))
    if report.slots and report.volume is not None:
        present = [str(slot.slot) for slot in report.slots if not slot.missing]
        needed = votes_needed(report.volume, report.leader)
        there = f"{len(present)} of {len(report.slots)} slots" + (f": {', '.join(present)}" if present else "")
        if present and not any(mount.is_served for mount in report.mounts):
            there += ", as recorded on the device"
        rows.append(("Members", f"{there}; {needed} needed to elect a leader"))
        quorum = report.volume.quorum
        if quorum.config.version > 1 or quorum.change:
            change = quorum.change and f"; change in progress: {quorum.change}"
            rows.append(("Slots", f"version {quorum.config.version}{change}"))
    if keys := keys_text(report):
        rows.append(("Keys", keys))
    if openness := openness_text(report):
        rows.append(("Traffic", openness))
    rows += [
        (part.title.capitalize(), f"{size_text(part.used)} of {size_text(part.total)} used, {part.whole_percent} %")
        for part in report.space
    ]
    if report.volume is not None and report.volume.trees is not None:
        trees = report.volume.trees
        merging = "; a merge is running" if trees.merging else ""
        rows.append(("Log trees", f"{trees.log_trees}, {trees.finalized} of them waiting for a merge{merging}"))
    if report.volume is not None and report.volume.has_intent_log:
        rows.append(("Intent log", "on"))
    if any(mount.view and mount.view.is_leader for mount in report.mounts):
        # Only the leader knows about pending fence requests.
        fences = [f"node {fence.rid:016x} at {fence.address}: {fence.state}" for fence in report.fences]
        rows.append(("Fencing", "; ".join(fences) or "no requests"))
    rows += [("" if nr else "Fenced", fence_text(fence)) for nr, fence in enumerate(reported_fences(report.mounts))]
    rows += archive_rows(report.archive) if report.archive else []
    return [f"{label:<10} {value}" for label, value in rows]


def _mount_lines(mounts: Sequence[LocalNodeState]) -> list[str]:
    rows = []
    for mount in mounts:
        age = mount.number("commits", "age_secs")
        blocked = mount.number("blocked_requests", "count")
        commit = "-" if age is None else f"{age:.0f} s ago"
        rows.append((mount.directory, _role(mount), commit, "-" if blocked is None else f"{blocked:.0f}"))
    lines = plain_lines(Table("", ("mount", "role", "last commit", ">blocked requests"), tuple(rows)))
    for mount in mounts:
        if fence := mount.last_fence:
            ago = max(mount.read_at - fence["time"], 0)
            lines += ["", f"{mount.directory} was fenced {ago:.0f} s ago; {fence['loss']}"]
        if mount.requests:
            lines += ["", f"Blocked requests of {mount.directory}:"]
            lines += [f"  {line}" for line in mount.requests[:_REQUESTS_SHOWN]]
            if len(mount.requests) > _REQUESTS_SHOWN:
                lines.append(f"  and {len(mount.requests) - _REQUESTS_SHOWN} more, see .scoutfs/requests")
    return lines


def _role(mount: LocalNodeState) -> str:
    if mount.view is None:
        return "is not responding"
    if mount.is_offline:
        return "without a cluster"
    if mount.view.slot < 0:
        return "client"
    return f"{'leader' if mount.view.is_leader else 'member'}, slot {mount.view.slot}"


def _leader(leader: LeaderStatus) -> str:
    return f"{leader.address}" if leader.slot is None else f"slot {leader.slot} at {leader.address}"


def _leader_fields(leader: LeaderStatus) -> dict[str, Any]:
    address, _, port = (leader.address or "").rpartition(":")
    return {
        "slot": leader.slot,
        "term": leader.term,
        "rid": None if leader.rid is None else json_id(leader.rid),
        "address": address.strip("[]") or None,
        "port": int(port) if port else None,
        "confirmed": leader.is_confirmed,
    }


def _mount_fields(mount: LocalNodeState) -> dict[str, Any]:
    view = mount.view
    return json_name("directory", mount.directory) | {
        "error": mount.error or None,
        "rid": None if view is None else json_id(view.rid),
        "slot": None if view is None or view.slot < 0 else view.slot,
        "is_leader": None if view is None else view.is_leader,
        "server": mount.server or None,
        "waiting": mount.waiting or None,
        "last_commit_age_secs": mount.number("commits", "age_secs"),
        "blocked_requests": mount.metrics.get("blocked_requests"),
        "stall": mount.metrics.get("stall"),
        "fenced": mount.metrics.get("fenced"),
        "requests": list(mount.requests),
        "errors": mount.metrics.get("errors"),
    }
