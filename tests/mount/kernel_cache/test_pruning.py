"""Eviction of unused inodes from the kernel (spec 05 §6)."""

import pytest
import trio

from scoutfs.files.caller import ROOT
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.linking import unlink
from scoutfs.format.superblock import ROOT_INO
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.kernel_cache.inodes import KNOWN_MAX
from scoutfs.mount.kernel_cache.pruning import PAUSE
from tests.deadlines import until
from tests.mount.kernel_world import World
from tests.world.operations import Operations
from tests.world.system_calls import SystemCalls
from tests.world.world import World as SimulatedWorld
from tests.world.world import simulated

EVERYTHING = ("all unused",)


@pytest.fixture
def world() -> World:
    """A kernel without PRUNE."""
    made = World()
    made.kernel.supports_prune = False
    return made


def make(world: World, name: bytes) -> int:
    volume = world.client.world
    ino = volume.run(create, ROOT_INO, name, volume.new_ino(), 0o100644, ROOT).ino
    world.cache.remember(ino)
    return ino


async def until_everything_is_forgotten(world: World) -> None:
    # the notification is sent from a thread, which the test clock does not wait for
    await until(lambda: EVERYTHING in world.kernel.told, 1)


async def want_deletion(world: World, ino: int, seconds: float) -> int:
    """Let another node request the deletion of an inode repeatedly; return the number of complete evictions."""
    world.kernel.told.clear()
    end = trio.current_time() + seconds
    while trio.current_time() < end:
        await world.cache.deletion_wanted(ino // LOCK_GROUP)
        await trio.sleep(10)
    return world.kernel.told.count(EVERYTHING)


async def test_an_older_kernel_evicts_everything_only_after_a_deletion_elsewhere(world, nursery, autojump_clock):
    nursery.start_soon(world.cache.run)
    ino, _ = make(world, b"file"), make(world, b"other")
    assert await want_deletion(world, ino, 3 * PAUSE) == 0
    world.client.world.run(unlink, ROOT_INO, b"file")
    await world.cache.deletion_wanted(ino // LOCK_GROUP)
    await until_everything_is_forgotten(world)
    # like the working directory of a process
    assert await want_deletion(world, ino, 100 * PAUSE) < 10


async def test_an_older_kernel_evicts_everything_if_there_are_too_many_inodes(world, nursery, autojump_clock):
    nursery.start_soon(world.cache.run)
    for ino in range(2, KNOWN_MAX + 3):
        world.cache.remember(ino)
    await until_everything_is_forgotten(world)


async def test_a_kernel_with_prune_keeps_all_other_inodes(nursery, autojump_clock):
    world = World()
    nursery.start_soon(world.cache.run)
    ino = make(world, b"file")
    world.client.world.run(unlink, ROOT_INO, b"file")
    assert await want_deletion(world, ino, 3 * PAUSE) == 0


@simulated
def test_a_file_cached_by_an_older_kernel_on_another_node_is_deleted(world: SimulatedWorld):
    one, other = world.start(1, 1)
    other.linux.supports_prune = False
    assert not other.inside.node.mount.kernel.notifications.supports_prune
    operations = Operations(one)
    ino = operations.make(b"file", b"contents")
    assert other.run(SystemCalls.read_file, "file") == b"contents"
    world.sleep(1.0)
    assert ino in other.inside.files.open_inodes
    one.run(SystemCalls.unlink, "file")
    world.wait_until(lambda: operations.inode(ino) is None, "the deletion")


async def test_eviction_waits_for_a_forget_that_the_kernel_has_queued(nursery):
    world = World()
    evicted, used = make(world, b"evicted"), make(world, b"used")
    for ino in (evicted, used):
        world.cache.may_be_unlinked(ino)
    world.kernel.unknown.add(evicted)

    async def forget_late() -> None:
        await until(lambda: world.kernel.asked.count(evicted) >= 3, 0)
        world.cache.forget(evicted, 1)

    nursery.start_soon(forget_late)
    await world.cache.prune_unlinked()
    assert world.client.kept == {ROOT_INO, used}
    assert ("attributes", used) not in world.kernel.told, "Linux would ignore the reply to a pending GETATTR"
