"""The storage or the network fails for all hosts for a while: all continue by themselves, and none is fenced."""

import pytest

from scoutfs.server.fencing import client_recovery
from tests.world import steps
from tests.world.world import World, simulated


def assert_all_continue(world: World) -> None:
    for host in world.hosts:
        steps.write(host, str(host.nr), timeout=60.0)
    steps.await_agreement(world, *world.hosts)
    assert steps.fenced(world) == []


@simulated
def test_cluster_continues_after_the_storage_failed(world: World) -> None:
    leader, *_ = hosts = steps.start(world, 3)
    for host in hosts:
        host.fail_storage()
    world.await_log(leader, "neither leads nor votes")
    world.heal()
    assert_all_continue(world)


@simulated
def test_cluster_continues_after_the_switch_rebooted(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_recovery, "RECONNECT_TIMEOUT", 8.0)
    leader, follower, _ = hosts = steps.start(world, 3)
    for host in hosts:
        host.cut()
    world.wait_until(lambda: steps.count_in_logs("server closing", leader) >= 2, "lost connections", steps.DEADLINE)
    # The follower writes twice a second, so the outage outlasts the timeout.
    goal = steps.quorum_block(world, follower.nr).write_nr + 20
    world.wait_until(lambda: steps.quorum_block(world, follower.nr).write_nr >= goal, "signs of life", 60.0)
    world.heal()
    assert_all_continue(world)
