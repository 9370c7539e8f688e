"""Kill a node at any moment: after fencing, other nodes continue with all changes that it had synced."""

import random

import pytest

from scoutfs.client.background import worker
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.server.fencing import client_recovery
from scoutfs.server.trees import get_log_trees
from tests.client.cut_checks import History, nearest
from tests.client.file_trees import Found, State, Tree, found_tree
from tests.memory_volume import snapshot
from tests.world import steps
from tests.world.world import World, simulated


@pytest.fixture(autouse=True)
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run log merges and compactions continuously, and give up on disconnected nodes immediately."""
    monkeypatch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", 0)
    monkeypatch.setattr(worker, "MERGE_INTERVAL", 0.01)
    monkeypatch.setattr(worker, "COMPACTION_INTERVAL", 0.02)
    monkeypatch.setattr(client_recovery, "RECONNECT_TIMEOUT", 0.01)


class Work:
    """Work of a node in its own tree until it is killed."""

    def __init__(self, name: bytes, seed: int) -> None:
        self.tree, self.history = Tree(name, seed), History(name)
        self.synced = 0

    async def run(self, files: VolumeClient, count: int) -> None:
        """Run `count` operations, and sync sometimes."""
        await self.tree.begin(files)
        self.history.states.append(self.tree.state())
        for step in range(count):
            # an operation that has begun may take effect even if its caller is killed
            await self.tree.step(files)
            self.history.states.append(self.tree.state())
            if step % 5 == 2:
                latest = len(self.history.states) - 1
                await files.sync()
                self.synced = latest

    def check(self, found: State, last: int) -> None:
        """Check that the tree is as after an operation since the last sync; `last` was the last that returned."""
        numbers = [number for number in self.history.with_shape(found.shape) if self.synced <= number <= last]
        assert numbers, nearest(self.history, found)


def committed_tree(world: World, name: bytes) -> Found:
    volume = world.volume()
    return found_tree(volume, snapshot(volume), name)


@pytest.mark.parametrize("variant", range(3))
@simulated
def test_other_nodes_continue_after_a_node_was_killed(world: World, variant: int) -> None:
    seed = 3 * world.scheduler.seed + variant
    rng = random.Random(seed)
    living, dying = world.start(1, 1)
    files = living.inside.files
    rid = dying.rid
    interrupted = Work(b"a", seed)
    continued = Work(b"b", seed + 100)
    continuing = living.inside.start(continued.run, files, 60)
    doomed = dying.inside.start(interrupted.run, dying.inside.files, 10_000)
    enough = rng.randrange(3, 40)
    world.wait_until(lambda: len(interrupted.history.states) >= enough or doomed.has_ended, "the work", interval=0.001)
    world.sleep(rng.random() * 0.02)
    assert not doomed.has_ended, doomed.result()
    dying.kill()
    reclaimed = f"reclaimed resources for fenced rid {rid}"
    world.wait_until(lambda: steps.count_in_logs(reclaimed, living), "the reclaim", interval=0.005)

    # Another node takes over the tree, possibly before its log tree is merged.
    living.inside.call(files.sync)
    found = committed_tree(world, b"a")
    states = interrupted.history.states
    states.append(interrupted.tree.state())
    interrupted.check(found.state, len(states) - 1)
    if found.root:
        tree = Tree.of(b"a", seed, found.root, found.state)
        for _ in range(20):
            living.inside.call(tree.step, files)
        living.inside.call(files.sync)
        assert committed_tree(world, b"a").state == tree.state()

    continuing.result()
    living.inside.call(files.sync)
    assert committed_tree(world, b"b").state == continued.tree.state()
    assert living.errors == []
    world.check()
