"""Tests of the worker processes of ioctls."""

import errno
import os
import signal

import pytest
import trio

from scoutfs.mount.ioctl.workers import ALIGNED_MIN, Worker
from tests.mounted.ioctl_calls import address


@pytest.mark.parametrize("has_job", [False, True])
async def test_a_killed_worker_is_an_io_error(has_job: bool):
    worker = Worker()
    os.kill(worker._pid, signal.SIGSTOP if has_job else signal.SIGKILL)
    os.waitid(os.P_PID, worker._pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    async def kill() -> None:
        os.kill(worker._pid, signal.SIGKILL)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(kill)
        with pytest.raises(OSError, match="has exited") as caught:
            await worker.run("describe", 1, 0, "")
    assert caught.value.errno == errno.EIO
    worker.kill((ended := trio.Event()).set)
    await ended.wait()


async def test_copied_data_survives_the_next_job():
    worker = Worker()
    for size in (5, ALIGNED_MIN + 5):
        worker.shared[:size] = data = os.urandom(size)
        copy = worker.copied(size)
        worker.shared[:size] = bytes(size)
        assert copy == data
    assert (address(copy.obj) + copy.obj.find(data)) % 4096 == 0
    worker.kill((ended := trio.Event()).set)
    await ended.wait()
