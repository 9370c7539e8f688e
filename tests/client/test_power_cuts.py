"""Power cuts at any point of the writes of a server and its clients cause no damage and lose no synced changes.

Unsynced operations are present up to some operation: all before it completely, none after it.  Only the contents of
existing blocks are overwritten in place: see `cut_checks.Checker`.
"""

from zlib import crc32

import pytest

from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.inode import read_inode
from tests.budget import SEED, budget, soak
from tests.client.archive_trees import ArchiveTree
from tests.client.cut_checks import SUPER_PAGE, Checker
from tests.client.cut_scripts import (
    Script,
    administered,
    another_server,
    assert_usable,
    on_the_leader,
    one_node,
    record,
    two_nodes,
    work_eagerly,
)
from tests.client.file_trees import Tree
from tests.client.power_cuts import cuts
from tests.files.contents import read_data
from tests.memory_volume import snapshot
from tests.world.operations import Operations
from tests.world.world import World, simulated

CUTS = budget(1, 15_000)
"""Minimum number of cuts for each script; one run has more than a thousand."""


@pytest.fixture(autouse=True)
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    work_eagerly(monkeypatch)


@pytest.mark.long
@soak
@pytest.mark.parametrize(
    ("script", "steps"),
    [
        (one_node, budget(30, 160)),
        (two_nodes, budget(16, 80)),
        (on_the_leader, budget(16, 80)),
        (another_server, budget(16, 80)),
    ],
    ids=["one_node", "two_nodes", "on_the_leader", "another_server"],
)
def test_power_cuts(script: Script, steps: int) -> None:
    count = 0
    seed = SEED
    while count < CUTS:  # the number of commits, and so of possible cuts, is random
        recording = record(script, seed, steps, Tree)
        checker = Checker(recording.histories, sample=200)
        for cut in cuts(recording.base, recording.log, seed=seed, random_cuts=5):
            checker.check(cut)
            if checker.count % 200 == 0:
                assert_usable(checker.reopened(cut), checker.count, Tree)
        count += checker.count
        seed += 1


@pytest.mark.slow
def test_power_cuts_with_archive_operations() -> None:
    """Opening volumes is slow, so only a selection of the superblocks is checked."""
    recording = record(administered, SEED, 10, ArchiveTree)
    checker = Checker(recording.histories, sample=1000)
    for cut in cuts(recording.base, recording.log, seed=SEED, random_cuts=5):
        if crc32(cut.page("meta", SUPER_PAGE)) % 8 == 0 or cut.place == len(recording.log):
            last = checker.check(cut)
    assert_usable(last, SEED, ArchiveTree)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_long_block_lists_leave_blocks_for_a_merge(seed: int) -> None:
    """Several nodes get new lists in one commit.  `record` fails if a request is refused for lack of space."""
    record(administered, seed, 10, ArchiveTree)


@simulated
def test_writes_to_moved_blocks_do_not_change_the_old_file(world: World) -> None:
    [host] = world.start(1)
    node = Operations(host)
    old = b"old" * 4096
    source = node.make(b"from", old)
    target = node.make(b"to")
    node.inside.call(node.files.sync)
    node.run(move_blocks, Move(source, 0, 8192, target, 0))
    node.write(target, 0, b"new")
    node.inside.call(node.files.dirty_data.write_back)  # as the write-back in the background does
    volume = world.volume()
    items = snapshot(volume)
    inode = read_inode(items, source, 2)
    assert inode is not None
    assert read_data(volume, items, inode, 0, inode.size) in (old, bytes(8192) + old[8192:])
