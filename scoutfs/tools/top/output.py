"""The output of `scoutfs top`: tables for people, and an object for `--json`.  Pure."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from scoutfs.format.load import Totals
from scoutfs.host.sizes import size_text
from scoutfs.tools.contention import lock_subject
from scoutfs.tools.json_output import json_time
from scoutfs.tools.quorum.report import Table
from scoutfs.tools.quorum.screen import Screen, screen_of, title_of
from scoutfs.tools.top.rates import CallerRates, ClusterRates, NodeRates, State, Traffic

_NONE = "-"
_TRAFFIC = ">req/s", ">read/s", ">write/s", ">latency"
_STATES: Mapping[State, str] = frozendict(
    {
        State.MEASURING: "measuring",
        State.NOT_RESPONDING: "not responding",
        State.GONE: "fenced or unmounted",
        State.ABSENT: "not connected",
        State.EARLIER_VERSION: "earlier version",
        State.KERNEL_MODULE: "kernel module",
    }
)
_SCOPES: Mapping[str, str] = frozendict(
    {
        "no_leader": "no leader answers",
        "earlier_leader": "the leader runs an earlier version",
        "module_leader": "the leader runs the kernel module",
        "no_cluster": "it is mounted with norecovery",
    }
)


@dataclass(frozen=True, slots=True)
class View:
    """One view of `scoutfs top`.

    time: nanoseconds since the epoch
    shows_callers: False if the viewer may not see users, programs and paths
    contended: locks as `PathSearch` returns them
    user_name: returns the name of a user ID on this host
    problem: why the viewer's own node gave no answer; empty if it did
    """

    target: str
    time: int
    cluster: ClusterRates
    shows_callers: bool
    contended: list[dict[str, Any]]
    user_name: Callable[[int], str]
    problem: str = ""


def screen(view: View, rows: int) -> Screen:
    """Return the tables of a view, with at most `rows` users, programs and locks."""
    cluster = view.cluster
    notes = [f"Problem:  {view.problem}"] if view.problem else []
    if cluster.scope in _SCOPES:
        notes.append(f"Problem:  only this node is shown, because {_SCOPES[cluster.scope]}")
    users = tuple((*_who(view, user), *_traffic(user.traffic)) for user in cluster.users[:rows])
    programs = tuple(
        (*_who(view, each), *_traffic(each.traffic), each.parent or _NONE, _program(each))
        for each in cluster.programs[:rows]
    )
    return screen_of(
        title_of(f"ScoutFS load of {view.target}", view.time),
        notes,
        _node_table(cluster.nodes),
        Table("Users", ("user", "node", *_TRAFFIC), users),
        Table("Programs", ("user", "node", *_TRAFFIC, "parent", "program"), programs),
        Table("Contended files", (">moves/min", "path"), tuple(_lock_rows(view.contended[:rows]))),
        [] if view.shows_callers else ["Only root and the owner of the mount see users, programs and paths."],
    )


def fields(view: View) -> dict[str, Any]:
    """Return a view as a JSON object."""
    cluster = view.cluster

    def caller(each: CallerRates) -> dict[str, Any]:
        user = None if each.uid is None else view.user_name(each.uid)
        return {"rid": each.node.rid, "host": each.node.host, "uid": each.uid, "user": user} | _rates(each.traffic)

    users = [caller(each) for each in cluster.users]
    programs = [
        caller(each) | {"program": each.program or None, "parent": each.parent or None} for each in cluster.programs
    ]
    return {
        "time": json_time(view.time),
        "scope": cluster.scope,
        "error": view.problem or None,
        "nodes": [_node_fields(node) for node in cluster.nodes],
        "users": users if view.shows_callers else None,
        "programs": programs if view.shows_callers else None,
        "contended": view.contended,
    }


def _node_fields(node: NodeRates) -> dict[str, Any]:
    found = {"rid": node.rid, "host": node.host or None, "address": node.address, "is_leader": node.is_leader}
    rates = node.rates
    load = rates and _rates(Traffic(*rates[:4])) | {
        "processors": round(rates.mount_secs + rates.member_secs, 3),
        "commits_per_sec": round(rates.commits, 2),
        "lock_moves_per_sec": round(rates.revocations, 2),
        "lock_waits_per_sec": round(rates.lock_waits, 2),
        "blocked_requests": node.blocked,
    }
    return found | {"state": node.state, "load": load}


def _rates(traffic: Traffic) -> dict[str, float | None]:
    return {
        "requests_per_sec": round(traffic.requests, 2),
        "read_bytes_per_sec": round(traffic.read_bytes),
        "written_bytes_per_sec": round(traffic.written_bytes),
        "latency_secs": traffic.latency and round(traffic.latency, 6),
    }


def _node_table(nodes: list[NodeRates]) -> Table:
    header = "node", *_TRAFFIC, ">cpu", ">commits", ">moves", ">waits", "state"
    rows = [(_node_name(node, nodes), *_node_cells(node.rates), _state(node)) for node in nodes]
    measured = [node.rates for node in nodes if node.rates]
    if len(measured) > 1:
        rows.append(("all", *_node_cells(Totals(*map(sum, zip(*measured)))), ""))
    styles = ("failed" if node.state in (State.NOT_RESPONDING, State.ABSENT, State.GONE) else "" for node in nodes)
    return Table("", header, tuple(rows), tuple(styles))


def _node_name(node: NodeRates, nodes: list[NodeRates]) -> str:
    """Return the short name of a node's host.  If that has several nodes, add the start of the rid."""
    name = node.host.partition(".")[0] or node.name
    return name if sum(other.name == node.name for other in nodes) == 1 else f"{name}/{node.rid[:4]}"


def _node_cells(rates: Totals | None) -> tuple[str, ...]:
    if rates is None:
        return (_NONE,) * 8
    counts = map(_count, (rates.commits, rates.revocations, rates.lock_waits))
    return *_traffic(Traffic(*rates[:4])), f"{rates.mount_secs + rates.member_secs:.0%}", *counts


def _state(node: NodeRates) -> str:
    words = "leader" * node.is_leader, _STATES.get(node.state), node.blocked and f"{node.blocked} blocked"
    return ", ".join(word for word in words if word)


def _who(view: View, caller: CallerRates) -> tuple[str, str]:
    user = "(others)" if caller.uid is None else view.user_name(caller.uid)
    return user, _node_name(caller.node, view.cluster.nodes)


def _program(caller: CallerRates) -> str:
    return caller.program or ("(exited)" if caller.parent else "(others)")


def _traffic(traffic: Traffic) -> tuple[str, ...]:
    latency = _NONE if traffic.latency is None else f"{_count(traffic.latency * 1000, 2)} ms"
    return _count(traffic.requests), _size(traffic.read_bytes), _size(traffic.written_bytes), latency


def _size(rate: float) -> str:
    number, unit = size_text(round(rate)).split()
    return f"{_count(float(number))} {unit}"


def _count(number: float, decimals: int = 1) -> str:
    return f"{round(number, decimals):g}" if number < 10 else f"{number:.0f}"


def _lock_rows(locks: list[dict[str, Any]]) -> Iterator[tuple[str, str]]:
    for lock in locks:
        first, *others = lock["paths"] or [f"({lock_subject(lock['first_ino'])})"]
        yield str(lock["revocations"]), first
        yield from (("", path) for path in others)
