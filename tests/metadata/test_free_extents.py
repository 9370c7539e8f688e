"""Trees of free extents: vectors of the original, and consistency after any failure."""

import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scoutfs.errors import ScoutfsError
from scoutfs.format.extent import Extent, free_extent, free_extent_keys
from scoutfs.format.keys import Key, Zone
from scoutfs.metadata.blocks import NotFetched
from scoutfs.metadata.btree import NO_ROOT
from scoutfs.metadata.extents import InvalidExtent, NoExtent
from scoutfs.metadata.free_extents import FreeExtents, Moved, Stop, Zones, blocks_of_change, move_extents
from scoutfs.metadata.writer import NoBlocks
from tests.budget import examples
from tests.metadata.test_btree_writer import small_blocks
from tests.metadata.writing import Device, Pool, check_tree, unreadable


class Trees:
    """Two trees with a common allocator."""

    def __init__(self) -> None:
        self.device, self.pool = Device(), Pool()
        self.writer = self.device.writer()
        self.one = FreeExtents(self.writer, self.pool)
        self.other = FreeExtents(self.writer, self.pool)

    def damage_reports(self) -> list[str]:
        """Return a list that receives the reports of damage from now on."""
        reports: list[str] = []
        self.writer.reader.report_damage = reports.append
        return reports

    def check(self, tree: FreeExtents) -> list[tuple[int, int]]:
        """Check a tree, and return its extents."""
        items = [Key.from_sort_bytes(item.key) for item in check_tree(self.device, tree.tree.root, self.writer).items]
        places = [free_extent(key) for key in items if key.zone == Zone.FREE_EXTENT_BLKNO]
        sizes = [free_extent(key) for key in items if key.zone == Zone.FREE_EXTENT_ORDER]
        assert sorted(sizes) == sorted(places)
        assert sorted(items) == sorted(key for extent in places for key in free_extent_keys(extent))
        assert all(one.last + 1 < other.start for one, other in pairwise(places))
        assert tree.total_len == sum(extent.length for extent in places)
        assert list(tree.extents()) == places
        return [tuple(extent) for extent in places]


def filled(*extents: tuple[int, int]) -> Trees:
    """Return trees, the first one with these extents."""
    trees = Trees()
    for extent in extents:
        trees.one.insert(Extent(*extent))
    return trees


def test_insertions_and_removals_of_the_worked_example() -> None:
    # Spec 04 §17.8
    t = filled((100, 10), (120, 5), (110, 10))
    assert t.check(t.one) == [(100, 25)]
    for extent in ((99, 1), (125, 1)):
        t.one.insert(Extent(*extent))
    assert t.check(t.one) == [(99, 27)]
    with pytest.raises(InvalidExtent):
        t.one.insert(Extent(105, 1))
    t.one.remove(Extent(105, 3))
    assert t.check(t.one) == [(99, 6), (108, 18)]
    assert t.one.total_len == 24
    with pytest.raises(InvalidExtent):
        t.one.remove(Extent(104, 2))
    with pytest.raises(NoExtent):
        t.one.remove(Extent(200, 2))


def test_a_move_from_zones_of_the_worked_example() -> None:
    # Spec 04 §17.8
    t = filled((99, 6), (108, 18), (320, 30), (500, 900))
    zones = Zones(100, exclusive=1 << 1, vacant=1 << 3)
    assert move_extents(t.other, t.one, 60, t.pool, zones=zones) == Moved(60, Stop.DONE)
    assert t.check(t.other) == [(100, 5), (108, 18), (320, 30), (500, 7)]
    assert t.check(t.one) == [(99, 1), (507, 893)]


def test_a_large_move_of_the_worked_example() -> None:
    # Spec 04 §17.8
    t = filled((64, 5242816))
    assert move_extents(t.other, t.one, 1048576, t.pool) == Moved(1048576, Stop.DONE)
    assert t.check(t.other) == [(64, 1048576)]
    assert t.check(t.one) == [(1048640, 4194240)]


