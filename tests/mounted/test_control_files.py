"""`.scoutfs` through Linux and pyfuse3, on a node that has no leader."""

import json
import os
import signal
import sys

from scoutfs.counters import COUNTER_NAMES
from tests.mounted.cluster import Cluster, wait_until

CROWD = """
import os, sys, threading

def read_on():
    file = os.open(sys.argv[1], os.O_RDONLY)
    while True:
        os.pread(file, 1 << 20, 0)

for _ in range(50):
    threading.Thread(target=read_on).start()
print("started", flush=True)
"""


def test_the_status_is_read_while_a_crowd_reads_and_is_killed(cluster: Cluster) -> None:
    mount = cluster.mount(cluster.volume(3, loop=False), 0)
    # Each read of this file waits for the device.
    crowd = cluster.start(sys.executable, "-c", CROWD, str(mount.control("volume_options/data_alloc_zone_blocks")))
    assert crowd.stdout.readline() == "started\n"
    for _ in range(5):
        assert mount.status["quorum_slot_nr"] == "0"
    crowd.kill()
    assert crowd.wait(20) == -signal.SIGKILL
    assert not mount.is_leader
    assert mount.read("errors") == ""
    mount.umount()


def test_a_write_that_waits_for_a_leader_ends_with_its_caller(cluster: Cluster) -> None:
    mount = cluster.mount(cluster.volume(3, loop=False), 0)
    option = mount.control("volume_options/data_alloc_zone_blocks")
    writer = cluster.start("sh", "-c", f"echo 4194304 >{option}")
    wait_until(lambda: "write(" in mount.read("requests"), "the blocked write")
    writer.kill()
    assert writer.wait(20) == -signal.SIGKILL
    assert (mount.read("requests"), mount.read("errors")) == ("", "")
    mount.umount()


def test_one_large_read_returns_a_whole_file_and_listings_agree_with_stat(cluster: Cluster) -> None:
    mount = cluster.mount(cluster.volume(3, loop=False), 0)
    with mount.control("metrics").open("rb", buffering=0) as file:
        assert "requests" in json.loads(file.read(16 << 20))
    with os.scandir(mount.control("counters")) as entries:
        numbers = [(entry.inode(), entry.stat().st_ino) for entry in entries]
    assert len(set(numbers)) == len(numbers) == len(COUNTER_NAMES)
    assert all(listed == found >= 1 << 63 for listed, found in numbers)
    mount.umount()
