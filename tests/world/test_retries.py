"""Request handlers that wait by being called again, see `scoutfs.client.volume.retry`."""

import stat

import trio

from scoutfs.client.volume.retry import call, settled
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.inode import read_inode
from scoutfs.files.namespace.create import create
from scoutfs.files.store import read_lock
from scoutfs.locks.ranges import LOCK_GROUP
from tests.world.clients import start_clients
from tests.world.operations import ROOT_INO, Operations
from tests.world.world import World, simulated


def three_nodes(world: World) -> tuple[Operations, Operations, Operations, int]:
    """Return three nodes, and a file of the last one that is not under the root's lock."""
    nodes = [Operations(host) for host in start_clients(world, 3)[-3:]]
    ino = nodes[2].make(b"file")
    assert ino // LOCK_GROUP != ROOT_INO // LOCK_GROUP
    return *nodes, ino


def read_both(node: Operations, ino: int) -> tuple[int, int]:
    """Return the modes of the root and of a file as a handler would, without a checkpoint in between."""
    return tuple(stat.S_IMODE(node.files.try_ask(read_lock(n), read_inode, n, 2).mode) for n in (ROOT_INO, ino))


async def handle(handler, *arguments):
    return await settled(call(handler, *arguments))


@simulated
def test_the_wait_for_one_lock_holds_no_other(world: World) -> None:
    reader, writer, frozen, ino = three_nodes(world)
    writer.run(set_attributes, ROOT_INO, NewAttributes(mode=0o751), ROOT)
    frozen.host.freeze()
    reading = reader.inside.start(handle, read_both, reader, ino)
    world.sleep(0.3)
    changing = writer.inside.start(writer.files.run, set_attributes, ROOT_INO, NewAttributes(mode=0o750), ROOT)
    world.sleep(0.5)
    assert (changing.has_ended, reading.has_ended) == (True, False)
    frozen.host.heal()
    assert reading.result() == (0o750, 0o644)


@simulated
def test_a_handler_that_keeps_losing_one_of_its_locks_takes_both(world: World) -> None:
    reader, one, other, ino = three_nodes(world)
    take = reader.files.take
    tasks = set()

    def handler() -> tuple[int, int]:
        tasks.add(trio.lowlevel.current_task())
        return read_both(reader, ino)

    async def take_slowly(holder, request) -> None:
        """Give the other nodes time to take back any lock that the reader is not holding."""
        await take(holder, request)
        if trio.lowlevel.current_task() in tasks:  # or background work would hold the other lock for it
            await trio.sleep(1)

    async def keep_changing(node: Operations, changed: int) -> None:
        while not reading.has_ended:
            await node.files.run(set_attributes, changed, NewAttributes(mode=0o755), ROOT)
            await trio.sleep(0.1)

    one.run(set_attributes, ROOT_INO, NewAttributes(mode=0o755), ROOT)
    reader.files.take = take_slowly
    reading = reader.inside.start(handle, handler)
    one.inside.start(keep_changing, one, ROOT_INO)
    other.inside.start(keep_changing, other, ino)
    world.sleep(20)
    assert reading.has_ended
    assert reading.result() == (0o755, 0o755)


@simulated
def test_a_handler_makes_its_change_once_and_in_the_event_loop(world: World) -> None:
    node, _, _, _ = three_nodes(world)
    ino = node.inside.call(node.files.new_ino, False)
    calls, changes = [], []

    def handler() -> None:
        calls.append(trio.lowlevel.current_task())
        changes.append(node.files.try_run(create, ROOT_INO, b"new", ino, stat.S_IFREG, ROOT).ino)

    node.inside.call(handle, handler)
    assert len(calls) > 1
    assert changes == [ino]
