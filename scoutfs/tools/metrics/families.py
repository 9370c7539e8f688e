"""Prometheus metrics derived from the reports of `scoutfs status`.

Names and units follow the Prometheus conventions: values are in base units, counters end in `_total`, and times are
timestamps.  Per-volume metrics have the label `fsid`; per-node metrics also have `mountpoint`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)

from scoutfs.archive.jobs.status import ArchiveStatus
from scoutfs.format.faults import NodeFaultKind
from scoutfs.tools.json_output import json_id
from scoutfs.tools.status.faults import reported_fences, reported_stalls
from scoutfs.tools.status.mounts import LocalNodeState
from scoutfs.tools.status.report import ProblemSeverity, StatusReport, votes_needed, worst


class Families:
    """A collection of metric families.  A family's help text and label names come from its first sample."""

    def __init__(self) -> None:
        self._found: dict[str, Metric] = {}

    def __iter__(self) -> Iterator[Metric]:
        return iter(self._found.values())

    def gauge(self, name: str, text: str, labels: Mapping[str, str], value: float | None) -> None:
        """Add a gauge sample with the help text `text`, unless `value` is None."""
        if value is not None:
            family = self._family(GaugeMetricFamily, name, text, labels)
            family.add_metric(list(labels.values()), value)

    def counter(self, name: str, text: str, labels: Mapping[str, str], value: float | None) -> None:
        """Add a sample of a counter that started at mount time, unless `value` is None."""
        if value is not None:
            family = self._family(CounterMetricFamily, name, text, labels)
            family.add_metric(list(labels.values()), value)

    def summary(self, name: str, text: str, labels: Mapping[str, str], count: int, total: float) -> None:
        """Add a summary sample: `count` observations that add up to `total`."""
        family = self._family(SummaryMetricFamily, name, text, labels)
        family.add_metric(list(labels.values()), count_value=count, sum_value=total)

    def histogram(
        self,
        name: str,
        text: str,
        labels: Mapping[str, str],
        bounds: Sequence[float],
        counts: Sequence[int],
        total: float,
    ) -> None:
        """Add a histogram.

        bounds: the upper bound of each bucket except the last, which is unbounded
        counts: the number of observations in each bucket, not cumulative
        total: the sum of all observations
        """
        buckets = list(zip([*(f"{bound:g}" for bound in bounds), "+Inf"], accumulate(counts), strict=True))
        family = self._family(HistogramMetricFamily, name, text, labels)
        family.add_metric(list(labels.values()), buckets=buckets, sum_value=total)

    def _family(self, kind: Any, name: str, text: str, labels: Mapping[str, str]) -> Any:
        if name not in self._found:
            self._found[name] = kind(name, text, labels=list(labels))
        return self._found[name]


def families(reports: Iterable[StatusReport]) -> Families:
    """Return the metrics for the reported volumes and for their nodes on this host."""
    found = Families()
    mounts = 0
    states: dict[str, ProblemSeverity] = {}
    for report in reports:
        # Several reports may lack an fsid.  Samples must have distinct labels, so keep only the worst state.
        states[_fsid(report)] = worst((report.severity, states.get(_fsid(report), report.severity)))
        _add_volume(found, report)
        _add_faults(found, report)
        if report.archive is not None:
            _add_archive(found, report.archive, {"fsid": _fsid(report)})
        for mount in report.mounts:
            labels = {"fsid": _fsid(report), "mountpoint": mount.directory}
            _add_mount(found, mount, labels)
            mounts += 1
    for fsid, state in states.items():
        text = "State reported by 'scoutfs status': 0 fine, 1 degraded, 2 nobody can write, 3 unknown."
        found.gauge("scoutfs_status", text, {"fsid": fsid}, state)
    found.gauge("scoutfs_mounts", "Number of nodes on this host.", {}, mounts)
    return found


def _fsid(report: StatusReport) -> str:
    return "" if report.fsid is None else json_id(report.fsid)