def test_allocation_takes_the_first_extent_of_the_largest_order() -> None:
    # Spec 04 §16.21: not the longest one.
    t = filled((10, 7), (100, 70), (300, 500))
    assert t.one.allocate(5) == (100, 5)
    assert t.one.allocate(1000) == (105, 65)
    assert t.one.allocate(1000) == (300, 500)
    assert t.one.allocate(1000) == (10, 7)
    with pytest.raises(NoExtent):
        t.one.allocate(1)
    assert t.check(t.one) == []
    assert t.one.tree.root == NO_ROOT


def test_reasons_for_a_move_to_stop() -> None:
    t = filled(*((10 * number, 2) for number in range(100)))
    assert blocks_of_change(1) == 30
    # A move of one extent needs at most `blocks_of_change` of both trees, whose heights are 1 and 0 at first.
    t.pool.remaining_avail = 50 + 45 - 1
    with pytest.raises(NoBlocks):
        move_extents(t.other, t.one, 40, t.pool)
    t.pool.remaining_avail = 8185
    assert move_extents(t.other, t.one, 40, t.pool, budget=44) == Moved(0, Stop.BUDGET)
    left = iter(range(8185, 0, -100))

    class Using(Pool):
        @property
        def remaining_avail(self) -> int:
            return next(left)

        @remaining_avail.setter
        def remaining_avail(self, value: int) -> None:
            pass

    moved = move_extents(t.other, t.one, 40, Using(), budget=500)
    assert moved.stop is Stop.BUDGET
    assert 0 < moved.blocks < 40
    left = iter([200, 200, 200, 200, 90, 90, 90])
    moved = move_extents(t.other, t.one, 1000, Using())
    assert moved.stop is Stop.LOW
    assert move_extents(t.other, t.one, 1000, t.pool).stop is Stop.EMPTY
    assert t.check(t.one) == []
    assert sum(length for _, length in t.check(t.other)) == 200


def test_invalid_items_are_reported_and_left_out() -> None:
    t = filled((64, 10))
    reports = t.damage_reports()
    t.one.tree.insert(Key(Zone.FREE_EXTENT_BLKNO, 5, 0, 9).sort_bytes, b"")
    assert t.one.find(3) == (64, 10, 0, 0)
    t.other.tree.insert(Key(Zone.FREE_EXTENT_BLKNO, 5, 0, 2).sort_bytes, b"value")
    assert t.other.find(3) is None
    assert len(reports) == 2


def test_blocks_that_are_freed_twice_are_reported_and_left_out() -> None:
    t = filled((64, 32), (200, 5))
    reports = t.damage_reports()
    assert t.one.add(Extent(89, 32)) == 7
    assert t.one.add(Extent(96, 25)) == 25
    assert t.check(t.one) == [(64, 57), (200, 5)]
    assert t.one.add(Extent(190, 20)) == 15
    assert t.check(t.one) == [(64, 57), (190, 15)]
    assert ["89+7" in reports[0], "200+5" in reports[1], len(reports)] == [True, True, 2]


def test_a_move_skips_extents_that_are_free_in_the_target() -> None:
    t = filled((64, 100), (300, 50))
    for extent in ((80, 10), (100, 1), (290, 100)):
        t.other.insert(Extent(*extent))
    reports = t.damage_reports()
    assert move_extents(t.other, t.one, 150, t.pool) == Moved(150, Stop.DONE)
    assert t.check(t.one) == []
    assert t.check(t.other) == [(64, 100), (290, 100)]
    assert len(reports) == 3


@pytest.mark.parametrize("index", [0, 1])
def test_an_extent_in_only_one_index_does_not_block_allocations(index: int) -> None:
    t = filled((64, 10), (100, 600))
    reports = t.damage_reports()
    t.one.tree.delete(free_extent_keys(Extent(100, 600))[index].sort_bytes)
    assert t.one.allocate(5) == (64, 5)
    assert t.one.add(Extent(90, 10)) == 10
    assert reports


