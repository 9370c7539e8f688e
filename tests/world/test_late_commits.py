"""A node is fenced while the server is still writing its last commit."""

import pytest

from tests.world import steps
from tests.world.system_calls import SystemCalls
from tests.world.world import META, World, simulated


@pytest.mark.parametrize("has_intent_log", [False, True])
@simulated
def test_the_locks_of_a_fenced_node_wait_for_its_commit(world: World, has_intent_log: bool) -> None:
    """Otherwise the next holder changes the directory as it was before that commit."""
    world.has_intent_log = has_intent_log
    leader, victim, healthy = steps.start(world, 3)
    steps.set_option(leader, "evict_timeout_ms", 5000)
    healthy.run(SystemCalls.mkdir, "d")
    victim.run(SystemCalls.mkdir, "d/old")
    leader.adapter.delay_next("write", META, 9.0, "scoutfs-member")
    job = healthy.start(SystemCalls.mkdir, "d/new")
    world.wait_until(lambda: not leader.adapter.has_delays, "the commit of the victim")
    victim.power_off()
    job.result(60.0)
    assert healthy.run(SystemCalls.exists, "d/old")
    assert steps.fenced(world) == [victim]
    steps.unmount(world, healthy, leader)
    world.check()
