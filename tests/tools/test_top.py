"""The rates and the output of `scoutfs top`."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs import cli
from scoutfs.tools.top.output import View, fields, screen
from scoutfs.tools.top.rates import ClusterRates, Differences


def node(rid: str, clock: float | None = None, *programs: list[Any], **changes: Any) -> dict[str, Any]:
    """Return the entry of a node whose counters have grown steadily until `clock`."""
    rates = {
        "requests": 100,
        "read_bytes": 2048,
        "written_bytes": 0,
        "request_secs": 0.05,
        "mount_secs": 0.25,
        "member_secs": 0.05,
    }
    totals = {
        name: rate * (clock or 0) for name, rate in (rates | {"commits": 2, "revocations": 3, "lock_waits": 4}).items()
    }
    report = {"host": f"{rid}.example", "clock": clock, "totals": totals, "blocked": 0, "contended": [[1024, 20]]}
    entry = {"rid": rid, "address": "10.0.0.1", "is_leader": False, "presence": "connected", "silent_secs": 0}
    return entry | {"report": clock and report | {"callers": {"users": [], "programs": programs}}} | changes


def last_of(*samples: list[dict[str, Any]]) -> ClusterRates:
    differences = Differences()
    return [differences.add({"scope": "cluster", "nodes": nodes}) for nodes in samples][-1]


def view(cluster: ClusterRates) -> View:
    return View("/mnt", 0, cluster, True, [], "user{}".format)


def test_rates_follow_the_clock_of_each_node():
    cluster = last_of([node("a", 10), node("b", 500)], [node("a", 12), node("b", 504, is_leader=True)])
    assert screen(view(cluster), 5).text().splitlines()[2:6] == [
        "node  req/s  read/s  write/s  latency  cpu  commits  moves  waits  state",
        "a       100   2 KiB      0 B   0.5 ms  30%        2      3      4",
        "b       100   2 KiB      0 B   0.5 ms  30%        2      3      4  leader",
        "all     200   4 KiB      0 B   0.5 ms  60%        4      6      8",
    ]
    assert cluster.contended == {1024: 40}


def test_a_new_row_of_a_program_counts_from_zero():
    before = node(
        "a", 10, [0, 7, "cp", "sh", 50, 0, 0, 0], [1, 7, "idle", "", 9, 0, 0, 0], [2, 7, "tar", "", 90, 0, 0, 0]
    )
    now = node(
        "a", 12, [0, 7, "cp", "sh", 60, 0, 0, 0], [1, 7, "idle", "", 9, 0, 0, 0], [3, 7, "tar", "", 100, 8, 0, 1]
    )
    programs = fields(view(last_of([before], [now])))["programs"]
    assert [(each["program"], each["requests_per_sec"]) for each in programs] == [("tar", 50), ("cp", 5)]
    assert (programs[0]["user"], programs[0]["read_bytes_per_sec"], programs[0]["latency_secs"]) == ("user7", 4, 0.01)


def test_a_node_without_a_current_report_has_no_rates():
    others = [node("c", presence="earlier_version"), node("d", presence="kernel_module")]
    earlier = [[node("a", clock), node("b", clock), *others] for clock in (1, 2)]
    now = [node("a", 2, silent_secs=3), node("b", 2, presence="absent"), *others, node("e", 1)]
    nodes = fields(view(last_of(*earlier, now)))["nodes"]
    assert {each["rid"]: (each["state"], each["load"]) for each in nodes} == {
        "a": ("not_responding", None),
        "b": ("absent", None),
        "c": ("earlier_version", None),
        "d": ("kernel_module", None),
        "e": ("measuring", None),
    }


def test_a_node_that_is_gone_keeps_its_row_until_its_host_mounts_again():
    def states(*later: list[dict[str, Any]]) -> dict[str, str]:
        return {each["rid"]: each["state"] for each in fields(view(last_of(both, *later)))["nodes"]}

    both = [node("a", 1), node("b", 1, address="10.0.0.2")]
    assert "fenced or unmounted" in screen(view(last_of(both, [node("a", 2)])), 5).text().splitlines()[4]
    assert states([node("a", 2)], [node("a", 3), node("c", 1)]) == {"a": "ok", "b": "gone", "c": "measuring"}
    assert states([node("a", 2)], [node("a", 3), node("d", 1, address="10.0.0.2")]) == {"a": "ok", "d": "measuring"}


def test_rates_go_on_after_a_failover():
    differences = Differences()
    differences.add({"scope": "cluster", "nodes": [node("a", 1), node("b", 1)]})
    alone = differences.add({"scope": "no_leader", "nodes": [node("a", 2)]})
    assert "only this node is shown, because no leader answers" in screen(view(alone), 5).text()
    after = differences.add({"scope": "cluster", "nodes": [node("a", 5), node("b", 5)]})
    assert [each.rates and each.rates.requests for each in after.nodes] == [100, 100]


def test_names_cannot_control_the_terminal():
    cluster = last_of([node("a\x1b", 1)], [node("a\x1b", 2, [0, 7, "x\x1b[2J\n", "\x9b\x07", 5, 0, 0, 0])])
    text = screen(view(cluster), 5).text()
    assert "x?[2J?" in text
    assert text.replace("\n", "").isprintable()


@given(st.recursive(st.none() | st.floats() | st.integers() | st.text(), st.lists, max_leaves=4), st.data())
def test_a_malformed_report_does_not_end_the_view(value, data):
    entry = node("a", 2)
    entry["report"][data.draw(st.sampled_from(sorted(entry["report"])))] = value
    shown = view(last_of([node("a", 1)], [entry]))
    assert screen(shown, 5).text()
    assert json.dumps(fields(shown), allow_nan=False)


@pytest.fixture
def control(tmp_path: Path) -> Path:
    (tmp_path / "rid").write_text("a\n")
    return tmp_path


def test_a_node_without_the_counters_is_named(control, capsys):
    assert cli.main(["top", str(control)]) == 1
    assert "kernel module or an earlier version: run the command on another host" in capsys.readouterr().err


def test_an_ordinary_user_gets_the_totals(control, capsys, monkeypatch):
    (control / "load").write_text(json.dumps({"scope": "cluster", "nodes": [node("a", presence="absent")]}))
    read_bytes = Path.read_bytes

    def read_as_user(path: Path) -> bytes:
        if path.name == "load_by_caller":
            raise PermissionError
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", read_as_user)
    assert cli.main(["top", "--json", "--interval", "0.5", str(control)]) == 0
    found = json.loads(capsys.readouterr().out)
    assert ([each["rid"] for each in found["nodes"]], found["users"], found["programs"]) == (["a"], None, None)
