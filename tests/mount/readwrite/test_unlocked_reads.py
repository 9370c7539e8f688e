"""Small direct reads, which do not hold the cluster lock, and check afterwards that their blocks were still theirs."""

import os
from collections.abc import Callable

from scoutfs.files.caller import ROOT
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.mount.fuse.buffers import AT_ONCE
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.storage import DATA
from tests.world.world import World, simulated

OLD, SECRET = b"o" * BLOCK_SIZE, b"S" * BLOCK_SIZE
SLOW = 2.0
"""Seconds that a delayed read spends on its way."""


def new_file(node: Operations) -> int:
    ino = node.make(b"file", OLD)
    node.inside.call(node.files.sync)
    return ino


def start_slow_read(host: Machine) -> Callable[[], bytes]:
    """Start a direct read that the device executes only later; return a function that waits for its result."""
    reader = host.shell()
    file = reader.call("open", "file", os.O_RDONLY | os.O_DIRECT)
    assert reader.call("read", file, 5, BLOCK_SIZE) == OLD[5:]
    host.adapter.delay_next("read", DATA, SLOW, "mount.scoutfs")
    result = reader.start("read", file, 0, BLOCK_SIZE)
    host.world.wait_until(lambda: host.inside.files.dirty_data._transfers._reads, "the read", interval=0.001)
    return result


def give_block_to_another_file(world: World, node: Operations, ino: int) -> None:
    """Move the file's block to a new file, and overwrite it there.  A hole remains."""
    begun = world.now
    target = node.make(b"target")
    node.run(move_blocks, Move(ino, 0, BLOCK_SIZE, target, 0))
    node.write(target, 0, SECRET)
    node.inside.call(node.files.sync)
    assert world.now < begun + SLOW / 2, "nothing waits for the read"


@simulated
def test_a_read_is_repeated_if_another_node_had_the_lock_meanwhile(world: World) -> None:
    node, other = map(Operations, world.start(1, 1))
    ino = new_file(node)
    result = start_slow_read(node.host)
    give_block_to_another_file(world, other, ino)
    node.inode(ino)  # the node has the lock again, with another grant
    assert result() == bytes(BLOCK_SIZE)


@simulated
def test_a_read_is_repeated_if_this_node_has_moved_its_blocks(world: World) -> None:
    [node] = map(Operations, world.start(1))
    ino = new_file(node)
    result = start_slow_read(node.host)
    give_block_to_another_file(world, node, ino)
    assert result() == bytes(BLOCK_SIZE)


@simulated
def test_a_read_does_not_return_blocks_that_were_freed_and_discarded(world: World) -> None:
    [node] = map(Operations, world.start(1))
    ino = new_file(node)
    result = start_slow_read(node.host)
    node.run(set_size, ino, 0, ROOT)
    assert node.run(finish_truncate, ino)
    node.inside.call(node.files.sync)
    node.inside.call(node.files.trim, 0, node.files.total_data_blocks, 0)
    assert result() == b""


@simulated
def test_reads_of_a_hung_disk_hold_a_bounded_number_of_buffers(world: World) -> None:
    _, host = world.start(1, 1)
    node = Operations(host)
    new_file(node)
    file = host.shell().call("open", "file", os.O_RDONLY | os.O_DIRECT)
    opened = host.inside.node.operations.raw_handler.handles[file.handle]

    async def read() -> bytes:
        return bytes(await opened.read(0, BLOCK_SIZE))

    assert host.inside.call(read) == OLD
    host.hang_storage()
    reads = [host.inside.start(read) for _ in range(2 * AT_ONCE)]
    world.sleep(0.5)
    assert node.files.dirty_data._transfers._reads == AT_ONCE
    host.heal()
    assert all(read.result() == OLD for read in reads)
