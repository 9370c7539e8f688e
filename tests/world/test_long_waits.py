"""Waits of over 10 seconds are named in `.scoutfs/waiting`, and once in the log."""

import pytest

from tests.world import steps
from tests.world.machine import Machine
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

LONG = 15.0


def assert_named(host: Machine, *waits: str) -> None:
    for wait in waits:
        assert f"for {wait}" in host.control("waiting")
        assert steps.count_in_logs(f"for {wait}", host) == 1


def heal(world: World, *hosts: Machine) -> None:
    world.heal()
    world.wait_until(lambda: not any(host.control("waiting") for host in hosts), "the end of the waits", LONG)


@simulated
def test_a_hung_commit_is_named_on_both_sides(world: World) -> None:
    leader, writer, leaver = steps.start(world, 1, 2)
    steps.write(writer, "secret")
    leader.break_device(DATA, ["write"])
    leaver.start_unmount()
    world.sleep(1.0)
    writer.start(SystemCalls.write_file, "secret", b"longer data", syncs=True)
    world.sleep(LONG)
    assert_named(leader, "the member's I/O on the data device /dev/data")
    assert_named(writer, "the server's answer to COMMIT_LOG_TREES", "a program's ")
    assert "secret" not in writer.control("waiting")
    assert steps.count_in_logs("for the node's step SAY_FAREWELL", leaver) == 1
    heal(world, leader, writer)


@simulated
def test_the_waits_lead_from_a_program_to_the_hung_device_of_another_node(world: World) -> None:
    leader, holder = steps.start(world, 1, 1)
    holder.break_device(DATA, ["write"])
    holder.run(SystemCalls.write_file, "file", b"data")
    leader.start(SystemCalls.read_file, "file")
    world.sleep(LONG)
    assert_named(leader, "the server's answer to LOCK", f"node {holder.rid} at {holder.address} to release a lock")
    assert_named(holder, "the node's I/O on the data device /dev/data")
    heal(world, leader, holder)


@simulated
def test_a_fence_that_holds_up_a_new_server_is_named(world: World) -> None:
    leader, other = steps.start(world, 2, can_fence=False)
    rid = leader.rid
    leader.power_off()
    world.await_log(other, "for the fence of")
    assert_named(other, f"the fence of node {rid}", "the server to fence previous leaders")


@simulated
def test_the_mount_command_names_a_hung_device(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    steps.start(world, 1)
    host, said = world.add_host(), list[str]()
    host.break_device(DATA, ["read"])
    command = host.start_mount()
    monkeypatch.setattr(command, "say", said.append)
    world.sleep(LONG)
    world.heal()
    assert command.wait()
    world.sleep(LONG)
    assert said == ["still waiting for the checks of /dev/meta and /dev/data (10 s)"]


@simulated
def test_the_mount_command_names_a_member_that_cannot_write(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    (host,), said = steps.start(world, 1), list[str]()
    host.unmount()
    host.break_device(META, ["write"])
    command = host.start_mount("quorum_slot_nr=0")
    monkeypatch.setattr(command, "say", said.append)
    world.sleep(LONG)
    assert said == ["still waiting for the quorum member to start on /dev/meta and /dev/data (10 s)"]
    world.heal()
    assert command.wait()


@simulated
def test_a_hung_check_of_the_reservation_key_is_named(world: World) -> None:
    _, host = steps.start(world, 1, 1)
    host.break_device(DATA, ["read"])
    world.sleep(LONG)
    assert_named(host, "the devices to answer a check of the reservation key")
    heal(world, host)
