"""Orders in which nodes leave a cluster (spec 02 §8.3)."""

import itertools
import os

import pytest
import trio

from scoutfs.server import clients
from tests.world import steps
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulate, simulated

LIMIT = 10.0
"""Seconds in which every unmount ends, even if other nodes are dead or stay mounted."""


def start_without_timeouts(world: World, members: int, clients: int = 0) -> list[Machine]:
    """Start a cluster that can neither fence a node nor wait for its heartbeat timeout."""
    return steps.start(world, members, clients, steps.SLOW, can_fence=False)


@pytest.mark.parametrize("leader_position", range(3), ids=["leader_first", "leader_second", "leader_last"])
@simulated
def test_members_leave_one_by_one(world: World, leader_position: int) -> None:
    leader, *members, client = start_without_timeouts(world, 3, 1)
    members.insert(leader_position, leader)
    term = steps.term(leader)
    while len(members) > 1:
        steps.unmount(world, members.pop(0))
        for host in (*members, client):
            steps.write(host, "file")
        if leader in members:
            assert (leader.is_leader, steps.term(leader)) == (True, term)
    steps.unmount(world, client)
    steps.unmount(world, *members)
    assert not steps.count_in_logs("fencing", *world.hosts)
    steps.assert_nothing_is_left(world)


@simulated
def test_all_nodes_leave_together(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients, "LAST_MEMBER_TIMEOUT", 600.0)
    steps.unmount(world, *start_without_timeouts(world, 3, 2))
    steps.assert_nothing_is_left(world)


@simulated
def test_client_outlasts_the_last_member(world: World) -> None:
    leader, client = start_without_timeouts(world, 1, 1)
    client.run(SystemCalls.write_file, "file", b"contents")
    rid = client.rid
    steps.unmount(world, leader, timeout=LIMIT)
    world.await_log(client, "the lease has expired")
    steps.unmount(world, client, timeout=LIMIT)
    steps.mount_all(leader)
    assert steps.read(leader, "file") == b"contents"
    # No daemon runs: the client's confirmation takes the place of its fence.
    assert steps.count_in_logs(f"fenced rid {rid}: it is confirmed", leader)
    steps.unmount(world, leader)
    steps.assert_all_have_left(world)


@simulated
def test_a_store_to_a_mapping_during_a_lazy_unmount_either_fails_or_is_kept(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The steps between the last write-back and the last commit are slow, as during a recovery (search seed 121)."""
    monkeypatch.setattr("scoutfs.mount.handlers.backed_pages.BackedPages.leave", lambda _: trio.sleep(1))
    [leader] = start_without_timeouts(world, 1)
    leader.run(SystemCalls.write_file, "file", b"\0")
    stored: list[int] = []

    def store_until_sigbus(calls: SystemCalls) -> None:
        file = calls.open("file", os.O_RDWR)
        for value in range(1, 256):
            if not calls.access_mapping(file, 0, value):
                return
            stored.append(value)
            world.sleep(0.1)

    leader.start(store_until_sigbus)
    world.wait_until(lambda: stored, "the first store")
    steps.unmount(world, leader, timeout=LIMIT)
    steps.mount_all(leader)
    assert steps.read(leader, "file") == bytes(stored[-1:])


@simulated
def test_members_do_not_wait_for_a_dead_client(world: World) -> None:
    """No server after the first one can recover the locks, so none opens a transaction."""
    leader, *followers, client = start_without_timeouts(world, 3, 1)
    for host in (client, *followers):
        host.run(SystemCalls.write_file, host.rid, b"contents")
    client.power_off()
    for member in (leader, *followers):
        steps.unmount(world, member, timeout=30.0)
    blocks = [steps.quorum_block(world, slot) for slot in range(3)]
    assert not any(block.may_be_running or block.leader for block in blocks)


@simulated
def test_writer_continues_with_the_next_member(world: World) -> None:
    leader, client = start_without_timeouts(world, 1, 1)
    acknowledged = bytearray()

    def write_without_sync(calls: SystemCalls) -> None:
        file = calls.open("file", os.O_WRONLY | os.O_CREAT)
        for number in itertools.count():
            line = b"%d\n" % number
            calls.write(file, len(acknowledged), line)
            acknowledged.extend(line)
            world.sleep(0.05)

    writer = client.start(write_without_sync)
    world.wait_until(lambda: acknowledged, "the first write")
    steps.unmount(world, leader, timeout=LIMIT)
    size = len(acknowledged)
    steps.mount_all(leader)
    world.wait_until(lambda: len(acknowledged) > size + 100, "further writes", steps.DEADLINE)
    writer.process.kill()
    assert steps.read(leader, "file").startswith(acknowledged)


def test_farewell_of_the_last_member_may_coincide_with_an_eviction_step() -> None:
    """The two meet with about every third seed."""
    for seed in range(1, 9):
        run = simulate(test_writer_continues_with_the_next_member.__wrapped__, seed)
        assert not run.failure, run.report()


@simulated
def test_leader_leaves_the_fence_of_a_dead_member_to_its_successor(world: World) -> None:
    leader, dead, staying = steps.start(world, 3, options="")
    leader.run(SystemCalls.write_file, "file", b"contents")
    dead.power_off()
    steps.unmount(world, leader, timeout=LIMIT)
    assert steps.read(staying, "file", timeout=40.0) == b"contents"
    assert steps.fenced(world) == [dead]
    steps.unmount(world, staying, timeout=LIMIT)


@simulated
def test_leader_fences_a_member_that_is_cut_off_before_it_leaves(world: World) -> None:
    """The member that stays would have no majority, and so must not fence a live one."""
    leader, cut_off, staying = steps.start(world, 3)
    cut_off.cut()
    steps.unmount(world, leader, timeout=30.0)
    assert steps.fenced(world) == [cut_off]
    steps.write(staying, "file")


@simulated
def test_last_live_member_and_a_client_do_not_wait_for_a_dead_member(world: World) -> None:
    leader, dead, client = start_without_timeouts(world, 2, 1)
    client.run(SystemCalls.write_file, "file", b"contents")
    dead.power_off()
    steps.unmount(world, leader, timeout=LIMIT)
    steps.unmount(world, client, timeout=LIMIT)
    dead.heal()
    dead.mount(f"wait=20,quorum_slot_nr={dead.nr}")
    assert steps.read(dead, "file", timeout=40.0) == b"contents"
