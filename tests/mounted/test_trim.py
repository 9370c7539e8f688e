"""`fstrim` on mounts, and `scoutfs trim` on block devices that mounts have used."""

import os
import random
import re
import subprocess

from tests.conformance.coherence.syscalls import PUNCH_HOLE, fallocate
from tests.mounted.cluster import Cluster

MIB = 1 << 20


def test_loop_device_backing_files_shrink_after_the_unmount(cluster: Cluster):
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


def test_fstrim_on_one_node_discards_space_freed_by_another(cluster: Cluster):
    volume = cluster.volume(1, devices=2)
    writer, trimmer = (cluster.mount(volume, slot, "wait=20").directory for slot in (0, None))
    contents, image = random.Random(1).randbytes(12 * MIB), cluster.directory / "v1.img"
    with open(writer / "disk", "wb", buffering=0) as file:
        file.write(contents)
        os.fsync(file)
        fallocate(file.fileno(), PUNCH_HOLE, MIB, 10 * MIB)
    cluster.run("scoutfs", "sync", str(writer))
    (writer / "next").touch()  # in the next transaction, which has returned the freed blocks
    assert image.stat().st_blocks * 512 > 12 * MIB
    done = subprocess.run(["fstrim", "-v", trimmer], capture_output=True, text=True, check=True, timeout=120)
    assert int(re.findall(r"(\d+) bytes", done.stdout)[0]) >= 10 * MIB
    assert image.stat().st_blocks * 512 < 3 * MIB
    assert (trimmer / "disk").read_bytes() == contents[:MIB] + bytes(10 * MIB) + contents[11 * MIB :]
