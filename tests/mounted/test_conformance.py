"""A part of `scripts/conformance`: random operations on a file, and system calls compared with ext4."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.budget import SEED, budget, soak
from tests.conformance import posix
from tests.conformance.excluded import exclusions
from tests.conformance.fsstress import stress
from tests.conformance.fsx import Exerciser
from tests.mounted.cluster import Cluster
from tests.mounted.memory import memory_mount

OPERATIONS = budget(600, 1500)
FSX_RUNS = budget([(300, 5)], [(budget(300, 20_000), 2), (budget(300, 1_000_000), 50)])
FSX_TIMEOUT = budget(200, 14_400)
STEP = 53
"""One in this many calls runs; a prime number, so that all calls, paths and callers are covered over time."""


@soak
def test_a_file_returns_the_written_data(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "quorum_heartbeat_timeout_ms=2000", "wait=30")
    for seed, mapped in ((1, True), (2, False)):
        Exerciser([mount.directory / f"file{seed}"], seed, mapped=mapped).run(OPERATIONS)
    assert mount.read("errors") == ""
    mount.umount()


@soak
@pytest.mark.timeout(FSX_TIMEOUT + 120)
@pytest.mark.parametrize("fstat", [[], ["--fstat"]], ids=["without fstat", "with fstat"])
@pytest.mark.parametrize(("count", "switch_every"), FSX_RUNS)
@pytest.mark.slow
def test_two_nodes_return_the_same_file_contents(cluster: Cluster, count: int, switch_every: int, fstat: list[str]):
    volume = cluster.volume(1, loop=False)
    first = cluster.mount(volume, 0, "quorum_heartbeat_timeout_ms=2000", "wait=30")
    second = cluster.mount(volume, None, "wait=30")
    # a mapping with a wrong end would kill this process
    command = [sys.executable, "-m", "tests.conformance.fsx", "-N", str(count), "--seed", str(SEED), *fstat]
    command += ["--switch-every", str(switch_every)]
    files = [str(mount.directory / "file") for mount in (first, second)]
    done = subprocess.run([*command, *files], cwd=posix.PROJECT, capture_output=True, text=True, timeout=FSX_TIMEOUT)
    assert done.returncode == 0, done.stderr
    second.umount()
    first.umount()


@pytest.mark.real_kernel
@pytest.mark.slow
def test_a_completed_change_is_visible_through_all_nodes(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    first = cluster.mount(volume, 0, "quorum_heartbeat_timeout_ms=2000", "wait=30")
    second = cluster.mount(volume, None, "wait=30")
    command = [sys.executable, "-m", "tests.conformance.visibility", "--seconds", "1"]
    directories = [str(mount.directory) for mount in (first, second)]
    done = subprocess.run([*command, *directories], cwd=posix.PROJECT, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    second.umount()
    first.umount()


@pytest.mark.slow
def test_concurrent_changes_of_names_by_two_nodes_are_consistent(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    first = cluster.mount(volume, 0, "quorum_heartbeat_timeout_ms=2000", "wait=30")
    second = cluster.mount(volume, None, "wait=30")
    (first.directory / "top").mkdir()
    tops = [mount.directory / "top" for mount in (first, second)]
    assert stress(tops, processes=4, count=250, seed=1) == []
    assert (first.read("errors"), second.read("errors")) == ("", "")
    second.umount()
    first.umount()


def test_system_calls_have_the_same_results_as_on_the_host(tmp_path: Path):
    theirs = tmp_path / "theirs"
    theirs.mkdir()
    if os.stat(theirs).st_nlink != 2:
        pytest.skip("the filesystem of the host counts links of directories in its own way")
    with memory_mount(tmp_path / "ours") as mount:
        calls, found = posix.differences(mount.directory, theirs, STEP, timeout=200)
    assert calls > 100
    assert not {call: text for call, text in found.items() if not any(one.fits("posix", call) for one in exclusions())}
