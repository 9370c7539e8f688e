"""`fsck.scoutfs -y` that an administrator runs while nodes have the volume mounted."""

import pytest

from tests.world.commands import start_repair
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


@simulated
def test_repair_leaves_a_mounted_volume_alone(world: World) -> None:
    [host] = world.start(1)
    host.run(SystemCalls.write_file, "file", b"data")
    assert start_repair(world.add_host()).result() == 0
    assert not host.node.may_have_lost_changes


@pytest.mark.parametrize("are_frozen", [False, True], ids=["running", "frozen"])
@simulated
def test_offline_repair_fences_nodes_until_they_are_mounted_again(world: World, are_frozen: bool) -> None:
    hosts = world.start(2)
    hosts[0].run(SystemCalls.write_file, "synced", b"data", syncs=True)
    hosts[1].run(SystemCalls.write_file, "unsynced", b"lost")
    for host in hosts if are_frozen else ():
        host.freeze()
    assert start_repair(world.add_host(), "--offline").result() == 0
    world.heal()
    world.wait_until(lambda: all(host.node.needs_new_mount for host in hosts), "the refusals to rejoin")
    for host in hosts:
        host.unmount(force=True)
    for host in hosts:
        host.start_mount("quorum_slot_nr=auto")
    leader = world.await_leader()
    assert leader.run(SystemCalls.listdir, "") == ["synced"]
    assert leader.run(SystemCalls.read_file, "synced") == b"data"
    world.check()
