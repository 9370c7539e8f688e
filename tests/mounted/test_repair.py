"""A repaired volume mounts for writing, and works."""

import os
import random
from pathlib import Path

import pytest

from scoutfs.format.superblock import SuperBlock
from tests.budget import SEED, budget, soak
from tests.conformance.fsx import Exerciser
from tests.mounted.cluster import Cluster
from tests.mounted.journal import Program
from tests.mounted.test_writing import FAST, assert_undamaged, described, run

LARGE, SUPER = 65536, 65536
STEPS = budget(250, 5000)
"""Random operations of each workload on the repaired volume."""
UNUSED_SLOT = (17 + 5) * 4096


def _spoil(device: str) -> None:
    """Overwrite the roots of the log trees and of free space."""
    with open(device, "r+b") as file:
        file.seek(SUPER)
        raw = SuperBlock.parse(file.read(4096)).raw
        for root in (raw.logs_root, raw.data_alloc.root, raw.meta_alloc[0].root):
            file.seek(root.ref.blkno * LARGE)
            file.write(random.Random(1).randbytes(LARGE))


@soak
@pytest.mark.slow
def test_a_repaired_volume_works(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, *FAST)
    top = mount.directory / "top"
    run("cp", "-a", Path(__file__).parent, top)
    os.setxattr(top / "cluster.py", "scoutfs.srch.name", b"value")
    before = described(top)
    with open(volume.device, "r+b") as file:
        file.seek(UNUSED_SLOT)
        file.write(bytes(4096))
    refused = cluster.run("fsck.scoutfs", "-y", volume.device, timeout=150.0, check=False)
    assert (refused.returncode, "is recorded as mounted: unmount" in refused.stdout) == (4, True), refused.stdout
    refused = cluster.run("fsck.scoutfs", "-y", "--offline", volume.device, check=False)
    assert (refused.returncode, "in use by a live mount" in refused.stderr) == (8, True), refused.stderr
    mount.umount()
    _spoil(volume.device)
    found = cluster.run("fsck.scoutfs", volume.device, timeout=150.0, check=False)
    assert found.returncode == 4, found.stdout
    repaired = cluster.run("fsck.scoutfs", "-y", "--merge-all-leaves", volume.device, timeout=150.0, check=False)
    assert repaired.returncode == 1, repaired.stdout + repaired.stderr
    assert_undamaged(volume)
    mount = cluster.mount(volume, 0, *FAST)
    top = mount.directory / "top"
    assert described(top) == before
    run("cp", "-a", top, mount.directory / "copy")
    run("diff", "-r", top, mount.directory / "copy")
    run("rm", "-r", top)
    program = Program(mount.directory / "work", "after a repair")
    program.top.mkdir()
    program.run(lambda: program.steps == STEPS)
    program.compare()
    Exerciser([mount.directory / "fsx"], SEED).run(STEPS)
    assert mount.read("errors") == ""
    mount.umount()
    assert_undamaged(volume)
