"""Nodes of releases before 0.4.0, imitated by the flags that they lack (spec 07 §1)."""

import pytest

from scoutfs.client.connection import client
from scoutfs.format.net import EXTENSIONS, TOO_OLD, GreetingFlag
from scoutfs.member.orders import Order, Verb
from scoutfs.server import service
from tests.world import steps
from tests.world.world import World, simulated

OLD = EXTENSIONS ^ GreetingFlag.NAMED_RECALLS


@simulated
def test_an_old_node_cannot_join(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, other = world.create(1, 1)
    steps.mount_all(leader)
    monkeypatch.setattr(client, "EXTENSIONS", OLD)
    assert not other.start_mount("wait=10").wait()
    assert steps.count_in_logs(TOO_OLD, leader)
    steps.write(leader, "file")
    assert steps.fenced(world) == []


@pytest.mark.parametrize("options", ["", "quorum_slot_nr=1"], ids=["client", "member"])
@simulated
def test_a_node_does_not_join_an_old_leader(world: World, monkeypatch: pytest.MonkeyPatch, options: str) -> None:
    leader, other = world.create(2)
    steps.mount_all(leader)
    monkeypatch.setattr(service, "EXTENSIONS", OLD)
    command = other.start_mount(f"wait=60,{options}")
    assert not command.wait()
    assert TOO_OLD in command.refusal
    world.wait_until(lambda: not other.has_mount, "the end of the mount process", steps.DEADLINE)
    steps.unmount(world, leader)
    assert steps.fenced(world) == []
    steps.assert_all_have_left(world)


@simulated
def test_nodes_that_have_joined_stay_after_a_failover(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = steps.start(world, 2)
    (follower,) = (host for host in hosts if not host.is_leader)
    monkeypatch.setattr(client, "EXTENSIONS", OLD)  # the server's answer then looks old too
    steps.carry_out(world, follower, Order(Verb.LEAD, follower.nr))
    for host in hosts:
        steps.write(host, "file")
        assert not host.inside.client.shares(GreetingFlag.RECALLS)
    assert not steps.count_in_logs(TOO_OLD, *hosts)
    assert steps.fenced(world) == []
