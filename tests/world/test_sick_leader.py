"""One device hangs or fails, for the leader alone or for all hosts (spec 07 §10.4)."""

import errno
from typing import Any

import pytest

from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.format.fence_records import RECORDS_BLKNO
from scoutfs.storage.health import Health
from tests.world import steps
from tests.world.machine import Machine
from tests.world.storage import DATA, HANGS, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

OPTIONS = f"{steps.FAST},evict_timeout_ms=9000"
BOUND = 9.0 + 17.0
"""Longest pause that docs/how-to/failed-host.md states, for this evict timeout."""
EACH_EFFECT = pytest.mark.parametrize("effect", [HANGS, errno.EIO], ids=["hangs", "fails"])


@EACH_EFFECT
@pytest.mark.parametrize("kind", [pytest.param("read", marks=pytest.mark.only_soak), "write"])
@pytest.mark.parametrize("device", [DATA, pytest.param(META, marks=pytest.mark.only_soak)], ids=["data", "meta"])
@simulated
def test_an_unmount_blocks_nobody_for_long(world: World, device: str, kind: str, effect: int) -> None:
    leader, *followers, client = steps.start(world, 3, 1, OPTIONS)
    leader.break_device(device, [kind], effect)
    client.start_unmount()
    world.sleep(1.0)
    steps.write(followers[0], "file", timeout=BOUND)
    steps.await_agreement(world, *followers, timeout=BOUND)
    world.wait_until(lambda: not client.has_mount, "the unmount", BOUND)
    assert steps.fenced(world) in ([], [leader])
    # The old leader's hung write arrives only after its successor has made further steps.
    client.mount()
    world.heal()
    steps.await_agreement(world, leader, *followers)
    assert steps.read(leader, "file") == b"data"
    steps.unmount(world, *world.hosts)
    world.check()


@EACH_EFFECT
@pytest.mark.parametrize("members", [2, pytest.param(3, marks=pytest.mark.only_soak)])
@simulated
def test_a_node_can_join(world: World, members: int, effect: int) -> None:
    leader, *_ = steps.start(world, members, 0, OPTIONS)
    leader.break_device(DATA, ["write"], effect)
    newcomer = world.add_host()
    newcomer.start_mount("wait=120")
    world.wait_until(lambda: newcomer.is_usable, "the mount", BOUND)
    steps.write(newcomer, "file")
    assert steps.fenced(world) == []


@EACH_EFFECT
@simulated
def test_a_member_that_cannot_join_relieves_the_leader(world: World, effect: int) -> None:
    leader, other = steps.start(world, 2, 0, OPTIONS)
    steps.unmount(world, other)
    leader.break_device(DATA, ["write"], effect)
    other.start_mount(f"wait=120,{steps.AUTO}")
    world.wait_until(lambda: other.is_usable, "the mount", BOUND)
    steps.write(other, "file")


@simulated
def test_slow_commits_complete_while_the_fence_record_cannot_be_written(world: World) -> None:
    """A durable write that fails may have been a flush, so each attempt voids the commit in progress."""
    # As on a single device, a failure concerns data and metadata.  Each scenario runs in a process of its own.
    common = Health()
    initialize = Health.__init__
    Health.__init__ = lambda health: initialize(health) or health.share_failed_flushes(common)
    leader, victim = steps.start(world, 1, 1)
    adapter = leader.adapter
    pwrite = adapter.pwrite
    flush = adapter.flush

    def refuse_record(fd: int, buffer: Any, offset: int, *, durable: bool = False) -> int:
        if (adapter._opened[fd], offset) == (DATA, RECORDS_BLKNO * SMALL_BLOCK_SIZE):
            raise OSError(errno.EIO, "medium error")
        return pwrite(fd, buffer, offset, durable=durable)

    def flush_slowly(fd: int) -> None:
        world.scheduler.sleep(0.6)
        flush(fd)

    steps.write(leader, "file")
    adapter.pwrite = refuse_record
    adapter.flush = flush_slowly
    victim.power_off()
    world.wait_until(lambda: steps.count_in_logs("cannot fence", leader), "the first attempt", 50.0)
    leader.run(SystemCalls.write_file, "other", b"data")
    leader.inside.start(leader.inside.files.commit).result(20.0)
    adapter.pwrite = pwrite
    world.wait_until(lambda: steps.count_in_logs("fenced rid", leader), "the fence", 20.0)


