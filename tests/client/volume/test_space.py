"""Volumes that grow or are full."""

import errno

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extent_changes import extent_at, set_extent
from scoutfs.files.data.writing import preallocate
from scoutfs.files.errors import NoSpace
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.namespace.linking import unlink
from scoutfs.format.superblock import SuperBlock, SuperBlockStruct
from scoutfs.storage.volume import SUPER_OFFSET
from tests.memory import PAGE
from tests.world import steps
from tests.world.clients import grow, logged_errors, start_clients
from tests.world.operations import ROOT_INO, Operations
from tests.world.storage import META
from tests.world.world import World, simulated

META_BLOCKS = 4096
"""Initial number of metadata blocks: 256 MiB."""
DATA_BLOCKS = 1 << 18
"""Initial number of data blocks: 1 GiB."""


def start(world: World) -> Operations:
    """Return the only read-write node of a small volume."""
    _, host = start_clients(world, 1, meta_blocks=META_BLOCKS, data_blocks=DATA_BLOCKS)
    return Operations(host)


def create_and_sync(node: Operations, count: int) -> None:
    for _ in range(count):
        node.make(b"%d" % node.files.transactions.commits)
        node.inside.call(node.files.sync)


def fill(node: Operations, ino: int, size: int) -> None:
    """Preallocate the first `size` bytes of a file."""
    at = 0
    while at < size:
        at = node.run(preallocate, ino, at, size - at, ROOT)


def free_blocks(node: Operations) -> int:
    """Return the number of free data blocks, as the server counts them."""
    return node.inside.call(node.inside.client.statfs).free_data_blocks


@simulated
def test_nodes_use_added_space(world: World) -> None:
    [host] = world.start(1, meta_blocks=META_BLOCKS, data_blocks=DATA_BLOCKS)
    node = Operations(host)
    create_and_sync(node, 5)
    grow(world, host, meta_factor=4, data_factor=4)
    create_and_sync(node, 60)
    assert max(world.storage.images[META].pages) * PAGE >= META_BLOCKS << 16
    assert node.files.total_data_blocks == 4 * DATA_BLOCKS
    assert logged_errors(world) == []


@simulated
def test_inode_numbers_that_a_mount_cannot_show_are_not_allocated(world: World) -> None:
    [host] = world.create(1)
    meta = world.storage.images[META]
    parsed = SuperBlockStruct.parse(meta.read(SUPER_OFFSET, PAGE))
    parsed.next_ino = 2**63 - 5
    meta.write(SUPER_OFFSET, SuperBlock(parsed).build())
    host.mount(steps.AUTO)
    with pytest.raises(ScoutfsError, match="no inode number is left") as caught:
        Operations(host).make(b"file")
    assert caught.value.errno == errno.ENOSPC


@simulated
def test_freed_space_is_available_immediately(world: World) -> None:
    node = start(world)
    fill(node, node.make(b"old"), 200 << 20)
    rest = node.make(b"rest")
    with pytest.raises(NoSpace):
        fill(node, rest, DATA_BLOCKS * BLOCK_SIZE)
    node.remove(b"old")
    fill(node, node.make(b"new"), 190 << 20)
    assert logged_errors(world) == []


@pytest.mark.parametrize("commits_between", [0, 1, 2])
@simulated
def test_files_that_share_blocks_can_be_deleted(world: World, commits_between: int) -> None:
    """A damaged volume: the second deletion frees blocks that are free already, here or on the server."""
    node = start(world)
    one = node.make(b"one")
    two = node.make(b"two")
    fill(node, one, 32 * BLOCK_SIZE)
    shared = node.run(extent_at, one, 0)
    assert shared is not None
    part = shared._replace(blkno=shared.blkno + 7, length=25)
    node.run(lambda batch: set_extent(batch, batch.open(two), part))
    node.inside.call(node.files.sync)
    free = free_blocks(node)
    for ino, name in ((one, b"one"), (two, b"two")):
        node.run(unlink, ROOT_INO, name)
        node.run(delete_some, ino)
        create_and_sync(node, commits_between)
    create_and_sync(node, 2)
    assert free_blocks(node) == free + 32
    [report] = logged_errors(world)
    assert f"blocks {part.blkno}+25 were freed twice" in report
