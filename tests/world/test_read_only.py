"""A read-only node beside a writer."""

from __future__ import annotations

from tests.world import steps
from tests.world.model import READ_ONLY_DELAY
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


@simulated
def test_read_only_node_lags_by_at_most_a_second(world: World) -> None:
    """The worst case is a reply that comes from old roots, and that the kernel then caches."""
    [writer] = steps.start(world, 1)
    reader = world.add_host()
    reader.mount("ro")
    for tenths in range(1, 10):
        name = f"file-{tenths}"
        world.sleep(3.0)
        assert not reader.run(SystemCalls.exists, f"other-{tenths}")  # fetches the roots
        steps.write(writer, name)
        deadline = world.now + READ_ONLY_DELAY
        world.sleep(tenths / 10)
        reader.run(SystemCalls.exists, name)
        world.sleep(deadline - world.now)
        assert reader.run(SystemCalls.exists, name), f"after a lookup at {tenths / 10} s"
