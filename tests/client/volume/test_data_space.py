"""Data blocks of a transaction: no block is allocated twice or lost (spec 04 §6.5)."""

import random
from contextlib import suppress

import pytest

from scoutfs.client.volume.data_space import CACHED_BLOCKS, LOW, DataAllocator
from scoutfs.client.volume.dirty_data import DirtyData
from scoutfs.client.volume.windows import Windows
from scoutfs.files.errors import NoSpace
from scoutfs.files.store import CommitNeeded
from scoutfs.format.extent import Extent
from scoutfs.metadata.allocator import DATA_COMMIT_LOW
from scoutfs.metadata.blocks import NotCached
from scoutfs.metadata.free_extents import NO_EXTENTS, FreeExtents
from scoutfs.storage import Device
from tests.memory import Image, MemoryIO
from tests.metadata.writing import Device as MetaDevice
from tests.metadata.writing import Pool

TOTAL = 1 << 20


class World:
    """Return a data space with several free extents."""

    def __init__(self, *extents: tuple[int, int], flags: int = 0) -> None:
        writer, allocator = MetaDevice().writer(), Pool()
        self.avail = FreeExtents(writer, allocator, NO_EXTENTS._replace(flags=flags))
        self.freed = FreeExtents(writer, allocator)
        for extent in extents:
            self.avail.insert(Extent(*extent))
        io = MemoryIO({"data": Image(TOTAL << 12)})
        self.device = Device.open("data", writable=True, io=io)
        self.data = DirtyData(self.device)
        self.windows = Windows()
        self.space = DataAllocator(self.data, TOTAL, self.avail, self.freed, self.windows)

    def commit(self) -> None:
        self.space.finish()
        self.space = DataAllocator(self.data, TOTAL, self.avail, self.freed, self.windows)

    def damage_reports(self) -> list[str]:
        """Return a list that receives the reports of damage from now on."""
        reports: list[str] = []
        self.avail.tree.writer.reader.report_damage = reports.append
        return reports


def blocks(extents: FreeExtents) -> set[int]:
    return {block for extent in extents.extents() for block in range(extent.start, extent.start + extent.length)}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
def test_every_block_is_in_one_place(seed: int) -> None:
    rng = random.Random(seed)
    world = World((64, 5000), (6000, 300), (7000, 9000))
    everything, used, let_go = blocks(world.avail), set[int](), set[int]()
    logged_used, logged_freed = set[int](), set[int]()
    for _ in range(300):
        if rng.random() < 0.1:
            for logged, extents in zip((logged_used, logged_freed), world.space.take_unlogged()):
                new = {block for extent in extents for block in range(extent.start, extent.last + 1)}
                assert new.isdisjoint(logged)
                logged |= new
            assert (logged_used, logged_freed) == (used | let_go, let_go)
        if used:
            block = rng.choice(tuple(used))
            assert world.space.is_new(block, 1) == (block not in logged_used)
        if rng.random() < 0.6:
            taken: list[tuple[int, int]] = []
            with suppress(CommitNeeded):
                while len(taken) < 3:
                    taken.append(world.space.allocate(rng.choice((1, 7, 300, 3000))))
            if rng.random() < 0.3:
                for start, count in reversed(taken):
                    world.space.give_back(start, count)
                continue
            for start, count in taken:
                new = set(range(start, start + count))
                assert not new & used
                assert new <= everything
                used |= new
        elif used:
            start = rng.choice(sorted(used))
            count = next(count for count in range(1, 1 << 20) if start + count not in used or count == 50)
            world.space.free(start, count)
            gone = set(range(start, start + count))
            used -= gone
            let_go |= gone
        assert world.space.available == len(everything - used - let_go)
    avail, freed = world.space.finish()
    assert blocks(world.avail) == everything - used - let_go
    assert blocks(world.freed) == let_go
    assert (avail.total_len, freed.total_len) == (len(everything - used - let_go), len(let_go))


def test_small_requests_get_consecutive_blocks() -> None:
    space = World((64, 1 << 16)).space
    assert [space.allocate(10) for _ in range(4)] == [(64, 10), (74, 10), (84, 10), (94, 10)]
    start, count = space.allocate(CACHED_BLOCKS)
    assert (start, count) == (64 + CACHED_BLOCKS, CACHED_BLOCKS)
    space.give_back(start, count)
    assert space.allocate(1) == (start, 1)


def test_freed_blocks_are_available_after_a_commit() -> None:
    space = World((64, 10), flags=LOW).space
    assert space.allocate(10) == (64, 10)
    space.free(64, 5)
    with pytest.raises(CommitNeeded):
        space.allocate(1)


@pytest.mark.parametrize(("flags", "error"), [(0, CommitNeeded), (LOW, NoSpace)])
def test_the_server_flag_decides_whether_space_is_exhausted(flags: int, error: type[Exception]) -> None:
    space = World((64, 10), flags=flags).space
    assert space.allocate(100) == (64, 10)
    with pytest.raises(error):
        space.allocate(1)


@pytest.mark.parametrize(("pool", "wants_commit"), [(DATA_COMMIT_LOW, True), (DATA_COMMIT_LOW - 1, False)])
def test_a_small_pool_is_used_up_before_a_commit(pool: int, wants_commit: bool) -> None:
    space = World((64, pool)).space
    space.allocate(1)
    assert space.wants_commit == wants_commit


def test_new_blocks_are_recognized_in_any_order_of_allocation() -> None:
    space = World((64, 2), (70, 8), (100, 64), (200, 1)).space
    taken = {block for _ in range(3) for start, count in [space.allocate(100)] for block in range(start, start + count)}
    for start in range(60, 205):
        for count in (1, 2, 9):
            assert space.is_new(start, count) == taken.issuperset(range(start, start + count))


def test_double_freed_and_already_free_blocks_are_skipped() -> None:
    world = World((64, 100))
    reports = world.damage_reports()
    world.space.free(1000, 5)
    world.space.free(1003, 4)
    world.space.free(60, 10)
    world.space.finish()
    assert blocks(world.freed) == {*range(1000, 1007), *range(60, 64)}
    assert blocks(world.avail) == set(range(64, 164))
    assert len(reports) == 2


def test_free_blocks_beyond_the_end_of_the_device_are_left_out() -> None:
    world = World((64, 10), (TOTAL - 100, 5000), (TOTAL + 8000, 40_000))
    reports = world.damage_reports()
    assert world.space.allocate(3000) == (TOTAL - 100, 100)
    assert world.space.allocate(3000) == (64, 10)
    world.avail.total_len = 7
    with pytest.raises(CommitNeeded):
        world.space.allocate(1)
    assert world.avail.total_len == 0
    assert ["beyond" in text for text in reports] == [True, True, False]


def test_the_event_loop_does_not_block_on_the_device() -> None:
    world = World((64, 10))
    space = world.space
    space.may_block = False
    space.write(64, b"x" * 8192)
    assert space.read(65, 1) == b"x" * 4096
    with pytest.raises(NotCached):
        space.read(65, 2)
    world.data.write_rest()
    with pytest.raises(NotCached):
        space.read(65, 1)
    space.may_block = True
    assert space.read(65, 2) == b"x" * 4096 + bytes(4096)


def test_freed_dirty_blocks_are_not_written() -> None:
    world = World((64, 10))
    world.space.write(64, b"x" * 12288)
    world.space.free(65, 1)
    world.data.write_rest()
    assert world.device.read(64 << 12, 12288) == b"x" * 4096 + bytes(4096) + b"x" * 4096
