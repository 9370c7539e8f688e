"""The report on files for which hosts contend, on real mounts."""

import json

import pytest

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
