"""Windows keep growing files contiguous, and remain free space (spec 06 §5.7)."""

import random
from collections.abc import Iterable

import pytest

from scoutfs.client.volume import windows
from scoutfs.client.volume.data_space import LOW
from scoutfs.files.caller import ROOT
from scoutfs.files.data.allocation import Preallocation
from scoutfs.files.data.writing import write
from scoutfs.files.errors import NoDataSpace
from scoutfs.format.extent import Extent
from tests.client.volume.test_data_space import World, blocks
from tests.files import world as files
from tests.files.world import BLOCK


class RealSpace(files.Space):
    """Data blocks in memory that a real allocator hands out."""

    def __init__(self) -> None:
        super().__init__()
        self.real = World((64, 50_000))

    def allocate(self, count: int) -> tuple[int, int]:
        return self._used(*self.real.space.allocate(count))

    def allocate_for(self, ino: int, count: int, ahead: int) -> tuple[int, int]:
        return self._used(*self.real.space.allocate_for(ino, count, ahead))

    def give_back(self, blkno: int, count: int) -> None:
        self.used.difference_update(range(blkno, blkno + count))
        self.real.space.give_back(blkno, count)

    def _used(self, start: int, count: int) -> tuple[int, int]:
        assert self.used.isdisjoint(range(start, start + count))
        self.used.update(range(start, start + count))
        return start, count


def lengths(options: Preallocation, order: Iterable[int], *, commits: bool = False) -> list[int]:
    """Return the runs of blocks of a file after writing its blocks in this order, alternating with another file."""
    world = files.World()
    space = world.space = RealSpace()
    inos = [world.make(name) for name in (b"a", b"b")]
    for number in order:
        for ino in inos:
            world.run(write, ino, number * BLOCK, bytes([number]) * BLOCK, ROOT, options)
            assert world.extents(ino)[-1].end * BLOCK == world.inode(ino).size
            if commits:
                space.real.commit()
    world.check()
    for ino in inos:
        assert world.contents(ino)[::BLOCK] == bytes(sorted(order))
    runs: list[list[int]] = []
    for extent in world.extents(inos[0]):
        if runs and sum(runs[-1]) == extent.blkno:
            runs[-1][1] += extent.length
        else:
            runs.append([extent.blkno, extent.length])
    return [length for _, length in runs]


def test_files_are_as_contiguous_as_with_the_kernel_module() -> None:
    """Spec 06 §5.7: output of the original's tests."""
    ahead = Preallocation(32)
    assert lengths(ahead, range(64)) == [1, 1, 2, 4, 8, 16, 32]
    assert len(lengths(ahead, range(128))) == 9
    assert len(lengths(ahead, range(32)[::-1])) == 32
    regions = Preallocation(16, contig_only=False)
    assert lengths(regions, range(64)) == [1, 1, 2, 4, 8, 16, 16, 16]
    assert len(lengths(regions, range(64)[::-1])) == 8


def test_windows_outlast_commits() -> None:
    assert lengths(Preallocation(32), range(64), commits=True) == [1, 1, 2, 4, 8, 16, 32]


def test_a_commit_records_windows_as_free() -> None:
    world = World((64, 5000))
    assert world.space.allocate_for(5, 2, 100) == (64, 2)
    assert (world.space.available, world.space.freed_blocks) == (4998, -2)
    world.commit()
    assert blocks(world.avail) == set(range(66, 5064))


def test_the_intent_log_records_a_block_of_a_window_when_it_is_used() -> None:
    world = World((64, 5000))
    for start in (64, 66):
        world.space.allocate_for(5, 2, 100)
        assert world.space.is_new(start, 2)
        assert world.space.take_unlogged() == ([(start, 2)], [])
    world.commit()
    world.space.allocate_for(5, 2, 100)
    assert world.space.take_unlogged() == ([(68, 2)], [])


def test_other_files_take_the_windows_when_space_is_short() -> None:
    world = World((64, 100), flags=LOW)
    world.space.allocate_for(5, 1, 50)
    world.space.allocate_for(6, 1, 50)
    assert [world.space.allocate_for(7, 100, 100), world.space.allocate(100)] == [(65, 49), (115, 49)]
    with pytest.raises(NoDataSpace):
        world.space.allocate_for(5, 1, 50)


def test_a_window_whose_blocks_have_left_the_node_is_not_used() -> None:
    world = World((64, 5000))
    world.space.allocate_for(5, 1, 100)
    world.space.allocate_for(6, 1, 100)
    world.commit()
    world.avail.remove(Extent(65, 10))
    world.avail.remove(Extent(170, 10))
    assert world.space.allocate_for(6, 50, 100) == (165, 5)
    assert world.space.allocate_for(5, 1, 100) == (180, 1)


def test_complete_files_leave_no_gaps() -> None:
    world = World((64, 5000))
    for ino in range(10):
        assert world.space.allocate_for(ino, 3, 8) == (64 + 3 * ino, 3)
        world.windows.finish(ino)


def test_an_operation_that_is_retried_gets_the_same_blocks() -> None:
    world = World((64, 5000))
    first = world.space.allocate_for(5, 2, 100)
    world.space.allocate_for(6, 2, 100)
    world.space.give_back(*first)
    assert world.space.allocate_for(5, 2, 100) == first


@pytest.mark.parametrize("seed", range(3))
def test_no_block_is_lost_or_given_twice(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(windows, "WINDOWS_MAX", 4)
    rng = random.Random(seed)
    world = World((64, 2500), (6000, 30), (7000, 900), flags=LOW)
    free = blocks(world.avail)
    while free:
        ino = rng.randrange(8)
        start, count = world.space.allocate_for(ino, rng.choice((1, 7, 30)), rng.choice((1, 50, 400, 3000)))
        if rng.random() < 0.2:
            world.space.give_back(start, count)
        else:
            assert free.issuperset(range(start, start + count))
            free -= set(range(start, start + count))
        if rng.random() < 0.1:
            world.windows.finish(ino)
        if rng.random() < 0.1:
            world.commit()
            assert blocks(world.avail) == free
        assert world.space.available == len(free)
