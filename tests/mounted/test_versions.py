"""Data versions and fdatasync through real mounts, when the host of a writer loses power."""

import mmap
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.api import Filesystem
from scoutfs.host.linux import punch_hole
from scoutfs.ioctl.client import MountedPath
from tests.mounted.cluster import Cluster
from tests.mounted.hosts import Hosts

SIZE = 8192


def test_release_refuses_a_file_that_differs_from_its_copy(cluster: Cluster):
    mount, tape = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30").directory, cluster.directory / "tape"
    (copies := tape / mount.relative_to("/")).mkdir(parents=True)
    for name, last in (("same", b"o"), ("other", b"N")):
        (mount / name).write_bytes(b"o" * SIZE)
        (copies / name).write_bytes(b"o" * (SIZE - 1) + last)
    words = ["scoutfs", "release", "--any-version", "--archive-dir", str(tape)]
    assert "the copy differs" in cluster.run(*words, str(mount / "other"), check=False).stderr
    cluster.run(*words, str(mount / "same"))
    offline = [cluster.run("scoutfs", "stat", "-s", "offline_blocks", str(mount / n)).stdout for n in ("same", "other")]
    assert offline == ["2\n", "0\n"]


def test_stores_to_a_mapping_change_the_version_once_they_are_written_back(cluster: Cluster):
    path = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30").directory / "file"
    path.write_bytes(bytes(SIZE))
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping, MountedPath(path) as asked:
        versions = set()
        for mapping[0] in b"123":
            mapping.flush()
            versions.add(asked.attributes()["data_version"])
    assert len(versions) == 3


def test_syncs_that_need_a_commit(cluster: Cluster):
    def on_disk(field: str) -> object:
        with Filesystem.open(volume.device) as files:
            return getattr(files.resolve("/file"), field)

    path = cluster.mount(volume := cluster.volume(1, loop=False), 0, "wait=30").directory / "file"
    with open(fd := os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o644), "wb"):
        for _ in range(3):
            os.pwrite(fd, bytes(SIZE), 0)
        os.fchmod(fd, 0o600)
        os.pwrite(fd, b"secret", 0)
        assert on_disk("mode") == 0o100600
        punch_hole(fd, 0, SIZE)
        assert on_disk("online_blocks") == 0


@pytest.mark.slow
def test_synced_overwrites_survive_under_a_version_that_was_never_reported(make_hosts: Callable[..., Hosts]):
    def version(path: Path) -> str:
        return hosts.clusters[leader].run("scoutfs", "stat", "-s", "data_version", str(path)).stdout.strip()

    def release(path: Path, version: str) -> subprocess.CompletedProcess[str]:
        return hosts.clusters[leader].run("scoutfs", "release", "-V", version, str(path), check=False)

    hosts = make_hosts("h")
    leader, writer, _ = hosts.start()
    here, there = (hosts.mounts[nr].directory for nr in (leader, writer))
    ways = {"fdatasync": ["conv=notrunc,fdatasync"], "dsync": ["oflag=dsync"], "direct": ["oflag=dsync,direct"]}
    told = {}
    for name in ways:
        (there / name).write_bytes(b"o" * SIZE)
        told[name] = version(there / name)
    for name, options in ways.items():
        for byte in b"1N":  # the first one commits
            command = ["dd", f"of={there / name}", f"bs={SIZE}", "iflag=fullblock", "conv=notrunc", *options]
            subprocess.run(command, input=bytes([byte]) * SIZE, check=True, timeout=60)
    # a sync counts for the writes of all nodes
    with (here / "log").open("wb") as log:
        (there / "log").write_bytes(b"entry")
        os.fdatasync(log.fileno())
        hosts[writer].power_off()
    assert (here / "log").read_bytes() == b"entry"
    for name in ways:
        assert (here / name).read_bytes() == b"N" * SIZE
        assert release(here / name, told[name]).returncode == 1
        assert release(here / name, version(here / name)).returncode == 0
