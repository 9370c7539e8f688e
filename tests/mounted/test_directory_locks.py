"""Locks of flock(2) on directories, on real mounts (spec 07 §8.5)."""

import contextlib
import fcntl
import os
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from scoutfs.format.ioctl import O_IOCTLS
from tests.mounted.cluster import Cluster, Mount, at_once, wait_until

_OF_TMPFILES = os.O_DIRECTORY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_NOATIME


@pytest.fixture
def mounts(cluster: Cluster) -> list[Mount]:
    """Two nodes of a volume with the directory `d`."""
    volume = cluster.volume(1, loop=False)
    made = [cluster.mount(volume, slot, "wait=60") for slot in (0, None)]
    (made[0].directory / "d").mkdir()
    return made


@contextlib.contextmanager
def opened(path: Path, flags: int = 0) -> Iterator[int]:
    fd = os.open(path, flags)
    try:
        yield fd
    finally:
        os.close(fd)


def is_free(path: Path, flags: int = 0) -> bool:
    with opened(path, flags) as fd:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


def increment(directory: Path, rounds: int) -> None:
    for _ in range(rounds):
        with opened(directory) as fd:
            fcntl.flock(fd, fcntl.LOCK_EX)
            (directory / "count").write_text(str(int((directory / "count").read_text()) + 1))


def test_a_lock_on_a_directory_excludes_the_other_node(mounts: list[Mount]) -> None:
    for name in ("d", "."):
        here, there = (mount.directory / name for mount in mounts)
        for flags in (0, os.O_DIRECTORY, _OF_TMPFILES):
            with opened(here, flags) as fd:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                assert not is_free(there, flags)
                assert os.listdir(there) == os.listdir(fd)
                fcntl.flock(fd, fcntl.LOCK_UN)
                assert is_free(there, flags)
                fcntl.flock(fd, fcntl.LOCK_SH)
                assert not is_free(there, flags)
            assert is_free(there, flags)
            assert is_free(here, flags)

    paths = [mount.directory / "d" for mount in mounts]
    (paths[0] / "count").write_text("0")
    at_once(*(partial(increment, path, 25) for path in paths * 2))
    assert (paths[0] / "count").read_text() == "100"
    assert [mount.read("errors") for mount in mounts] == ["", ""]


def test_listings_stay_cached(mounts: list[Mount]) -> None:
    directory = mounts[0].directory / "d"
    os.listdir(directory)
    os.listdir(directory)
    before = mounts[0].request_counts()["readdir"]
    os.listdir(directory)
    with opened(directory) as fd:
        os.listdir(fd)
    assert mounts[0].request_counts()["readdir"] == before


def test_listings_and_our_tools_leave_the_token_alone(mounts: list[Mount]) -> None:
    here, there = (mount.directory / "d" for mount in mounts)
    with opened(here) as fd, os.scandir(there), opened(there, O_IOCTLS):
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.parametrize("end", ["umount", "kill"])
def test_a_guard_does_not_outlast_its_mount(mounts: list[Mount], end: str) -> None:
    leader, client = mounts
    with opened(leader.directory / "d") as fd:
        fcntl.flock(fd, fcntl.LOCK_EX)
        if end == "umount":
            assert subprocess.run(["flock", "-n", client.directory / "d", "true"], timeout=60).returncode == 1
            client.umount()
        else:
            with opened(client.directory / "d"):
                client.kill()
                wait_until(client.processes_gone, "the end of the node")
    wait_until(client.processes_gone, "the end of the node")
