"""Deletions that a sync waits for, with nodes that use the inode or do not answer (spec 05 §6)."""

from scoutfs.files.namespace.linking import unlink
from tests.world.machine import Machine, Shell
from tests.world.operations import ROOT_INO, Operations
from tests.world.system_calls import File
from tests.world.world import World, simulated


def start_without_background(world: World) -> list[Machine]:
    """Start two nodes that delete inodes only when the test asks for it."""
    hosts = world.start(1, 1)
    for host in hosts:
        host.inside.call(host.inside.background.stop)
    return hosts


def close(world: World, program: Shell, file: File) -> None:
    program.call("close", file)
    world.sleep(0.1)  # Linux sends RELEASE in the background


@simulated
def test_a_node_omits_inodes_that_its_kernel_evicts_from_its_response(world: World) -> None:
    one, other = start_without_background(world)
    operations = Operations(one)
    cached = operations.make(b"cached")
    used = operations.make(b"used")
    program = other.shell()
    cached_file = program.call("open", "cached")
    used_file = program.call("open", "used")
    for name in (b"cached", b"used"):
        operations.run(unlink, ROOT_INO, name)
    # If the file had been closed earlier, the revocation of its lock would have evicted it.
    close(world, program, cached_file)
    assert cached in other.inside.files.open_inodes

    assert one.inside.call(one.inside.background.deletions.delete, cached, used) == 1
    one.inside.call(operations.files.finish_deletions)
    assert operations.inode(cached) is None
    assert operations.inode(used) is not None

    close(world, program, used_file)
    one.inside.call(operations.files.finish_deletions)
    assert operations.inode(used) is None


@simulated
def test_deletions_delayed_by_a_paused_node_are_finished_later(world: World) -> None:
    one, paused = start_without_background(world)
    operations = Operations(one)
    ino = operations.make(b"file")
    paused.pause()
    operations.remove(b"file")
    one.inside.call(operations.files.finish_deletions, 0.05)
    assert operations.inode(ino) is not None
    paused.heal()
    one.inside.call(operations.files.finish_deletions)
    assert operations.inode(ino) is None
