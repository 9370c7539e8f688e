"""File locks across failovers and fences."""

import errno
import json
import os

import pytest

from scoutfs.file_locks.stream import WINDOW
from scoutfs.storage.confirmations import confirm
from tests.mount.requests import Failed
from tests.world import steps
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


def hold_locks(calls: SystemCalls, path: str, offsets: range) -> None:
    """Lock bytes of a file.  The simulated Linux keeps the file open after the end of the program."""
    file = calls.open(path, os.O_RDWR | os.O_CREAT)
    calls.fsync(file)
    for offset in offsets:
        calls.lock(file, is_flock=False, at=offset)


def try_lock(calls: SystemCalls, path: str, offset: int) -> None:
    with calls.opened(path, os.O_RDWR) as file:
        calls.lock(file, is_flock=False, waits=False, at=offset)


def assert_is_locked(host: Machine, path: str, offset: int) -> None:
    with pytest.raises(Failed) as failure:
        host.run(try_lock, path, offset)
    assert failure.value.errno == errno.EAGAIN


@simulated
def test_locks_and_waiters_survive_a_failover(world: World) -> None:
    leader, holder, other = steps.start(world, 3)
    offsets = range(0, 6 * WINDOW, 2)
    holder.run(hold_locks, "many", offsets)
    shell = holder.shell()
    file = shell.call("open", "one", os.O_RDWR | os.O_CREAT)
    shell.call("lock", file, is_flock=False)
    waiter = other.start(hold_locks, "one", range(1))
    world.sleep(0.5)
    leader.power_off()
    steps.write(other, "after")
    assert_is_locked(other, "many", offsets[-1])
    listed = json.loads(other.control("locks"))
    assert (len(listed["locks"]), listed["missing"]) == (len(offsets) + 2, [])
    assert not waiter.has_ended
    shell.call("close", file)
    waiter.result(steps.DEADLINE)


@simulated
def test_locks_of_a_lost_node_are_released_only_after_it_is_fenced(world: World) -> None:
    leader, lost, other = steps.start(world, 1, 2, can_fence=False)
    lost.run(hold_locks, "file", range(1))
    file = other.run(SystemCalls.open, "file", os.O_RDWR)
    rid = lost.rid
    lost.power_off()
    # The next server knows nothing of the lock.
    leader.kill("scoutfs-member")
    world.await_log(leader, "the member has restarted")
    attempt = other.start(SystemCalls.lock, file, is_flock=False, waits=False, at=0)
    world.await_log(leader, "left to the fence daemon")
    world.sleep(2.0)
    assert not attempt.has_ended
    volume = world.volume()
    confirm(volume.meta, volume.fsid, volume.quorum_config, [int(rid, 16)])
    attempt.result(steps.DEADLINE)
