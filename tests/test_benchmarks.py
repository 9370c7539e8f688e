"""Parts of the benchmarks that need neither root nor an idle machine."""

import importlib
import json
import runpy
import shutil
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from scoutfs.tools import fsck
from scoutfs.tools.offline import mkfs


@pytest.fixture(autouse=True)
def _bench_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "scripts/bench")


def test_a_volume_built_offline_passes_fsck(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    large_tree = importlib.import_module("large_tree")
    monkeypatch.setattr(large_tree, "PER_PROJECT", 200)
    monkeypatch.setattr(large_tree, "_DIRECTORIES", (b"set-0", b"set-1"))
    meta, data = tmp_path / "meta", tmp_path / "data"
    for image in meta, data:
        with image.open("wb") as file:
            file.truncate(160 << 30)
    assert mkfs.main(["-q", "-Q", "0,127.0.0.1,23450", str(meta), str(data)]) == 0
    large_tree.build(data, meta, 600, owner=1000)
    assert fsck.main(["-n", str(meta), str(data)]) == 0
    # the root, and three projects with two directories each
    assert f"no damage found ({1 + 3 * 3 + 600} inodes" in capsys.readouterr().out


def _size_run(commit: str, values: dict[int, float]) -> dict[str, Any]:
    fields = {"what": "mount", "unit": "s", "target": None, "ok": True}
    rows = [fields | {"files": files, "value": value} for files, value in values.items()]
    return {"title": "Large volumes", "date": "2000-01-01", "commit": commit, "host": "a host", "rows": rows}


def test_sizes_that_were_measured_separately_share_one_chart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    documents = importlib.import_module("documents")
    first = documents.merged(None, _size_run("first", {10**4: 11, 10**7: 77}))
    both = documents.merged(first, _size_run("second", {10**4: 22, 10**5: 55}))
    results = tmp_path / "results.json"
    results.write_text(json.dumps(json.loads(documents.RESULTS.read_text()) | {"size": both}))
    monkeypatch.setattr(documents, "RESULTS", results)
    generated = documents.generated()
    labels = [text.strip() for text in ElementTree.fromstring(generated[documents.SIZE_CHART]).itertext()]
    assert [label for label in labels if label.isdigit()] == ["22", "55", "77"]
    page = generated[documents.TOP / "docs/performance.md"]
    assert all(text in page for text in ("`first`", "`second`", "(bench/size.svg)"))


def test_the_rates_of_images_reach_the_proxmox_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    documents = importlib.import_module("documents")
    fields = {"work": "reads", "target": None}
    rows = [fields | {"images": 1, "ours": 10, "other": 20}, fields | {"images": 4, "ours": 30, "other": 40}]
    run = {"title": "Disk images", "date": "2000-01-01", "commit": "first", "host": "a host", "rows": rows}
    results = tmp_path / "results.json"
    results.write_text(json.dumps(json.loads(documents.RESULTS.read_text()) | {"images": run}))
    monkeypatch.setattr(documents, "RESULTS", results)
    page = documents.generated()[documents.TOP / "docs/how-to/proxmox.md"]
    assert "|Per second|1 image|raw device|4 images|raw device|\n" in page
    assert "|reads|10|20|30|40|\n" in page


def test_programs_reach_the_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    documents = importlib.import_module("documents")
    speeds = {"ours": 100, "other": 400, "value": 0.25, "target": None}
    fields = speeds | {"count": 200, "per": "file", "requests": 7, "commits": 0.5}
    rows = [fields | {"what": "stat : ext4"}]
    run = {"title": "Everyday programs", "date": "2000-01-01", "commit": "first", "host": "a host", "rows": rows}
    results = tmp_path / "results.json"
    results.write_text(json.dumps(json.loads(documents.RESULTS.read_text()) | {"daily": run}))
    monkeypatch.setattr(documents, "RESULTS", results)
    generated = documents.generated()
    assert "|stat|2,000|500|0.25|200|file|7|0.5|\n" in generated[documents.TOP / "docs/performance.md"]


def test_the_peers_reach_the_tables_and_the_chart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    documents = importlib.import_module("documents")
    results = {name: part for name, part in json.loads(documents.RESULTS.read_text()).items() if "peers" not in name}
    rates = {
        "guests": {"GFS2": 400, "NFS": 50, "ScoutFS": 100},
        "containers": {"GlusterFS": 0, "MooseFS": 100, "ceph-fuse": 20, "ScoutFS": 300},
    }
    for hosts, systems in rates.items():
        for system, rate in systems.items():
            rows = [{"what": "turns", "value": rate, "target": None, "hosts": hosts, "system": system}]
            results[f"peers-{system}-{hosts}"] = {"date": "2000-01-01", "commit": "first", "host": "a", "rows": rows}
    (tmp_path / "results.json").write_text(json.dumps(results))
    monkeypatch.setattr(documents, "RESULTS", tmp_path / "results.json")
    generated = documents.generated()
    page = generated[documents.TOP / "docs/performance.md"]
    assert "|ScoutFS|GFS2|NFS|\n|---|--:|--:|--:|\n|turns|100|400|50|\n" in page
    assert "|turns|300|stale|100|20|\n" in page
    labels = ElementTree.fromstring(generated[documents.CHART]).itertext()
    assert [label[:-1] for label in labels if label.endswith("\N{MULTIPLICATION SIGN}")] == ["0.25", "2", "3"]


def test_a_run_can_be_limited_to_our_columns_and_resumed() -> None:
    chosen = runpy.run_path(str(Path(__file__).parents[1] / "scripts/bench/run"))["chosen"]
    assert chosen(["peers-scoutfs", "read"]) == ["peers-scoutfs-guests", "peers-scoutfs-containers", "read"]
    assert chosen(["peers-scoutfs"], {"peers-scoutfs-guests"}) == ["peers-scoutfs-containers"]
    assert chosen(["re"]) == []


def test_a_read_that_misses_a_write_is_noticed(tmp_path: Path) -> None:
    comparison = importlib.import_module("comparison")
    here, there = tmp_path / "here", tmp_path / "there"
    comparison.turn([here, here], 0)
    shutil.copy(here, there)
    with pytest.raises(comparison.StaleRead):
        comparison.turn([here, there], 2)