@pytest.mark.parametrize("next_write", ["slow", "hangs"])
@simulated
def test_a_slow_write_that_completes_restarts_the_evict_timeout(world: World, next_write: str) -> None:
    """Both nodes look the same when the first timeout would end, and a fence would discard the slow one's file."""
    leader, holder = steps.start(world, 1, 1, OPTIONS)
    holder.run(SystemCalls.write_file, "unsynced", b"data")
    holder.adapter.delay_next("write", META, 7.0, "mount.scoutfs")
    began = world.now
    waiter = leader.start(SystemCalls.exists, "unsynced")
    world.sleep(6.0)
    flush = holder.adapter.flush
    delays = [7.0 if next_write == "slow" else 1000.0]

    def flush_slowly(fd: int) -> None:
        if delays:
            world.scheduler.sleep(delays.pop())
        flush(fd)

    holder.adapter.flush = flush_slowly
    assert waiter.result(9.0 + 5.0) == (next_write == "slow")
    assert world.now - began >= 14.0
    assert steps.fenced(world) == ([] if next_write == "slow" else [holder])


@simulated
def test_the_only_healthy_member_succeeds_the_leader(world: World) -> None:
    *sick, healthy = steps.start(world, 4, 0, OPTIONS)
    term = steps.term(healthy)
    for host in sick:
        host.break_device(DATA, ["write"], errno.EIO)
    steps.write(healthy, "file")
    world.wait_until(lambda: healthy.is_leader, "the relief", BOUND)
    assert steps.term(healthy) == term + 1
    assert steps.count_in_logs(f"handing over leadership to slot {healthy.nr}", *sick) == 1


@EACH_EFFECT
@pytest.mark.parametrize("members", [1, 2, pytest.param(3, marks=pytest.mark.only_soak)])
@simulated
def test_the_leader_stays_if_the_device_is_sick_for_all(world: World, members: int, effect: int) -> None:
    leader, *_, client = hosts = steps.start(world, members, 1, OPTIONS)
    steps.write(leader, "file")
    term = steps.term(leader)
    for host in hosts:
        host.break_device(DATA, ["write"], effect)
    client.start_unmount()
    world.sleep(15.0)
    assert steps.read(leader, "file") == b"data"
    assert steps.term(leader) == term
    world.heal()
    for host in hosts[:-1]:
        steps.write(host, "file")
    assert steps.fenced(world) == []


@simulated
def test_nobody_is_fenced_if_a_leader_cannot_stop_because_the_device_hangs_for_all(world: World) -> None:
    leader, follower, other, client = hosts = steps.start(world, 3, 1, OPTIONS)
    follower.run(SystemCalls.mkdir, "unsynced")
    # If the client's device hung too, its farewell might never reach the leader, whose commit then would not hang.
    for host in (leader, follower, other):
        host.break_device(DATA, ["write"])
    client.start_unmount()
    world.sleep(1.0)
    waiter = other.start(SystemCalls.exists, "unsynced")
    world.sleep(45.0)
    world.heal()
    assert waiter.result()
    steps.await_agreement(world, leader, follower, other)
    assert not steps.count_in_logs("fencing ", *hosts)


@simulated
def test_a_leader_that_cannot_stop_is_spared_while_its_successor_has_no_storage_either(world: World) -> None:
    hosts = steps.start(world, 3, 1, OPTIONS)
    leader, *followers, client = hosts
    for host in (leader, *followers):
        host.break_device(DATA, ["write"])
    client.start_unmount()
    world.sleep(1.0)
    leader.break_device(META, ["write"], errno.EIO)  # makes it resign, while its commit hangs
    world.sleep(45.0)
    assert steps.count_in_logs("server starting", *followers)
    world.heal()
    steps.await_agreement(world, leader, *followers)
    assert not steps.count_in_logs("fencing previous leader", *hosts)


def start_with_next_leader(world: World) -> list[Machine]:
    """Start three members, of which the second will win the next election."""
    hosts = steps.start(world, 3, 0, OPTIONS)
    steps.set_option(hosts[2], "quorum_heartbeat_timeout_ms", 4000)
    world.sleep(1.0)
    return hosts


@simulated
def test_a_member_that_is_elected_with_a_hung_device_gives_way_without_being_fenced(world: World) -> None:
    leader, sick, healthy = start_with_next_leader(world)
    sick.break_device(DATA, ["write"])
    leader.power_off()
    steps.write(healthy, "file", timeout=2 * BOUND)
    assert steps.count_in_logs("fencing previous leader", sick)
    assert steps.fenced(world) == [leader]


@simulated
def test_a_late_fence_by_an_earlier_leader_harms_nobody(world: World) -> None:
    leader, sick, _ = start_with_next_leader(world)
    rid = leader.rid
    sick.break_device(DATA, ["reservation"])
    leader.pause()
    world.await_log(sick, "fencing previous leader")
    world.sleep(1.0)
    leader.heal()
    world.await_log(sick, "its fence request is withdrawn")
    sick.break_device(DATA, ["write"], errno.EIO)
    steps.write(leader, "file")
    world.await_log(sick, "but works for slot")
    world.sleep(1.0)
    steps.write(leader, "other", timeout=BOUND)
    sick.heal()
    world.sleep(2.0)
    steps.write(leader, "file")
    assert leader.rid == rid
