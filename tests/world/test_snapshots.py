"""Snapshots of the devices do not get into a running cluster (spec 07 §2.8)."""

import os
from collections.abc import Callable

import pytest

from scoutfs.member.orders import Order, Verb
from scoutfs.server import generations
from tests.world import steps
from tests.world.machine import Machine
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

EACH_FENCING = pytest.mark.parametrize("can_fence", [True, False], ids=["reservations", "daemon"])


def snapshot(world: World, *copied: str) -> dict[str, str]:
    """Copy some devices, and return the paths of both as arguments for `Machine.start_mount`."""
    devices = {"meta": META, "data": DATA}
    return {name: world.storage.snapshot(path) if path in copied else path for name, path in devices.items()}


def assert_refused(world: World, host: Machine, devices: dict[str, str], options: str) -> None:
    command = host.start_mount(f"wait=60,{options}", **devices)
    assert not command.wait()
    assert "such as a snapshot" in command.refusal
    world.wait_until(lambda: not host.has_mount, "the end of the mount process", steps.DEADLINE)
    assert command.exit_status == 32
    assert host.linux is None or not host.linux.is_attached


@EACH_FENCING
@pytest.mark.parametrize("options", ["", "quorum_slot_nr=1"], ids=["client", "member"])
@simulated
def test_snapshot_cannot_join(world: World, monkeypatch: pytest.MonkeyPatch, options: str, can_fence: bool) -> None:
    # A snapshot then stays current until the next node joins or leaves.
    monkeypatch.setattr(generations, "STEP_INTERVAL", 600.0)
    world.options = steps.FAST
    live, other = world.create(2, can_fence=can_fence)
    steps.mount_all(live)
    for nr, copied in enumerate([(DATA,), (META,), (META, DATA)]):
        assert_refused(world, other, snapshot(world, *copied), options)
        steps.write(live, "file", b"%d" % nr)
    steps.mount_all(other)
    assert steps.read(other, "file") == b"2"
    steps.unmount(world, live, other)
    assert not steps.count_in_logs("fencing rid", live, other)
    assert steps.fenced(world) == []
    steps.assert_all_have_left(world)


@EACH_FENCING
@simulated
def test_snapshot_with_an_earlier_leader_does_not_fence_the_current_one(world: World, can_fence: bool) -> None:
    earlier, current = steps.start(world, 2, can_fence=can_fence)
    copy = snapshot(world, META, DATA)
    steps.carry_out(world, current, Order(Verb.LEAD, current.nr))
    assert current.is_leader
    steps.unmount(world, earlier)
    assert_refused(world, earlier, copy, f"quorum_slot_nr={earlier.nr}")
    steps.write(current, "file")
    assert not steps.count_in_logs("left to the fence daemon", earlier, current)
    assert steps.fenced(world) == []


def append_and_sync(calls: SystemCalls, number: int) -> None:
    with calls.opened("file", os.O_WRONLY | os.O_APPEND) as file:
        calls.write(file, 0, bytes([number]) * 4096)
        calls.fsync(file)


def overwrite_and_sync(calls: SystemCalls, number: int) -> None:
    with calls.opened("file", os.O_WRONLY) as file:
        calls.write(file, 0, b"%4d" % number)
        calls.fsync(file, data_only=True)


@pytest.mark.parametrize("change", [append_and_sync, overwrite_and_sync])
@pytest.mark.parametrize("is_leader", [True, False], ids=["leader", "client"])
@simulated
def test_snapshot_that_lacks_uncommitted_syncs_is_refused_after_a_crash(
    world: World, change: Callable[[SystemCalls, int], None], is_leader: bool
) -> None:
    world.has_intent_log = True
    leader, client = steps.start(world, 1, 1)
    writer = leader if is_leader else client
    steps.write(writer, "file")
    writer.run(SystemCalls.syncfs)  # an overwrite opens the version only of a committed file
    writer.run(change, 0)
    writer.run(SystemCalls.syncfs)
    world.sleep(2 * generations.STEP_INTERVAL)
    copy = snapshot(world, DATA)
    commits = writer.inside.files.transactions.commits
    writer.run(change, 1)
    world.sleep(generations.STEP_INTERVAL + 0.5)
    assert writer.inside.files.transactions.commits == commits
    client.power_off()
    steps.reboot(leader)
    assert_refused(world, leader, copy, steps.AUTO)
