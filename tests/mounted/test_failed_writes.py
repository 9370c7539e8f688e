"""The pages of a cached write that fails (kernel-caches §8)."""

import errno
import mmap
import os

import pytest

from tests.mounted.cluster import Cluster, Mount, wait_until
from tests.mounted.test_ioctls import refusal, scoutfs


@pytest.fixture
def mounts(cluster: Cluster) -> list[Mount]:
    """Two mounts of a new volume, because quotas would affect the next test."""
    volume = cluster.volume(1, loop=False)
    return [cluster.mount(volume, slot, "wait=30") for slot in (0, None)]


@pytest.mark.parametrize(("offset", "length"), [(0, 8192), (5000, 10)])
def test_a_write_over_quota_does_not_stay_in_the_page_cache(mounts: list[Mount], offset: int, length: int):
    """Linux copies the data into its pages before it asks the node.  A mapping shows them even if they are invalid."""
    path, before = mounts[0].directory / f"refused{offset}", b"b" * 8192
    path.write_bytes(before)
    os.setxattr(path, f"scoutfs.totl.used.1.2.{offset}", b"100")
    rule = f"  2 1,L,- 2,L,- {offset},L,- D 1 -"
    with path.open("r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
        os.fsync(file)
        scoutfs("quota-add", "-p", path, "-r", rule)
        try:
            wait_until(lambda: refusal(lambda: os.pwrite(file.fileno(), b"b", 0)) == errno.EDQUOT, "the quota")
            assert mapping[:] == before
            assert refusal(lambda: os.pwrite(file.fileno(), b"r" * length, offset)) == errno.EDQUOT
            assert mapping[:] == path.read_bytes() == before
        finally:
            scoutfs("quota-del", "-p", path, "-r", rule)


@pytest.mark.parametrize("length", [100, 4196])
def test_a_failed_write_to_a_dirty_page_changes_nothing(mounts: list[Mount], length: int):
    """Linux 6.18 marks the page invalid although it is dirty, so a read would replace the store."""
    here, there = (mount.directory / f"tree{length}/file" for mount in mounts)
    here.parent.mkdir()
    expected = bytearray(b"b" * 4096)
    with here.open("w+b", buffering=0) as file:
        file.write(expected)
        file.truncate(3 * 4096)
        scoutfs("quota", "set", "--directory", here.parent, "4K")
        with mmap.mmap(file.fileno(), 4096) as mapping:
            for number in range(20):
                mapping[200] = expected[200] = number
                assert refusal(lambda: os.pwrite(file.fileno(), b"r" * (100 + length), 3996)) == errno.EDQUOT
                assert os.pread(file.fileno(), 4096, 0) == expected
                mapping.flush()
                assert there.read_bytes() == expected + bytes(2 * 4096)
