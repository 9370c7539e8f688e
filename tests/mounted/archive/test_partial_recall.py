"""Real programs that read parts of offline files, on the archiver's host and on another one."""

import mmap
import os
import subprocess
from functools import partial
from pathlib import Path
from random import Random

import pytest

from scoutfs.api import MountedVolume
from scoutfs.files.data.extents import DataExtent
from tests.mounted.archive.site import MIB, Site, inode_of, read
from tests.mounted.cluster import Cluster, at_once, wait_until
from tests.mounted.test_birth_times import LINUX

pytestmark = pytest.mark.slow


def extents_of(path: Path) -> list[DataExtent]:
    with MountedVolume(path.parent) as volume:
        return list(volume.extents(path.stat().st_ino))


def allocated(path: Path) -> int:
    """Return the bytes that a file takes on the device, including preallocated ones."""
    return sum(it.length for it in extents_of(path) if it.blkno) * 4096


@pytest.mark.parametrize("is_remote", [False, True], ids=["local", "remote"])
def test_a_reader_gets_its_range_and_a_writer_the_whole_file(cluster: Cluster, is_remote: bool):
    site = Site(cluster).init()
    path, data = site.file("film", 40 * MIB + 1, "release")
    site.serve()
    seen = cluster.mount(site.volume, None, "wait=60").directory / path.name if is_remote else path
    with seen.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
        assert os.pread(file.fileno(), 100, 5) == data[5:105]
        assert mapping[30 * MIB + 77] == data[30 * MIB + 77]
    direct = ["dd", f"if={seen}", "iflag=direct", "bs=1M", "skip=20", "count=1", "status=none"]
    assert subprocess.check_output(direct, timeout=100) == data[20 * MIB : 21 * MIB]
    listed = site.listed(path)
    assert (listed["state"], listed["online_bytes"], allocated(path)) == ("partial", 3 * MIB, 3 * MIB)
    site.archive("release", path)
    assert site.listed(path) == listed | {"state": "offline", "online_bytes": 0}
    with seen.open("r+b") as file:
        assert os.pread(file.fileno(), 1, 0) == data[:1]
        assert allocated(path) == (MIB if LINUX >= (6, 6) else 40 * MIB + 4096)
        os.pwrite(file.fileno(), data[:1], 0)
        assert not inode_of(path).offline_blocks
    assert read(seen) == data


def test_random_readers_split_a_file_at_most_once_per_mib(cluster: Cluster):
    def read_at_random(root: Path, seed: int) -> None:
        with (root / path.name).open("rb") as file:
            for offset in Random(seed).sample(range(len(data)), 6):
                assert os.pread(file.fileno(), 5000, offset) == data[offset : offset + 5000]

    site = Site(cluster).init()
    path, data = site.file("image", 64 * MIB, "release")
    other = cluster.mount(site.volume, None, "wait=60")
    site.serve()
    at_once(*(partial(read_at_random, root, seed) for seed, root in enumerate([site.root, other.directory] * 2)))
    assert site.state(path) == "partial"
    assert all(it.start % 256 == 0 for it in extents_of(path) if it.offline and not it.blkno)
    site.archive("verify", site.root)
    cluster.umount_all([site.mount, other])
    cluster.run("fsck.scoutfs", "-n", str(site.volume.metadev), site.volume.device)
    path = cluster.mount(site.volume, 0, "wait=60").directory / path.name
    site.archive("release", path)
    assert len(extents_of(path)) == 1


def test_files_that_another_node_uses_are_released_last(cluster: Cluster):
    site = Site(cluster, size="100M").init("copy-after=1s")
    other = cluster.mount(site.volume, None, "wait=60")
    paths = [site.file(f"f{number}", 4 * MIB)[0] for number in range(6)]
    for age, path in enumerate(paths, 1):
        os.truncate(path, 4 * MIB)  # frees preallocated blocks
        os.utime(path, (age, age))
    site.archive("copy", site.root)
    read(other.directory / "f1")
    with open(os.open(other.directory / "f0", os.O_RDONLY | os.O_NOATIME), "rb"):
        site.archive("set", site.root, "release-above=20%", "release-to=14%")
        site.serve()
        wait_until(lambda: site.status()["files"]["offline"] == 3, "the release", 60)
    assert [path for path in paths if inode_of(path).offline_blocks] == paths[2:5]


def test_a_file_that_does_not_fit_can_be_read(cluster: Cluster):
    site = Site(cluster, size="48M").init()
    path, data = site.file("film", 36 * MIB, "release")
    site.file("filler", 32 * MIB, "skip")
    site.serve()
    is_same = read(path) == data
    assert is_same
