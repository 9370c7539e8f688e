"""Lookups by which a node follows the directories that another has moved (kernel-caches §5)."""

from scoutfs.mount.kernel_cache.moved_directories import TIMEOUT
from tests.world import steps
from tests.world.machine import Machine
from tests.world.system_calls import RENAME_EXCHANGE, SystemCalls
from tests.world.test_directory_locks import Opened
from tests.world.test_names import mount_of
from tests.world.test_rejoining import fence
from tests.world.world import World, simulated


def start(world: World) -> list[Machine]:
    hosts = world.start(1, 1)
    for path in ("a", "b", "a/one", "a/two"):
        hosts[0].run(SystemCalls.mkdir, path)
    return hosts


def has_dentry(opened: Opened, path: str) -> bool:
    """Return True if Linux has an open directory under a path.  Sends no request."""
    inode = mount_of(opened.host).root
    for name in path.encode().split(b"/"):
        if name not in inode.children:
            return False
        inode = inode.children[name].inode
    return inode is opened.file.inode


@simulated
def test_a_node_without_any_lock_has_followed_when_the_rename_returns(world: World) -> None:
    there, here = start(world)
    one, two = Opened(here, "a/one"), Opened(here, "a/two")
    there.run(SystemCalls.move, "a/one", "b/first")
    assert has_dentry(one, "b/first")
    there.run(SystemCalls.move, "b/first", "a/two", RENAME_EXCHANGE)
    assert has_dentry(one, "a/two")
    assert has_dentry(two, "b/first")


@simulated
def test_renames_on_two_nodes_do_not_wait_for_each_other(world: World) -> None:
    hosts = start(world)
    opened = Opened(hosts[1], "a/one"), Opened(hosts[0], "a/two")
    begun = world.now
    calls = [host.start(SystemCalls.move, f"a/{name}", f"b/{name}") for host, name in zip(hosts, ("one", "two"))]
    for call in calls:
        call.result(steps.DEADLINE)
    assert world.now - begun < TIMEOUT / 5
    world.sleep(0.5)
    assert has_dentry(opened[0], "b/one")
    assert has_dentry(opened[1], "b/two")


@simulated
def test_a_node_follows_the_moves_that_it_has_missed_while_fenced(world: World) -> None:
    there, here = start(world)
    opened = Opened(here, "a/one")
    holder = Opened(here, "b")
    assert holder.locks()
    rid = fence(world, here)
    there.run(SystemCalls.move, "a/one", "b/one")
    holder.close()
    world.await_rejoin(here, rid)
    world.sleep(2)
    assert has_dentry(opened, "b/one")
