"""The judge of delays objects to a wait without end, unless the guarantee has an exception for it."""

import pytest

from tests.world import steps
from tests.world.delays import Delays, TimedCalls
from tests.world.world import World, simulated

DOCUMENTED_BOUND = 35.0 + 12.0


@simulated
def test_wait_counts_only_on_a_healthy_host_with_a_majority(world: World) -> None:
    leader, client = steps.start(world, 1, 1, options="")
    delays = Delays(world, evict_timeout=30.0)
    leader.power_off()
    client.start(lambda calls: TimedCalls(calls, client, delays).mkdir("directory"))
    world.sleep(1.0)
    [wait] = delays.waits
    delays.judge(set(), is_promised=True)
    assert not wait.counts, "the only member has no mount"

    leader.heal()
    leader.hang_storage()
    leader.start_mount(steps.AUTO)
    for sick in (leader, client):
        delays.judge({sick}, is_promised=True)
        assert not wait.counts

    wait.sick.clear()
    # The judge is not told of the hung storage, so it sees a healthy cluster that does not answer.
    delays.judge(set(), is_promised=True)
    world.sleep(DOCUMENTED_BOUND - 1.0)
    delays.judge(set(), is_promised=True)
    world.sleep(2.0)
    with pytest.raises(AssertionError, match="mkdir directory on host 1 has waited"):
        delays.judge(set(), is_promised=True)