def _add_volume(found: Families, report: StatusReport) -> None:
    labels = {"fsid": _fsid(report)}
    for part in report.space:
        on = labels | {"device": part.title}
        found.gauge("scoutfs_size_bytes", "Space for files on the metadata or data device.", on, part.total)
        found.gauge("scoutfs_free_bytes", "Space that is left for files on that device.", on, part.available)
    if report.leader is not None:
        found.gauge("scoutfs_quorum_term", "Election term of the leader.", labels, report.leader.term)
    if report.volume is not None:
        needed = votes_needed(report.volume, report.leader)
        found.gauge("scoutfs_quorum_slots", "Number of quorum slots.", labels, len(report.slots))
        present = sum(not slot.missing for slot in report.slots)
        found.gauge("scoutfs_quorum_members", "Number of quorum slots with a member.", labels, present)
        found.gauge("scoutfs_quorum_votes_needed", "Number of members that can elect a leader.", labels, needed)
        quorum = report.volume.quorum
        found.gauge("scoutfs_quorum_config_version", "Version of the quorum slots.", labels, quorum.config.version)
        text = "1 during a hand-over, and until each added slot has been mounted."
        found.gauge("scoutfs_quorum_change_in_progress", text, labels, bool(quorum.change))
        if report.volume.trees is not None:
            text = "Number of log trees: in use by nodes, or waiting for a merge."
            waiting = report.volume.trees.finalized
            for state, count in (("open", report.volume.trees.log_trees - waiting), ("to_merge", waiting)):
                found.gauge("scoutfs_log_trees", text, labels | {"state": state}, count)


def _add_faults(found: Families, report: StatusReport) -> None:
    """Add the I/O stalls and fences that the leader has recorded for nodes on any host."""
    for stall in reported_stalls(report.mounts):
        labels = {"fsid": _fsid(report), "address": stall.address, "rid": json_id(stall.rid)}
        text = "Time for which a node's I/O has been hanging or failing, as known to the leader; reported from 1 s."
        found.gauge("scoutfs_node_stall_seconds", text, labels | {"state": stall.kind.name.lower()}, stall.seconds)
    fences = [fence for fence in reversed(reported_fences(report.mounts)) if fence.kind is not NodeFaultKind.DEAD]
    for address, age in {fence.address: fence.seconds for fence in fences}.items():
        text = "Time since the current leader last fenced a node on the host."
        found.gauge("scoutfs_last_fence_age_seconds", text, {"fsid": _fsid(report), "address": address}, age)


def _add_archive(found: Families, archive: ArchiveStatus, labels: dict[str, str]) -> None:
    text = "1 if a host does the background work for the archive and the quotas."
    found.gauge("scoutfs_archive_worker_up", text, labels, bool(archive.worker))
    text = "Number of background jobs that are failing, and of faults that are blocking programs."
    faults = len(archive.errors) + any(waiter["is_fault"] for waiter in archive.waiters)
    found.gauge("scoutfs_archive_faults", text, labels, faults)
    if archive.policy is None:
        return
    for name, text, value in (
        ("oldest_uncopied_seconds", "Age of the oldest data without a copy.", archive.oldest_age or 0),
        ("copy_after_seconds", "Value of the copy-after setting.", archive.policy.copy_after),
        ("catalog_age_seconds", "Time since the catalog was up to date.", archive.catalog_age),
        ("audit_age_seconds", "Time since the last audit of the archive.", archive.audit_age),
        ("audit_findings", "Number of problems that the last audit has found.", len(archive.findings)),
        ("verified_age_seconds", "Time within which every copy has been verified.", archive.verified_age),
        ("on_hold", "1 if nothing is deleted until an administrator allows it.", bool(archive.policy.hold)),
        ("paused", "1 if copies, releases and audits are paused.", archive.paused_age is not None),
        ("leaving", "1 if nothing is released, because the volume is leaving its archive.", archive.is_leaving),
        ("bandwidth_limit_bytes", "Present limit per second for copies and audits.", archive.bandwidth_limit),
        ("recaller_up", "1 if the archive service is running on this host.", archive.has_recaller),
        ("waiters", "Number of files that programs are waiting for on this host.", len(archive.waiters)),
        ("recalled_bytes", "Data that all hosts have recalled in the last hour.", archive.recalled_bytes),
    ):
        found.gauge(f"scoutfs_archive_{name}", text, labels, value)
    for kind, size in (archive.stored_bytes or {}).items():
        if kind != "total":
            found.gauge("scoutfs_archive_stored_bytes", "Data on the target by kind.", labels | {"kind": kind}, size)
    for state, count in archive.files.items():
        found.gauge("scoutfs_archive_files", "Number of files by state.", labels | {"state": state}, count)
        found.gauge("scoutfs_archive_bytes", "Data by state.", labels | {"state": state}, archive.bytes[state])
    for kind, shares in ("user", archive.recalled_by_user), ("program", archive.recalled_by_program):
        text = f"Data that the top {kind}s have recalled on all hosts in the last hour."
        for share in shares:
            who = {name: str(value) for name, value in share.items() if name != "bytes"}
            found.gauge(f"scoutfs_archive_recalled_by_{kind}_bytes", text, labels | who, share["bytes"])
    for method, count in archive.requests.items():
        text = "Requests of this host to the target by method, and those of them that have failed."
        found.counter("scoutfs_archive_requests", text, labels | {"method": method}, count)


