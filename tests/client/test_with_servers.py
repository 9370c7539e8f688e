"""Clients and servers of real nodes: changes of the leader, and farewells under the kernel module's rules."""

from types import SimpleNamespace

import pytest

from scoutfs.client.connection import client
from scoutfs.format.mark import MemberFeature
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.format.quorum import SlotAddress
from scoutfs.member.orders import Order, Verb
from scoutfs.metadata.free_space import Statfs, read_statfs
from scoutfs.quorum import election
from scoutfs.server.lifecycle import ClientInfo
from tests.world import steps
from tests.world.machine import Machine
from tests.world.world import PORT, World, simulated


def await_server(world: World, leader: Machine, *hosts: Machine) -> None:
    """Wait until some hosts are connected to the server of a leader, in its current term."""
    server = (SlotAddress(leader.address, PORT), steps.term(leader))
    world.wait_until(lambda: all(host.inside.client.server == server for host in hosts), "the greetings")


def checked_statfs(world: World, host: Machine) -> Statfs:
    """Return the server's count of the free space, which must be that of the devices."""
    while True:
        before = world.volume().read_super().raw.hdr.seq
        free = host.inside.call(host.inside.client.statfs)
        volume = world.volume()
        if volume.read_super().raw.hdr.seq == before:
            assert free == read_statfs(volume)
            return free


def held_back(leader: Machine) -> list[ClientInfo]:
    """Return the nodes whose farewells the server has not answered."""
    return [node for node in leader.server.run.info.clients if node.farewell]


@pytest.fixture
def without_hand_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all members lack hand-over, like the kernel module, so that a majority of the slots must stay mounted."""
    features = SimpleNamespace(**{**MemberFeature.__members__, "HAND_OVER": MemberFeature.NONE})
    monkeypatch.setattr(election, "MemberFeature", features)
    monkeypatch.setattr(client, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.HAND_OVER)


@simulated
def test_all_members_follow_each_new_leader(world: World) -> None:
    hosts = steps.start(world, 3)
    rids = sorted(host.inside.client.rid for host in hosts)
    for leader in (hosts[0], hosts[2], hosts[1], hosts[0]):
        if not leader.is_leader:
            steps.carry_out(world, leader, Order(Verb.LEAD, leader.nr))
        await_server(world, leader, *hosts)
        for host in hosts:
            assert checked_statfs(world, host).inode_count == 1
        assert [node.rid for node in leader.server.run.info.clients] == rids
    steps.finish(world)


@pytest.mark.usefixtures("without_hand_over")
@simulated
def test_the_last_majority_leaves_together_and_all_farewells_are_answered(world: World) -> None:
    leader, second, third = steps.start(world, 3, can_fence=False)
    steps.unmount(world, third)
    assert not steps.count_in_logs("cannot leave yet", third), "the first of three leaves immediately"
    second.start_unmount()
    world.await_log(second, "cannot leave yet")
    assert [node.rid for node in held_back(leader)] == [second.inside.client.rid]
    steps.unmount(world, leader)
    world.wait_until(lambda: not second.has_mount, "the other unmount", steps.DEADLINE)
    assert not any(host.inside.client.stays_recorded for host in world.hosts)
    assert steps.count_in_logs(f"unmount slot {leader.nr} at", second)
    assert not steps.count_in_logs("fenc", *world.hosts)
    steps.assert_all_have_left(world)


@pytest.mark.usefixtures("without_hand_over")
@simulated
def test_after_a_failover_a_missing_member_delays_the_others(world: World) -> None:
    first, second, dead = steps.start(world, 3, can_fence=False)
    dead.power_off()
    term = steps.term(first)
    first.kill("scoutfs-member")
    world.wait_until(lambda: (second.inside.client.server or (None, 0))[1] > term, "the next server")
    leader = first if first.is_leader else second
    await_server(world, leader, first, second)
    for host in (first, second):
        host.inside.start(host.inside.client.farewell, lambda text: None)
    world.wait_until(lambda: len(held_back(leader)) == 2, "both farewells")
    info = leader.server.run.info
    assert info.awaited_slots == (dead.nr,)
    assert {node.farewell for node in info.clients} == {
        f"members of slots {dead.nr} may be mounted and have not reconnected yet"
    }
