"""The limits that docs/reference/limits.md describes, and its advice."""

import fcntl
import os

import pytest

from tests.mounted.cluster import Cluster


def test_the_limits_match_the_guide(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    first, second = (cluster.mount(volume, slot, "wait=30").directory for slot in (0, None))

    assert not (second / "lock").exists()
    (first / "lock").touch(exist_ok=False)
    held, beside, elsewhere = (os.open(directory, os.O_RDONLY) for directory in (first, first, second))
    try:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(BlockingIOError):
            fcntl.flock(beside, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with pytest.raises(BlockingIOError):
            fcntl.flock(elsewhere, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        for fd in (held, beside, elsewhere):
            os.close(fd)
    with pytest.raises(FileExistsError):
        (second / "lock").open("x")