def _add_mount(found: Families, mount: LocalNodeState, labels: Mapping[str, str]) -> None:
    found.gauge("scoutfs_mount_up", "1 if the node answers.", labels, not mount.error)
    if mount.view is None:
        return
    found.gauge("scoutfs_mount_usable", "1 if the node has a server and its commits succeed.", labels, mount.is_usable)
    found.gauge("scoutfs_mount_leader", "1 if the node is the leader.", labels, mount.view.is_leader)
    for state in ("waiting", "fenced", "failed"):
        count = sum(fence.state == state for fence in mount.view.fences)
        text = "Number of fence requests of the leader."
        found.gauge("scoutfs_fence_requests", text, {**labels, "state": state}, count)
    if mount.view.status is not None:
        late = sum(delay.occurrences for delay in mount.view.status.delays.values())
        text = "Heartbeats of the leader that were late by a second or more."
        found.counter("scoutfs_quorum_late_heartbeats", text, labels, late)
    for state in ("hanging", "failing"):
        text = "Age of the oldest I/O of the node, and the time for which its changes have been failing."
        found.gauge("scoutfs_stall_seconds", text, {**labels, "state": state}, mount.number("stall", f"{state}_secs"))
    if (fences := mount.number("fenced", "count")) is not None:
        found.counter("scoutfs_mount_fences", "Times that the node was fenced.", labels, fences)
    for kind in ("unsynced_files", "open_files", "file_locks"):
        text = "Number of items, by kind, that the node lost when it was last fenced."
        found.gauge("scoutfs_last_fence_losses", text, {**labels, "kind": kind}, mount.last_fence.get(kind))
    for holder in mount.lock_holders:
        text = "Processes that hold file locks which the node lost in a fence. They block all file access."
        process = {"pid": str(holder["pid"]), "command": holder["command"]}
        found.gauge("scoutfs_lost_lock_holder", text, {**labels, **process}, 1)
    _add_requests(found, mount, labels)
    _add_work(found, mount, labels)
    counters = mount.metrics.get("counters")
    if counters is not None:
        for name, counter, text in _COUNTERS:
            found.counter(name, text, labels, counters.get(counter, 0))


_COUNTERS = (
    ("scoutfs_quorum_elections_won", "quorum_elected", "Elections that this node has won."),
    (
        "scoutfs_quorum_vote_requests",
        "quorum_send_request",
        "Vote requests that this node has sent.",
    ),
    ("scoutfs_lock_waits", "lock_wait", "Times that a request had to wait for a cluster lock."),
    ("scoutfs_network_receive_bytes", "net_recv_bytes", "Bytes received from servers and clients."),
    ("scoutfs_network_transmit_bytes", "net_send_bytes", "Bytes sent to servers and clients."),
)
"""Metrics that export one of the kernel module's counters, as (metric name, counter name, help text)."""


