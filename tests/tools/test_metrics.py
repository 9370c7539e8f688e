"""Tests of `scoutfs metrics`: formats, the file for node_exporter, and the names in alert rules and dashboard."""

import json
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import generate_latest
from prometheus_client.openmetrics import exposition
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from scoutfs import cli
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.jobs.status import ArchiveStatus
from scoutfs.format.faults import NodeFault, NodeFaultKind
from scoutfs.quorum.status import Delay, QuorumStatus, Role
from scoutfs.tools.metrics.families import Families, families
from scoutfs.tools.quorum.live import LiveNode
from scoutfs.tools.status.mounts import LocalNodeState
from scoutfs.tools.status.report import Thresholds, judge
from scoutfs.tools.status.volume import read_volume
from tests import kernel_images

ROOT = Path(__file__).parents[2]
RULE_TESTS = ROOT / "tests" / "data" / "monitoring"
MONITORING = ROOT / "docs" / "monitoring"

METRICS: dict[str, Any] = {
    "space": {"free_meta_blocks": 56, "total_meta_blocks": 100, "free_data_blocks": 3, "total_data_blocks": 4},
    "commits": {"count": 5, "total_secs": 0.25, "age_secs": 10.0, "intent_log_records": 7},
    "blocked_requests": {"count": 1, "longest_secs": 2.0},
    "event_loop": {"longest_stall_secs": 1.5},
    "errors": {"damage": 1, "internal": 0},
    "requests": {"bounds_secs": [0.001, 2.5], "kinds": {"read": {"counts": [4, 2, 1], "total_secs": 9.5}}},
    "counters": {"quorum_elected": 3},
    "fenced": {"count": 1, "last": None, "lock_holders": [{"pid": 7, "command": "sqlite3"}]},
    "locks": {"held": 7, "grants": 9, "revocations": 2},
    "load": {"read_bytes": 11, "written_bytes": 12, "mount_secs": 1.25, "member_secs": 0.5},
    "stall": {"hanging_secs": 0.5, "failing_secs": 0.0},
    "waits": {"lock_secs": 12, "transaction_secs": 0},
    "cluster": {
        "faults": [
            NodeFault(NodeFaultKind.EVICTED, 3, "10.0.0.3", 20.0).fields(),
            NodeFault(NodeFaultKind.ABSENT, 4, "10.0.0.3", 900.0).fields(),
            NodeFault(NodeFaultKind.HANGING, 5, "10.0.0.4", 7.0).fields(),
        ]
    },
    "caches": {
        "metadata_blocks_bytes": 1,
        "metadata_blocks_limit_bytes": 6,
        "dirty_data_bytes": 2,
        "dirty_items_bytes": 3,
        "items": 4,
        "inodes": 5,
    },
}
STATUS = QuorumStatus(0, 7, Role.LEADER, -1, 3, 0.0, 7, 3, {}, {}, {1: Delay(4, 0.0), 2: Delay(1, 0.0)})


@pytest.fixture(scope="module")
def complete(tmp_path_factory: pytest.TempPathFactory) -> Families:
    """Metrics of a mount and a volume that have all of them."""
    volume = read_volume(str(kernel_images.unpack("fresh-v2", "meta", tmp_path_factory.mktemp("v") / "m")))
    view = LiveNode('/mnt/"a"\n', volume.quorum.fsid, 2, 0, STATUS, True)
    mount = LocalNodeState(view.path, "", view, True, "10.0.0.1:1", 7, metrics=METRICS, read_at=1000.0)
    sums = {"lost": 1}
    archive = ArchiveStatus(
        policy=Policy("a", "/t"),
        files=sums,
        bytes=sums,
        oldest_age=5.0,
        oldest_path="/f",
        catalog_age=6.0,
        count_age=7.0,
        worker="host",
        has_recaller=True,
        errors={},
        failures={},
        conflicts={},
        audit_age=8.0,
        findings=[],
        verified_age=9.0,
        waiters=[],
        requests={"get": 1},
        recalled_bytes=3,
        recalled_by_user=[{"uid": 7, "user": "ann", "bytes": 3}],
        recalled_by_program=[{"program": '"} 1\\', "bytes": 2}, {"program": "", "bytes": 1}],
    )
    return families([replace(judge(volume.quorum.fsid, volume, (mount,), Thresholds()), archive=archive)])


class Fixed:
    """Collector of metrics that do not change."""

    def __init__(self, found: Families) -> None:
        self._found = found

    def collect(self) -> Families:
        return self._found


