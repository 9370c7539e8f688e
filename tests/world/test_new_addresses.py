"""New addresses for all hosts after a crash, and the same command while old nodes are alive (spec 07 §4.5)."""

import pytest

from scoutfs.member.orders import Order, Verb
from scoutfs.storage.confirmations import confirm
from tests.world.commands import start_command
from tests.world.machine import Machine
from tests.world.steps import AUTO, count_in_logs, mount_all, read, slots, slots_order, start, unmount, write
from tests.world.storage import META
from tests.world.system_calls import SystemCalls
from tests.world.world import PORT, World, simulated

COMMAND = "change-quorum-config --offline --force"


def set_slots(hosts: list[Machine], *options: str, first: int = 0) -> int:
    """Give the slots to `hosts` on the first of them, and return the exit status."""
    given = [f"-Q{slot},{host.address},{PORT}" for slot, host in enumerate(hosts, first)]
    return start_command(hosts[0], "change-quorum-config", "--offline", *options, *given, META).result()


def renumber(*hosts: Machine) -> None:
    """Cut the power of all hosts, and start them in another network."""
    for host in hosts:
        host.power_off()
    for host in hosts:
        host.address = f"10.9.0.{host.nr + 1}"
        host.power_on()


@pytest.mark.parametrize("can_fence", [True, False], ids=["reservations", "no fencing"])
@pytest.mark.parametrize("has_intent_log", [True, False], ids=["intent log", "commits"])
@simulated
def test_one_command_brings_back_all_that_was_synced(world: World, can_fence: bool, has_intent_log: bool) -> None:
    world.has_intent_log = has_intent_log
    hosts = start(world, 3, 1, can_fence=can_fence)
    for host in hosts:
        write(host, f"file{host.nr}", b"%d" % host.nr)
    assert bool(hosts[-1].metrics["commits"]["intent_log_records"]) == has_intent_log
    renumber(*hosts)
    assert set_slots(hosts[:3]) == 1
    assert COMMAND in "".join(world.take_new_lines()[-4:])
    # With slot 14 in use, the confirmations move to another block.
    assert set_slots(hosts[:3], "--force", first=12) == 0
    mount_all(*hosts)
    assert [read(hosts[0], f"file{nr}") for nr in range(4)] == [b"0", b"1", b"2", b"3"]
    unmount(world, *hosts)
    world.check()


@simulated
def test_confirmed_nodes_need_no_force(world: World) -> None:
    hosts = start(world, 2, can_fence=False)
    write(hosts[1], "file")
    rids = [int(host.rid, 16) for host in hosts]
    renumber(*hosts)
    volume = world.volume()
    for rid, status in zip(rids, (1, 0), strict=True):
        confirm(volume.meta, volume.fsid, volume.quorum_config, [rid])
        assert set_slots(hosts) == status
    mount_all(*hosts)
    assert read(hosts[0], "file") == b"data"


@pytest.mark.parametrize("can_fence", [True, False], ids=["reservations", "no fencing"])
@simulated
def test_every_message_on_the_way_names_the_command(world: World, can_fence: bool) -> None:
    hosts = start(world, 3, can_fence=can_fence)
    renumber(*hosts)
    command = hosts[0].start_mount("quorum_slot_nr=0")
    assert not command.wait()
    assert COMMAND in command.refusal
    newcomer = world.add_host()
    world.take_new_lines()
    assert newcomer.start_mount(AUTO).wait()
    assert COMMAND in "".join(world.take_new_lines())
    world.wait_until(lambda: COMMAND in newcomer.control("waiting"), "the advice")
    replace = slots_order(world, dict(enumerate(hosts)))
    for order in (Order(Verb.TAKE_OVER), Order(Verb.SLOTS, config=replace.config, timeout=3)):
        assert COMMAND in world.order(newcomer, order)
    # A node that is still waiting on another host does no harm.
    assert set_slots(hosts, "--force") == 0
    mount_all(*hosts)
    write(hosts[0], "file")
    world.wait_until(lambda: newcomer.is_usable, "the waiting node")
    assert read(newcomer, "file") == b"data"


@pytest.mark.parametrize("survivor", [0, 1, 3], ids=["leader", "follower", "client"])
@simulated
def test_a_running_node_prevents_the_change_and_is_not_harmed(world: World, survivor: int) -> None:
    hosts = start(world, 3, 1)
    before = slots(world)
    for host in hosts:
        host.cut()
        if host is not hosts[survivor]:
            host.pause()
    assert set_slots([world.add_host()], "--force") == 1
    assert slots(world) == before
    world.heal()
    write(hosts[survivor], "file", timeout=60)
    assert not count_in_logs("confirmed dead", *hosts)


@pytest.mark.parametrize("can_fence", [True, False], ids=["reservations", "no fencing"])
@simulated
def test_paused_nodes_write_nothing_when_they_continue(world: World, can_fence: bool) -> None:
    old = start(world, 3, can_fence=can_fence)
    write(old[1], "file", b"old")
    for host in old:
        host.run(SystemCalls.write_file, f"unsynced{host.nr}", b"lost")
    for host in old:
        host.freeze()
    new = [world.add_host() for _ in old]
    assert set_slots(new, "--force") == 0
    mount_all(*new)
    write(new[0], "file", b"new")
    world.heal()
    world.wait_until(lambda: all(count_in_logs("all requests fail", host) for host in old), "the end of the old nodes")
    world.sleep(30)
    assert slots(world) == dict(enumerate(new))
    assert not count_in_logs("all requests fail", *new)
    assert [read(host, "file") for host in new] == [b"new"] * 3
    world.check()


@simulated
def test_a_hung_commit_of_the_old_leader_cannot_restore_the_old_slots(world: World) -> None:
    [old] = start(world, 1)
    old.hang_storage()
    old.start(SystemCalls.write_file, "file", b"data", syncs=True)
    new = world.add_host()
    assert set_slots([new], "--force") == 0
    assert int(old.rid, 16) not in old.adapter.target.disks[META].keys.values()
    old.heal()
    world.sleep(10)
    assert slots(world) == {0: new}


@simulated
def test_a_cluster_that_returns_during_the_command_keeps_its_slots(world: World) -> None:
    [old] = start(world, 1, can_fence=False)
    write(old, "file")
    old.power_off()
    new = world.add_host()
    job = start_command(new, "change-quorum-config", "--offline", "--force", f"-Q0,{new.address},{PORT}", META)
    world.wait_until(lambda: not world.volume().read_quorum_block(0).may_be_running, "the end of the old node")
    old.heal()
    old.mount(AUTO)
    assert job.result() == 1
    assert slots(world) == {0: old}
    assert read(old, "file") == b"data"
