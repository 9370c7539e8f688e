"""Memory limits of cgroups, in a directory that stands in for their filesystem."""

import os
from pathlib import Path

import pytest

from scoutfs.host import memory
from scoutfs.host.memory import cgroup_limits, usable_memory
from scoutfs.host.mount_table import MountEntry


def mounted(target: Path, type: str, files: dict[str, object], root: str = "/", options: str = "rw") -> MountEntry:
    for name, value in files.items():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_text(f"{value}\n")
    return MountEntry(1, "0:1", root, str(target), type, type, options)


def test_version_2_with_ancestors(tmp_path: Path) -> None:
    files = {"a/b:c/memory.max": "max", "a/b:c/memory.high": 300, "a/memory.max": 200, "other/memory.max": 1}
    assert sorted(cgroup_limits("0::/a/b:c\n", [mounted(tmp_path, "cgroup2", files)])) == [200, 300]


def test_version_1_in_a_container_that_mounts_only_its_subtree(tmp_path: Path) -> None:
    files = {"memory.limit_in_bytes": 200, "job/memory.limit_in_bytes": 300, "other/memory.limit_in_bytes": 1}
    mounts = [
        mounted(tmp_path / "memory", "cgroup", files, "/docker/1", "rw,memory"),
        mounted(tmp_path / "cpu", "cgroup", {"memory.limit_in_bytes": 2}, "/docker/1", "rw,cpu"),
        mounted(tmp_path / "unified", "cgroup2", {}),
    ]
    assert sorted(cgroup_limits("4:memory:/docker/1/job\n1:cpu:/docker/1/other\n0::/\n", mounts)) == [200, 300]


@pytest.mark.parametrize(("cgroups", "root"), [("0::/../a\n", "/"), ("0::/a\n", "/b"), ("garbage", "/"), ("", "/")])
def test_a_cgroup_that_no_mount_shows_has_no_limit(tmp_path: Path, cgroups: str, root: str) -> None:
    assert not list(cgroup_limits(cgroups, [mounted(tmp_path, "cgroup2", {"memory.max": 1}, root)]))


def test_the_lowest_limit_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "cgroup_limits", lambda *_: [2**63 - 4096])
    assert 64 << 20 < usable_memory() <= os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    monkeypatch.setattr(memory, "cgroup_limits", lambda *_: [2**63 - 4096, 5000])
    assert usable_memory() == 5000


@pytest.mark.parametrize(("usable", "limit"), [(None, 64), (8 << 30, 64), (512 << 20, 32), (256 << 20, 16), (1, 16)])
def test_limits_shrink_with_the_memory(monkeypatch, usable: int | None, limit: int):
    monkeypatch.setattr(memory, "_memory_at_start", lambda: usable)
    assert memory.scaled(64) == limit
