"""`scoutfs trim` on block devices that mounts have used."""

from __future__ import annotations

import os
import random

from tests.mounted.cluster import Cluster

MIB = 1 << 20


def test_the_files_behind_loop_devices_shrink_after_the_unmount(cluster: Cluster):
    volume = cluster.volume(1, devices=2)
    mount, contents = cluster.mount(volume, 0, "wait=20"), random.Random(1).randbytes(MIB + 5)
    for number in range(12):
        (mount.directory / str(number)).write_bytes(contents)
    cluster.run("scoutfs", "sync", str(mount.directory))
    for number in range(12):
        if number % 4:
            (mount.directory / str(number)).unlink()
    command, image = ("scoutfs", "trim", str(volume.metadev), volume.device), cluster.directory / "v1.img"
    refused = cluster.run(*command, check=False)
    assert (refused.returncode, "in use" in refused.stderr) == (1, True)
    mount.umount()
    assert image.stat().st_blocks * 512 > 12 * MIB
    cluster.run(*command)
    assert image.stat().st_blocks * 512 < 4 * MIB
    mount = cluster.mount(volume, 0, "wait=20")
    (mount.directory / "new").write_bytes(contents)
    assert [(mount.directory / name).read_bytes() for name in os.listdir(mount.directory)] == [contents] * 4
