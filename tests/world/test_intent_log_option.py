"""Turning the intent log on and off, on a volume that nodes have used or are about to use (spec 07 §13.8)."""

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.format.superblock import HAS_KEY, SuperBlockStruct
from scoutfs.storage.volume import SUPER_OFFSET
from scoutfs.tools.offline import change_intent_log
from scoutfs.tools.offline.super_blocks import changed_super
from tests.memory import MemoryIO
from tests.world.machine import Machine
from tests.world.steps import AUTO, FAST, count_in_logs, finish, mount_all, read, start, write
from tests.world.storage import META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


def turn(world: World, setting: str) -> None:
    assert change_intent_log.main([setting, META], io=MemoryIO(world.storage.images)) == 0


def records(host: Machine) -> int:
    return host.metrics["commits"]["intent_log_records"]


@simulated
def test_a_volume_is_used_with_logs_and_then_without(world: World) -> None:
    hosts = start(world, 1, 1)
    write(hosts[1], "before")
    finish(world)
    for setting, count in (("on", 1), ("off", 0)):
        turn(world, setting)
        world.check()
        mount_all(*hosts)
        write(hosts[1], setting)
        assert records(hosts[1]) == count
        assert [read(hosts[0], name) for name in ("before", "on")] == [b"data", b"data"]
        finish(world)
    assert SuperBlockStruct.parse(world.storage.images[META].read(SUPER_OFFSET, 4096)).fmt_vers == 2 | HAS_KEY


@simulated
def test_the_option_stays_on_until_the_logs_are_replayed(world: World) -> None:
    world.has_intent_log = True
    [host] = start(world, 1)
    write(host, "file")
    host.power_off()
    with pytest.raises(ScoutfsError, match="cleanly unmounted to turn the intent log off"):
        turn(world, "off")
    host.heal()
    host.mount(AUTO)
    assert read(host, "file", 60.0) == b"data"
    finish(world)
    turn(world, "off")


@pytest.mark.parametrize("setting", ["on", "off"])
@simulated
def test_an_open_transaction_prevents_a_change_even_if_its_node_is_not_recorded(world: World, setting: str) -> None:
    world.has_intent_log = setting == "off"
    leader, client = start(world, 1, 1)
    write(client, "file")
    client.power_off()
    leader.unmount()
    no_nodes = SuperBlockStruct.parse(bytes(4096)).mounted_clients
    world.storage.images[META].write(SUPER_OFFSET, changed_super(world.volume().super, {"mounted_clients": no_nodes}))
    with pytest.raises(ScoutfsError, match="has left a transaction open: mount the volume, and unmount it again"):
        turn(world, setting)
    leader.mount(AUTO)
    leader.unmount()
    turn(world, setting)


@pytest.mark.parametrize("setting", ["on", "off"])
@simulated
def test_a_client_that_waits_during_a_change_never_joins(world: World, setting: str) -> None:
    """The command cannot see such a client.  After "off", no server would replay the client's records."""
    world.has_intent_log = setting == "off"
    world.options = FAST
    member, client = world.create(1, 1)
    assert client.start_mount().wait()
    writer = client.start(SystemCalls.write_file, "file", b"data", syncs=True)
    world.sleep(1.0)
    turn(world, setting)
    member.mount(AUTO)
    world.sleep(30.0)
    assert f"the intent log has been turned {setting}: mount again" in client.control("waiting")
    assert not writer.has_ended
    assert member.run(SystemCalls.listdir, "") == []
    assert count_in_logs("mount again", client)
    client.unmount(force=True)
    client.mount()
    write(client, "file")
    assert records(client) == (setting == "on")