def test_wrong_totals_do_not_become_negative() -> None:
    t = filled((64, 10))
    reports = t.damage_reports()
    t.one.total_len = 3
    assert t.one.allocate(10) == (64, 10)
    assert t.one.total_len == 0
    t.other.total_len = 1 << 63
    assert move_extents(t.one, t.other, 100, t.pool) == Moved(0, Stop.EMPTY)
    assert t.other.total_len == 0
    assert len(reports) == 2


def runs(blocks: set[int]) -> list[tuple[int, int]]:
    """Return the extents that cover a set of blocks."""
    found: list[tuple[int, int]] = []
    for block in sorted(blocks):
        if found and sum(found[-1]) == block:
            found[-1] = (found[-1][0], found[-1][1] + 1)
        else:
            found.append((block, 1))
    return found


steps = st.tuples(
    st.sampled_from(["insert", "remove", "allocate", "move", "back"]),
    st.integers(2, 300),
    st.integers(1, 80),
    st.integers(0, 14),
    st.booleans(),
)


@pytest.mark.long
@settings(max_examples=examples(25))
@given(st.lists(steps, min_size=5, max_size=40), st.integers(0, 1 << 32), st.integers(0, 1 << 32))
def test_every_block_is_free_or_used_exactly_once(operations, exclusive, vacant) -> None:
    """The `fails_at`-th read or exchange of blocks of an operation fails, and the operation is undone."""
    with pytest.MonkeyPatch.context() as patch:
        small_blocks(patch)
        t = Trees()
        # Enough extents that the two items of each are in different leaves.
        for start in range(310, 700, 13):
            t.one.insert(Extent(start, 1 + start % 9))
        one = {block for start, length in t.check(t.one) for block in range(start, start + length)}
        other: set[int] = set()
        for what, start, length, fails_at, reads in operations:
            # Each operation has to copy all blocks that it changes.
            t.writer.write()
            t.writer.reader.cache.forget()
            t.pool.fails_at = 0 if reads else fails_at
            t.device.before_read = unreadable(fails_at if reads else 0)  # type: ignore[method-assign]
            wanted = set(range(start, start + length))
            moves = what in ("move", "back")
            source, target = (t.other, t.one) if what == "back" else (t.one, t.other)
            try:
                if what == "insert" and wanted & other:
                    continue
                if what == "insert":
                    t.one.insert(Extent(start, length))
                    one |= wanted
                elif what == "remove":
                    t.one.remove(Extent(start, length))
                    one -= wanted
                elif what == "allocate":
                    extent = t.one.allocate(length)
                    one -= set(range(extent.start, extent.last + 1))
                else:
                    moved = move_extents(target, source, length, t.pool, zones=Zones(10, exclusive, vacant))
                    assert moved.blocks == min(length, len(other if what == "back" else one))
            except ScoutfsError as error:
                if isinstance(error, InvalidExtent):
                    assert wanted & one if what == "insert" else wanted - one
            t.pool.fails_at = 0
            t.device.before_read = unreadable(0)  # type: ignore[method-assign]
            both = one | other
            found = [{b for s, n in t.check(tree) for b in range(s, s + n)} for tree in (t.one, t.other)]
            assert not found[0] & found[1]
            if moves:
                assert found[0] | found[1] == both
                one, other = found
            assert t.check(t.one) == runs(one)
            assert t.check(t.other) == runs(other)


def test_a_change_that_misses_a_block_is_undone_without_another_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes change these trees in the event loop.  An undo that had to join a leaf would miss its neighbour."""
    small_blocks(monkeypatch)
    extents = [Extent(start, 1 + start % 9) for start in range(310, 1000, 13)]
    t = filled(*extents)
    reader = t.writer.reader
    changed = random.Random(1).sample(extents, 8)
    for extent in changed:
        for change in (t.one.remove, t.one.insert, t.one.remove):
            t.writer.write()
            reader.cache.forget()
            before = list(FreeExtents(t.device.writer(), t.pool, t.one.root).extents())
            while True:
                try:
                    with reader.only_cached():
                        change(extent)
                    break
                except NotFetched as missing:
                    reader.fetched[missing.ref] = t.device.contents[missing.ref.blkno]
            assert set(t.check(t.one)) == set(before) ^ {extent}
