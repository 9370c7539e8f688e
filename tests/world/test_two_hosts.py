"""Two members, between which the disk breaks the tie (spec 07 §5)."""

import pytest

from scoutfs.member.orders import Order, Verb
from tests.world import steps
from tests.world.world import World, simulated
from tests.world.writers import writing

UNLED_WRITES = 6
"""Number of quorum block writes of a follower without heartbeats that take twice its heartbeat timeout."""


@simulated
def test_follower_that_loses_its_network_does_not_fence_the_leader(world: World) -> None:
    leader, follower = steps.start(world, 2)
    term = steps.term(leader)

    def writes() -> int:
        return steps.quorum_block(world, follower.nr).write_nr

    follower.cut()
    goal = writes() + UNLED_WRITES
    world.wait_until(lambda: "is alive, but unreachable" in follower.control("waiting"), "the wait", steps.DEADLINE)
    assert "is still writing its quorum block" in steps.refusal_of(world, follower, Order(Verb.TAKE_OVER))
    world.wait_until(lambda: writes() >= goal or steps.fenced(world), "the timeout of the follower", steps.DEADLINE)
    follower.heal()
    assert steps.await_agreement(world, leader, follower) is leader
    assert steps.term(leader) == term
    assert leader not in steps.fenced(world)


@pytest.mark.parametrize("has_network", [False, True], ids=["cut", "connected"])
@simulated
def test_neither_of_two_members_that_start_together_is_fenced(world: World, has_network: bool) -> None:
    """Without a network, only the disk shows the other member."""
    world.options = steps.FAST
    hosts = world.create(2, can_fence=False)

    def start_together() -> None:
        if not has_network:
            hosts[0].cut()
        for host in hosts:
            host.start_mount(f"quorum_slot_nr={host.nr}")
        world.wait_until(lambda: any(host.is_usable for host in hosts), "a server", steps.DEADLINE)
        hosts[0].heal()
        steps.await_agreement(world, *hosts)
        assert not steps.count_in_logs("left to the fence daemon", *hosts)

    start_together()
    steps.unmount(world, *hosts)
    start_together()
    for host in hosts:
        steps.reboot(host)
    start_together()


@pytest.mark.parametrize("role", ["leader", "follower"])
@simulated
def test_either_member_continues_when_the_other_dies(world: World, role: str) -> None:
    leader, follower = steps.start(world, 2)
    lost = leader if role == "leader" else follower
    with writing(world, leader, follower, doomed=[lost]):
        lost.power_off()
    assert set(steps.fenced(world)) <= {lost}
    lost.heal()
    steps.mount_all(lost)
    steps.await_agreement(world, leader, follower)
