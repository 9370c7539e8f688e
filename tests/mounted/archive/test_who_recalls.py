"""The recalled bytes by user and program, in the status and the metrics of every node."""

import sys

from tests.mounted.archive.site import MIB, Site, read
from tests.mounted.cluster import Cluster, wait_until

READER = r"""
import ctypes, os, sys, threading
def read():
    ctypes.CDLL(None).prctl(15, b"worker")
    file.read()
file = open(sys.argv[1], "rb")
ctypes.CDLL(None).prctl(15, b'a"\\\n\x1b\xff')
os.setuid(54321)
threading.Thread(target=read).start()
"""


def test_a_node_without_a_service_shows_the_recalls_of_the_cluster(cluster: Cluster):
    site = Site(cluster).init()
    cluster.constants["scoutfs.archive.jobs.recall_meter.NOTE_INTERVAL"] = 0.2
    other = cluster.mount(site.volume, None, "wait=60")
    for size in 1, 2, 4, 8:
        site.file(str(size), size * MIB, "release")
    assert site.status()["recalled_bytes"] == 0
    service = site.serve(other)
    cluster.run(sys.executable, "-Sc", READER, str(site.root / "8"))
    read(other.directory / "4")
    wait_until(lambda: site.status()["recalled_bytes"] == 12 * MIB, "the count", 60)
    service.kill()
    site.archive("recall", other.directory / "2", site.root / "1")

    found = site.status()
    assert found["recalled_by_user"] == [
        {"uid": 54321, "user": "54321", "bytes": 8 * MIB},
        {"uid": 0, "user": "root", "bytes": 7 * MIB},
    ]
    for command in ("archive", "status"), ("status",):
        text = cluster.run("scoutfs", *command, str(site.root), check=False).stdout
        assert "15 MiB in the last hour" in text
        assert r'programs: a"\??? (8 MiB), cat (4 MiB), scoutfs (3 MiB)' in text
    assert r'program="a\"\\???"} 8.388608e+06' in cluster.run("scoutfs", "metrics", str(other.directory)).stdout