def _add_requests(found: Families, mount: LocalNodeState, labels: Mapping[str, str]) -> None:
    requests = mount.metrics.get("requests") or {}
    for kind, seen in sorted(requests.get("kinds", {}).items()):
        text = "Time from the arrival of a kernel request to its reply."
        found.histogram(
            "scoutfs_request_duration_seconds",
            text,
            {**labels, "request": kind},
            requests["bounds_secs"],
            seen["counts"],
            seen["total_secs"],
        )
    blocked = mount.number("blocked_requests", "count")
    found.gauge("scoutfs_blocked_requests", "Number of requests that are blocked now.", labels, blocked)
    longest = mount.number("blocked_requests", "longest_secs")
    text = "Time for which the oldest blocked request has waited."
    found.gauge("scoutfs_blocked_request_oldest_seconds", text, labels, longest)
    stall = mount.number("event_loop", "longest_stall_secs")
    text = "Longest time in the last 2 to 4 minutes for which the mount process was too busy to read new requests."
    found.gauge("scoutfs_event_loop_longest_stall_seconds", text, labels, stall)
    for name, direction in ("read_bytes", "read"), ("written_bytes", "write"):
        text = "File data that the node has read for the kernel, or has taken from it to write."
        found.counter("scoutfs_io_bytes", text, {**labels, "direction": direction}, mount.number("load", name))
    for process in ("mount", "member"):
        text = "Processor time of the mount process, and of the member process with the server."
        seconds = mount.number("load", f"{process}_secs")
        found.counter("scoutfs_cpu_seconds", text, {**labels, "process": process}, seconds)
    for reason in ("damage", "internal"):
        text = "Requests that failed because of volume damage or internal errors."
        found.counter("scoutfs_request_errors", text, {**labels, "reason": reason}, mount.number("errors", reason))


def _add_work(found: Families, mount: LocalNodeState, labels: Mapping[str, str]) -> None:
    commits = mount.metrics.get("commits")
    if commits is not None:
        text = "Duration of the commits of the node."
        found.summary("scoutfs_commit_duration_seconds", text, labels, commits["count"], commits["total_secs"])
        text = "Time at which the node last committed or had no need to, in seconds since 1970."
        found.gauge("scoutfs_last_commit_timestamp_seconds", text, labels, mount.read_at - commits["age_secs"])
        text = "Records that the node has written to its intent log instead of a commit."
        found.counter("scoutfs_intent_log_records", text, labels, mount.number("commits", "intent_log_records"))
    for name in ("lock", "transaction"):
        text = "Time for which the node has been waiting for a cluster lock, or for a step of its transaction."
        found.gauge("scoutfs_wait_seconds", text, {**labels, "for": name}, mount.number("waits", f"{name}_secs"))
    text = "Cluster locks that the node holds."
    found.gauge("scoutfs_locks", text, labels, mount.number("locks", "held"))
    text = "Cluster locks that the server has granted to the node."
    found.counter("scoutfs_lock_grants", text, labels, mount.number("locks", "grants"))
    text = "Cluster locks that the node had to give up to other nodes, or to share with them."
    found.counter("scoutfs_lock_revocations", text, labels, mount.number("locks", "revocations"))
    caches = mount.metrics.get("caches") or {}
    for name in ("metadata_blocks", "dirty_data", "dirty_items"):
        text = "Memory of the caches of the node."
        found.gauge("scoutfs_cache_bytes", text, {**labels, "cache": name}, caches.get(f"{name}_bytes"))
    text = "Memory that the cache of metadata blocks may use; see metadata_cache_mb in mount.scoutfs(8)."
    limit = caches.get("metadata_blocks_limit_bytes")
    found.gauge("scoutfs_cache_limit_bytes", text, {**labels, "cache": "metadata_blocks"}, limit)
    for name in ("items", "inodes"):
        text = "Number of objects in the caches of the node; inodes are those that the kernel has cached."
        found.gauge("scoutfs_cache_objects", text, {**labels, "cache": name}, caches.get(name))