def test_the_text_is_valid_openmetrics(complete: Families) -> None:
    parsed = list(text_string_to_metric_families(exposition.generate_latest(Fixed(complete)).decode()))
    values = {(s.name, s.labels.get("le") or s.labels.get("device")): s.value for m in parsed for s in m.samples}
    buckets = {le: value for (name, le), value in values.items() if name == "scoutfs_request_duration_seconds_bucket"}
    assert buckets == {"0.001": 4, "2.5": 6, "+Inf": 7}
    assert values["scoutfs_request_duration_seconds_sum", None] == 9.5
    assert values["scoutfs_event_loop_longest_stall_seconds", None] == 1.5
    assert values["scoutfs_free_bytes", "metadata"] == 65536
    moved = {s.labels["direction"]: s.value for m in parsed for s in m.samples if s.name == "scoutfs_io_bytes_total"}
    assert moved == {"read": 11, "write": 12}
    assert values["scoutfs_last_commit_timestamp_seconds", None] == 990
    assert (values["scoutfs_quorum_slots", None], values["scoutfs_quorum_members", None]) == (1, 0)
    assert values["scoutfs_quorum_late_heartbeats_total", None] == 5
    assert (values["scoutfs_last_fence_age_seconds", None], values["scoutfs_node_stall_seconds", None]) == (20, 7)
    mounted = {s.labels["mountpoint"] for m in parsed for s in m.samples if "mountpoint" in s.labels}
    assert mounted == {'/mnt/"a"\n'}


def test_unknown_volumes_share_one_state() -> None:
    """Two samples with the same name must differ in their labels."""
    mounts = [LocalNodeState(directory, f"{directory}: killed") for directory in ("/a", "/b")]
    found = families([judge(None, None, (mount,), Thresholds()) for mount in mounts])
    samples = [(sample.name, tuple(sample.labels.values())) for metric in found for sample in metric.samples]
    assert sorted(samples) == [
        ("scoutfs_mount_up", ("", "/a")),
        ("scoutfs_mount_up", ("", "/b")),
        ("scoutfs_mounts", ()),
        ("scoutfs_status", ("",)),
    ]


def test_names_follow_the_conventions(complete: Families) -> None:
    for metric in complete:
        assert re.fullmatch(r"scoutfs(_[a-z]+)+", metric.name)
        assert metric.documentation.endswith(".")
        assert not re.search(r"_(ms|secs|kb|percent|count|total)$", metric.name), metric.name


