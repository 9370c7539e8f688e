"""The report on files for which hosts contend, on real mounts."""

import fcntl
import json
import os

import pytest

from tests.mounted.archive.site import Site
from tests.mounted.cluster import Cluster, wait_until


@pytest.mark.real_kernel
def test_locks_names_the_contended_paths_and_the_remedy(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    mounts = [cluster.mount(volume, slot, "wait=30") for slot in (0, None)]
    here = mounts[0].directory
    names = ["secret/one", "secret/two\x1b"]
    for name in (*names, "quiet/file"):
        (here / name).parent.mkdir(exist_ok=True)
        (here / name).touch()
    assert cluster.run("scoutfs", "locks", str(here)).stdout == ""

    def is_contended() -> bool:
        for mount, name in zip(mounts, names):
            (mount.directory / name).write_bytes(b"data")
        return bool(json.loads(mounts[0].read("metrics"))["locks"]["contended"])

    wait_until(is_contended, "contention")
    paths = [f"{here}/secret/one", f"{here}/secret/two\\033"]
    found = json.loads(cluster.run("scoutfs", "locks", "--json", str(here)).stdout)
    assert [lock["paths"] for lock in found["contended"]] == [paths]
    text = cluster.run("scoutfs", "locks", str(here / "quiet")).stdout
    assert all(part in text for part in (*paths, "one host", "cp -a"))
    assert "scoutfs locks" in cluster.run("scoutfs", "status", str(here), check=False).stdout
    assert "secret" not in mounts[0].read("metrics"), "every user can read the metrics"


@pytest.mark.real_kernel
def test_the_locks_of_the_archiver_are_listed_only_on_request(cluster: Cluster):
    site = Site(cluster).init()

    def listed(*options: str) -> set[int]:
        found = json.loads(cluster.run("scoutfs", "locks", "--json", *options, str(site.root)).stdout)
        return {lock["ino"] for lock in found["locks"]}

    with (site.root / ".scoutfs-archive/service").open() as own, (site.root / "service").open("w") as other:
        for file in own, other:
            fcntl.flock(file, fcntl.LOCK_EX)
        own_ino, other_ino = (os.fstat(file.fileno()).st_ino for file in (own, other))
        assert (listed(), listed("--all")) == ({other_ino}, {own_ino, other_ino})
