"""Table of requests that wait for offline data: listing and errors (spec 06 §5.8, §6.1)."""

import errno

import pytest

from scoutfs.files.errors import OfflineError
from scoutfs.mount.handlers.staging_waiters import READS_MAX, AwaitedBlock, DataWaiters, KernelLocks, Waits


def missing(ino: int, block: int) -> OfflineError:
    return OfflineError(ino, block * 4096, 4096)


def test_waiters_are_listed_in_order_and_without_duplicates():
    waiters = DataWaiters()
    for ino, block, op in ((9, 3, Waits.READ), (9, 3, Waits.WRITE), (2, 2**52, Waits.CHANGE_SIZE), (9, 1, Waits.READ)):
        last = waiters.add(missing(ino, block), op, KernelLocks())
    found = [
        AwaitedBlock(2, 2**52, Waits.CHANGE_SIZE),
        AwaitedBlock(9, 1, Waits.READ),
        AwaitedBlock(9, 3, Waits.READ | Waits.WRITE),
    ]
    assert list(waiters.behind(0, 0)) == found
    assert list(waiters.behind(9, 1)) == found[2:]
    assert list(waiters.behind(9, 3)) == []
    # one block is staged, and the request waits for the next one
    assert waiters.add(missing(9, 2), Waits.READ, KernelLocks(), last) is last
    assert [one.block for one in waiters.behind(9, 0)] == [2, 3]
    waiters.remove(last)
    assert [one.block for one in waiters.behind(9, 0)] == [3]


def test_errors_fail_only_matching_requests():
    waiters = DataWaiters()
    reader, writer = (waiters.add(missing(5, 7), op, KernelLocks()) for op in (Waits.READ, Waits.WRITE))
    assert waiters.fail(5, 0, 6, Waits.READ, errno.EIO) == 0
    assert waiters.fail(5, 8, 9, Waits.READ, errno.EIO) == 0
    assert waiters.fail(6, 7, 7, Waits.READ, errno.EIO) == 0
    assert waiters.fail(5, 7, 7, Waits.READ | Waits.CHANGE_SIZE, errno.ENOMEDIUM) == 1
    with pytest.raises(OSError, match="medium") as caught:
        waiters.add(missing(5, 7), Waits.READ, KernelLocks(), reader)
    assert caught.value.errno == errno.ENOMEDIUM
    waiters.add(missing(5, 7), Waits.WRITE, KernelLocks(), writer)


def test_one_user_cannot_block_all_asynchronous_requests_of_the_kernel():
    waiters, offline = DataWaiters(), OfflineError(5, 0, 1)
    added = [waiters.add(offline, Waits.READ, KernelLocks(reader=1000)) for _ in range(READS_MAX)]
    with pytest.raises(BlockingIOError):
        waiters.add(offline, Waits.READ, KernelLocks(reader=1000))
    waiters.add(offline, Waits.READ, KernelLocks(reader=1001))
    waiters.add(offline, Waits.READ, KernelLocks(reader=1000), known=added[0])
    waiters.remove(added[0])
    waiters.add(offline, Waits.READ, KernelLocks(reader=1000))