def test_alerts_and_dashboard_use_existing_metrics(complete: Families) -> None:
    exported = {sample.name for metric in complete for sample in metric.samples}
    dashboard = json.loads((MONITORING / "grafana-dashboard.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    queries += [variable["query"] for variable in dashboard["templating"]["list"]]
    rules = re.findall(r"^ +expr: (.*)$", (MONITORING / "alerts.yml").read_text(), re.MULTILINE)
    assert len(queries) > 20
    assert len(rules) > 5
    used = set(re.findall(r"\bscoutfs_\w+", "\n".join([*queries, *rules])))
    assert used <= exported, used - exported


def test_the_dashboard_can_be_imported() -> None:
    dashboard = json.loads((MONITORING / "grafana-dashboard.json").read_text())
    assert dashboard["id"] is None
    assert re.fullmatch(r"[\w-]{1,40}", dashboard["uid"])
    ids = [panel["id"] for panel in dashboard["panels"]]
    assert len(set(ids)) == len(ids)
    sources = {panel["datasource"]["uid"] for panel in dashboard["panels"] if panel["type"] != "row"}
    assert sources == {"${datasource}"}, "the data source is a variable, because its name differs between sites"
    # Grafana asks for __inputs during the import; the other names must be variables of the dashboard or built in
    inputs = [*dashboard.get("__inputs", []), *dashboard["templating"]["list"]]
    known = {each["name"] for each in inputs} | {"__all", "__range", "__rate_interval"}
    assert set(re.findall(r"\$\{?(\w+)", json.dumps(dashboard))) <= known


def test_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in json.loads((MONITORING / "grafana-dashboard.json").read_text())["panels"]:
        at = panel["gridPos"]
        assert at["x"] + at["w"] <= 24, panel["title"]
        cells = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert taken.isdisjoint(cells), panel["title"]
        taken |= cells


def run_promtool(*words: str, directory: Path) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed")
    done = subprocess.run([promtool, *words], cwd=directory, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def panel_queries() -> list[tuple[str, str]]:
    """Titles of panels with their queries, as Grafana sends them for volume 1."""
    panels = json.loads((MONITORING / "grafana-dashboard.json").read_text())["panels"]
    values = {"$fsid": "1", "$instance": ".*", "$__rate_interval": "1m", "$__range": "1h"}
    return [
        (panel["title"], re.sub(r"\$\w+", lambda name: values[name[0]], target["expr"]))
        for panel in panels
        for target in panel.get("targets", [])
    ]


def test_queries_of_the_dashboard_are_valid(tmp_path: Path) -> None:
    rules = [{"record": f"query_{number}", "expr": query} for number, (_, query) in enumerate(panel_queries())]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    run_promtool("check", "rules", "rules.yml", directory=tmp_path)


HEALTHY = {
    'scoutfs_status{fsid="1"}': "0x60",
    'scoutfs_mount_leader{fsid="1", mountpoint="/a"}': "1x60",
    'scoutfs_mount_up{fsid="1", mountpoint="/a"}': "1x60",
    'scoutfs_mount_usable{fsid="1", mountpoint="/a"}': "1x60",
    'scoutfs_quorum_slots{fsid="1"}': "3x60",
    'scoutfs_quorum_members{fsid="1"}': "3x60",
    'scoutfs_fence_requests{fsid="1", mountpoint="/a", state="fenced"}': "1x60",
    'scoutfs_request_errors_total{fsid="1", mountpoint="/a", reason="damage"}': "2x60",
}
BROKEN = HEALTHY | {
    'scoutfs_status{fsid="1"}': "2x60",
    'scoutfs_mount_leader{fsid="1", mountpoint="/a"}': "0x60",
    'scoutfs_mount_usable{fsid="1", mountpoint="/a"}': "0x60",
    'scoutfs_mount_up{fsid="1", mountpoint="/fenced"}': "0x60",
    'scoutfs_quorum_members{fsid="1"}': "1x60",
    'scoutfs_fence_requests{fsid="1", mountpoint="/a", state="waiting"}': "1x60",
    'scoutfs_request_errors_total{fsid="1", mountpoint="/a", reason="damage"}': "2x30 4x30",
}
LEADER = 'scoutfs_mount_leader{fsid="1", mountpoint="/a"}'


@pytest.mark.parametrize(
    ("series", "leader", "values"),
    [(HEALTHY, (LEADER, 1), (0, 0, 0, 0, 0)), (BROKEN, ('{mountpoint="none"}', 0), (2, 2, 2, 1, 2))],
    ids=["healthy", "broken"],
)
def test_the_first_line_of_the_dashboard(
    series: dict[str, str], leader: tuple[str, int], values: tuple[int, ...], tmp_path: Path
) -> None:
    """No panel is empty on a healthy volume, and all panels tell if something is broken."""
    titles = ("State", "Missing members", "Failed mounts", "Not fenced", "Errors")
    expected = {"Leader": leader} | {title: ("{}", value) for title, value in zip(titles, values, strict=True)}
    queries = dict(panel_queries())
    checks = [
        {"expr": queries[title], "eval_time": "1h", "exp_samples": [{"labels": labels, "value": value}]}
        for title, (labels, value) in expected.items()
    ]
    inputs = [{"series": name, "values": samples} for name, samples in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    (tmp_path / "test.yml").write_text(json.dumps({"evaluation_interval": "1m", "tests": [test]}))
    run_promtool("test", "rules", "test.yml", directory=tmp_path)


def test_alert_rules() -> None:
    run_promtool("check", "rules", str(MONITORING / "alerts.yml"), directory=RULE_TESTS)
    run_promtool("test", "rules", "alerts-test.yml", directory=RULE_TESTS)


@pytest.fixture
def no_mounts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mountinfo").write_text("28 1 254:1 / / rw,relatime shared:1 - ext4 /dev/vda1 rw\n")
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", tmp_path / "mountinfo")


def test_a_file_for_node_exporter(no_mounts: None, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "scoutfs.prom"
    path.write_text("old")
    assert cli.main(["metrics", "--output", str(path)]) == 0
    assert path.read_text().splitlines()[-1] == "scoutfs_mounts 0.0"
    assert sorted(tmp_path.iterdir()) == [tmp_path / "mountinfo", path]
    assert cli.main(["metrics"]) == 0
    assert capsys.readouterr().out == path.read_text()
    assert cli.main(["metrics", "--output", str(tmp_path / "no" / "x.prom")]) == 1
    assert capsys.readouterr().err.endswith("no/x.prom: No such file or directory\n")


@pytest.mark.parametrize("address", ["9791", ":9791", "127.0.0.1:", "127.0.0.1:99999", "127.0.0.1:x"])
def test_bad_addresses(address: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        cli.main(["metrics", "--listen", address])
    assert ended.value.code == 64
    assert re.search("is not (ADDRESS:PORT|between 0 and 65535)", capsys.readouterr().err)


def test_plain_text_has_the_same_metrics(complete: Families) -> None:
    """The textfile collector of node_exporter reads only this older format."""
    text = generate_latest(Fixed(complete)).decode()
    assert "\n# TYPE scoutfs_lock_grants_total counter\n" in text
    assert "\n# TYPE scoutfs_intent_log_records_total counter\n" in text
    assert "# EOF" not in text
