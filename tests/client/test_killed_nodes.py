"""Kill a mount at any moment: after fencing, other mounts continue with all changes that it had synced."""

from __future__ import annotations

import random

import pytest
import trio

from scoutfs.client.background import worker
from scoutfs.server.fencing import client_recovery
from scoutfs.server.trees import get_log_trees
from scoutfs.storage.device import DeviceError
from tests.budget import budget, soak
from tests.client.cut_checks import History, damage, nearest
from tests.client.file_trees import State, Tree, found_tree
from tests.client.memory_cluster import MemoryCluster, MemoryMount, cluster_on, new_images, snapshot
from tests.memory import MemoryIO

DEAD = 0xA000


@pytest.fixture(autouse=True)
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run log merges and compactions continuously, and abandon mounts immediately."""
    monkeypatch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", 0)
    monkeypatch.setattr(worker, "MERGE_INTERVAL", 0.01)
    monkeypatch.setattr(worker, "COMPACTION_INTERVAL", 0.02)
    monkeypatch.setattr(client_recovery, "RECONNECT_TIMEOUT", 0.01)


class Work:
    """Work of a mount in its own tree until it is killed."""

    def __init__(self, name: bytes, seed: int) -> None:
        self.tree, self.history = Tree(name, seed), History(name)
        self.synced = 0

    async def run(self, mount: MemoryMount, steps: int) -> None:
        """Run `steps` operations, and sync sometimes."""
        await self.tree.begin(mount.files)
        self.history.states.append(self.tree.state())
        for step in range(steps):
            # an operation that has begun may take effect even if its caller is killed
            await self.tree.step(mount.files)
            self.history.states.append(self.tree.state())
            if step % 5 == 2:
                count = len(self.history.states) - 1
                await mount.files.sync()
                self.synced = count

    def check(self, found: State, last: int) -> None:
        """Check that the tree is as after an operation since the last sync; `last` was the last that returned."""
        numbers = [number for number in self.history.with_shape(found.shape) if self.synced <= number <= last]
        assert numbers, nearest(self.history, found)


async def until_killed(work: Work, mount: MemoryMount, killing: trio.CancelScope) -> None:
    """Run the work of a mount; an operation that is in a thread at the kill may fail with the mount's devices."""
    try:
        await work.run(mount, 10_000)
    except* DeviceError:
        if not killing.cancel_called:
            raise


async def fenced(cluster: MemoryCluster) -> None:
    """Fence the dead mount, as a fence agent does."""
    while DEAD not in [view.rid for view in cluster.server.fences.pending()]:
        await trio.sleep(0.002)
    cluster.server.fences.mark_fenced(DEAD)
    while DEAD in cluster.server.clients.clients:
        await trio.sleep(0.002)


@soak
@pytest.mark.parametrize("seed", range(budget(3, 12)))
async def test_other_nodes_continue_after_a_node_was_killed(seed: int) -> None:
    rng = random.Random(seed)
    io = MemoryIO(new_images())
    async with cluster_on(io) as cluster:
        dying, living = await cluster.mount(DEAD), await cluster.mount(0xB000)
        works = [Work(b"a", seed), Work(b"b", seed + 100)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(works[1].run, living, 60)
            async with trio.open_nursery() as ending:
                ending.start_soon(until_killed, works[0], dying, ending.cancel_scope)
                enough = rng.randrange(3, 40)
                while len(works[0].history.states) < enough:
                    await trio.sleep(0)
                await trio.sleep(rng.random() * 0.02)
                ending.cancel_scope.cancel()
                dying.kill()
            await fenced(cluster)
            # another mount takes over the tree, possibly before its log tree is merged
            await living.files.sync()
            found = found_tree(living.volume, snapshot(living.volume), b"a")
            states = works[0].history.states
            states.append(works[0].tree.state())
            works[0].check(found.state, len(states) - 1)
            tree = Tree.of(b"a", seed, found.root, found.state)
            if found.root:
                for _ in range(20):
                    await tree.step(living.files)
                await living.files.sync()
                assert found_tree(living.volume, snapshot(living.volume), b"a").state == tree.state()
        await living.files.sync()
        assert found_tree(living.volume, snapshot(living.volume), b"b").state == works[1].tree.state()
        assert living.log.errors == []
    assert damage(io.images) == []
