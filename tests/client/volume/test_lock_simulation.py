"""Locks of mounts and servers in random orders of events, given by a seed."""

import pytest

from tests.client.lock_world import World

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(25))
def test_tasks_get_exclusive_locks(seed: int) -> None:
    world = World(seed)
    world.run(60)
    assert world.done == 60


@pytest.mark.parametrize("seed", range(25))
def test_a_single_contended_lock(seed: int) -> None:
    world = World(seed, mounts=5, names=1)
    world.run(60)
    assert world.done == 60


@pytest.mark.parametrize("seed", range(25))
def test_failovers_during_lock_transfers(seed: int) -> None:
    world = World(seed, names=3)
    world.run(60, restarts=0.02)
    assert world.done == 60


@pytest.mark.parametrize("seed", range(25))
def test_continuous_release_of_unused_locks(seed: int) -> None:
    world = World(seed, idle_count=1)
    world.run(60, restarts=0.01)
    assert world.done == 60


@pytest.mark.parametrize("seed", range(25))
def test_other_nodes_continue_after_nodes_die(seed: int) -> None:
    world = World(seed, mounts=5, names=3)
    world.run(60, restarts=0.01, deaths=0.005)
