"""Block devices for benchmarks: loop devices with direct I/O, over image files or over a modeled storage array."""

import os
import subprocess
from pathlib import Path

from tests.mounted.cluster import Cluster, wait_until

LATENCY_US = 500
"""Microseconds that the array adds to each read and write."""


def direct_loop(cluster: Cluster, image: Path) -> str:
    """Return a loop device that bypasses the page cache of `image`."""
    device = cluster.loop(image)
    cluster.run("losetup", "--direct-io=on", device)
    return device


def array_disk(cluster: Cluster, image: Path) -> str:
    """Return a device of the array (see array.c) that starts with the contents of `image`, and never changes that file.

    The device lasts as long as the cluster.
    """
    return shared_array_disk(cluster, image, 1)[0]


def shared_array_disk(cluster: Cluster, image: Path, hosts: int, slowdown: int = 1) -> list[str]:
    """Do the same as `array_disk`, but return a device for each host.  `slowdown` multiplies all delays."""
    program = cluster.directory / "array"
    if not program.exists():
        flags = cluster.run("pkg-config", "--cflags", "--libs", "fuse3").stdout.split()
        cluster.run("cc", "-O2", "-o", str(program), str(Path(__file__).with_name("array.c")), *flags)
    mount_point = cluster.directory / f"array-{image.name}"
    mount_point.touch()
    # Not `cluster.start`, whose processes are killed first.  This one exits when the loop devices are detached.
    delays = str(LATENCY_US * slowdown), str(slowdown)
    subprocess.run(["setsid", "--fork", program, image, *delays, mount_point], check=True, timeout=30)
    wait_until(lambda: mount_point.stat().st_size, "the mount of the array")
    try:
        return [direct_loop(cluster, mount_point) for _ in range(hosts)]
    finally:
        cluster.run("umount", "--lazy", str(mount_point))


def transferred_kib(device: str) -> tuple[float, float]:
    """Return the KiB that have been read from a block device, and those written to it."""
    fields = Path("/sys/block", os.path.basename(device), "stat").read_text().split()
    return int(fields[2]) / 2, int(fields[6]) / 2
