"""The load of a cluster in each second, from the cumulative counters that its nodes report.  Pure."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from scoutfs.format.block import FormatError
from scoutfs.format.load import LoadReport, Presence, Share, Totals

SILENT = 0.9
"""Seconds for which a node has owed a report when it counts as not responding."""


class State(StrEnum):
    """The state of a node in the view.  Only one that is `OK` has rates."""

    OK = "ok"
    MEASURING = "measuring"
    NOT_RESPONDING = "not_responding"
    GONE = "gone"
    ABSENT = Presence.ABSENT
    EARLIER_VERSION = Presence.EARLIER_VERSION
    KERNEL_MODULE = Presence.KERNEL_MODULE


class Traffic(NamedTuple):
    """Requests, bytes, and the time spent in requests, each per second."""

    requests: float = 0.0
    read_bytes: float = 0.0
    written_bytes: float = 0.0
    request_secs: float = 0.0

    @property
    def latency(self) -> float | None:
        """Mean seconds per request, or None without requests."""
        return self.request_secs / self.requests if self.requests else None


@dataclass(frozen=True, slots=True)
class NodeRates:
    """A node in the view.

    host: its name, or "" if it has not reported one
    address: None if no server has named it
    rates: the growth of each counter per second
    """

    rid: str
    host: str
    address: str | None
    is_leader: bool
    state: State
    rates: Totals | None = None
    blocked: int | None = None

    @property
    def name(self) -> str:
        """The best name that is known."""
        return self.host or self.address or self.rid


class CallerRates(NamedTuple):
    """A user or a program on one node; see `Share`."""

    node: NodeRates
    uid: int | None
    program: str
    parent: str
    traffic: Traffic


@dataclass(frozen=True, slots=True)
class ClusterRates:
    """The load of a cluster.  Users and programs are sorted by their requests, the busiest first.

    scope: "cluster", or the reason why only the viewer's node is shown; see scoutfs(5)
    contended: {first inode, or None for the rename lock: revocations on all nodes in the last minute}
    """

    scope: str
    nodes: list[NodeRates] = field(default_factory=list)
    users: list[CallerRates] = field(default_factory=list)
    programs: list[CallerRates] = field(default_factory=list)
    contended: Counter[int | None] = field(default_factory=Counter)


class Differences:
    """The last two reports of each node.  They are kept through a failover, because the counters go on.

    A node that has left the cluster stays in the view until its host has a new node.
    """

    def __init__(self) -> None:
        self._reports: dict[str, list[LoadReport]] = {}
        self._seen: dict[str, NodeRates] = {}
        """The nodes of the last view of the whole cluster, by rid."""

    def add(self, sample: Mapping[str, Any]) -> ClusterRates:
        """Take the contents of `.scoutfs/load`, and return the current rates."""
        found = ClusterRates(sample["scope"])
        for entry in sample["nodes"]:
            reports = self._remember(entry)
            state = _state(entry, reports)
            names = entry["rid"], reports[-1].host if reports else "", entry["address"], entry["is_leader"]
            if state is not State.OK:
                found.nodes.append(NodeRates(*names, state))
                continue
            before, now = reports
            seconds = now.clock - before.clock
            node = NodeRates(*names, state, Totals(*_rates(before.totals, now.totals, seconds)), now.blocked)
            found.nodes.append(node)
            found.users.extend(_callers(node, before.users, now.users, seconds))
            found.programs.extend(_callers(node, before.programs, now.programs, seconds))
            found.contended.update(now.contended)
        if found.scope == "cluster":
            self._reports = {node.rid: self._reports[node.rid] for node in found.nodes}
            found.nodes.extend(self._gone(found.nodes))
            self._seen = {node.rid: node for node in found.nodes}
        found.nodes.sort(key=lambda node: (node.name, node.address or "", node.rid))
        for callers in found.users, found.programs:
            callers.sort(key=lambda caller: caller.traffic, reverse=True)
        return found

    def _gone(self, present: list[NodeRates]) -> list[NodeRates]:
        rids = {node.rid for node in present}
        new_addresses = {node.address for node in present if node.rid not in self._seen}
        return [
            NodeRates(node.rid, node.host, node.address, False, State.GONE)
            for node in self._seen.values()
            if node.rid not in rids and node.address not in new_addresses
        ]

    def _remember(self, entry: Mapping[str, Any]) -> list[LoadReport]:
        reports = self._reports.setdefault(entry["rid"], [])
        try:
            report = LoadReport.of(entry["report"])
        except FormatError:  # there is none yet
            return reports
        if not reports or report.clock > reports[-1].clock:
            reports[:] = *reports[-1:], report
        return reports


def _state(entry: Mapping[str, Any], reports: list[LoadReport]) -> State:
    if entry["presence"] != Presence.CONNECTED:
        return State(entry["presence"])
    if entry["silent_secs"] >= SILENT:
        return State.NOT_RESPONDING
    return State.OK if len(reports) == 2 else State.MEASURING


def _callers(node: NodeRates, before: Iterable[Share], now: Iterable[Share], seconds: float) -> Iterator[CallerRates]:
    earlier = {share.serial: share[4:] for share in before}
    for share in now:
        traffic = Traffic(*_rates(earlier.get(share.serial, Traffic()), share[4:], seconds))
        if traffic.requests:
            yield CallerRates(node, share.uid, share.program, share.parent, traffic)


def _rates(before: Iterable[float], now: Iterable[float], seconds: float) -> Iterator[float]:
    return (max(0.0, new - old) / seconds for old, new in zip(before, now, strict=True))
