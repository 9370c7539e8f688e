"""Two and three mounts show the same files, whichever way programs read and change them."""

from __future__ import annotations

import subprocess
import sys

import pytest

from scoutfs.mount.host import fuseblk
from tests.budget import SEED, budget, soak
from tests.conformance.posix import PROJECT
from tests.mounted.cluster import Cluster

BUDGET = budget(["--rounds", "30", "--longest-pause", "0.1"], ["--seconds", "900", "--longest-pause", "12"])
TIMEOUT = budget(280, 2400)


@soak
@pytest.mark.timeout(TIMEOUT + 120)
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("kind", ["fuse", "fuseblk"])
def test_all_ways_to_read_agree_with_the_model(cluster: Cluster, kind: str, count: int):
    if kind == "fuse":
        cluster.constants["scoutfs.mount.host.fuseblk.KNOWS_SYNCFS"] = False
    elif not fuseblk.is_supported():
        pytest.skip("mounts have the type fuseblk only from Linux 6.18 on")
    volume = cluster.volume(1, loop=False)
    mounts = [cluster.mount(volume, 0, "wait=30")]
    mounts += [cluster.mount(volume, None, "wait=30", name=f"client{number}") for number in range(1, count)]
    directories = [str(mount.directory) for mount in mounts]
    assert {entry.type for entry in cluster.mount_table() if entry.target in directories} == {f"{kind}.scoutfs"}

    seed = 100 * SEED + 10 * count + len(kind)
    command = [sys.executable, "-m", "tests.conformance.coherence", "--seed", str(seed), *BUDGET, *directories]
    done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, timeout=TIMEOUT)
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    assert [mount.read("errors") for mount in mounts] == [""] * count
