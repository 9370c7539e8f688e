"""Tests of extents that share blocks of the data device."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.format.extent import Extent
from scoutfs.repair.extents import Extents, FileExtent, without_overlaps
from scoutfs.repair.output import NewItems
from scoutfs.repair.suspect_inodes import AffectedFiles, Reason


def _extents(*extents: tuple[int, FileExtent], named: AffectedFiles | None = None) -> Extents:
    made = Extents(200, NewItems(100), named or AffectedFiles())
    for ino, extent in extents:
        made.add(ino, extent)
    return made


def test_the_last_owner_keeps_its_blocks():
    extents = _extents(
        (1, FileExtent(0, 10, 70, 0, 5)),
        (2, FileExtent(0, 10, 75, 0, 9)),
        (3, FileExtent(0, 4, 80, 2, 7)),
        (4, FileExtent(0, 10, 90, 0, 1)),
    )
    assert extents.resolve([], {1, 3}, lambda ino: False, may_copy=False) == {1: 10}
    assert list(extents.free()) == [Extent(64, 11), Extent(85, 5), Extent(100, 100)]


def test_an_extent_in_free_space_becomes_a_hole_if_it_may_be_outdated():
    named = AffectedFiles()
    extents = _extents(*((ino, FileExtent(0, 10, 60 + 10 * ino, 0, 5)) for ino in (1, 2, 3)), named=named)
    assert extents.resolve([Extent(79, 2)], {1, 3}, lambda ino: False, may_copy=False) == {1: 10}
    assert list(extents.free()) == [Extent(64, 16), Extent(100, 100)]
    named.find_paths(lambda ino: [])
    assert [file[:2] for file in named] == [(1, Reason.LOST_DATA), (2, Reason.SHARED_DATA)]


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 12)), max_size=7))
def test_the_newest_extent_of_each_block_wins(places):
    extents = [FileExtent(start, length, 100 * seq, 0, seq) for seq, (start, length) in enumerate(places, 1)]

    def blocks(found: list[FileExtent]) -> list[tuple[int, int]]:
        return [(one.start + index, one.blkno + index) for one in found for index in range(one.length)]

    by_key = sorted(extents, key=lambda extent: (extent.end, extent.length))
    assert blocks(without_overlaps(by_key)) == sorted(dict(blocks(extents)).items())


@pytest.mark.parametrize(("length", "expected"), [(127, [(Extent(71, 5), 64), (Extent(76, 3), 197)]), (128, [])])
def test_shared_blocks_are_copied_if_there_is_room(length, expected):
    copies: list[tuple[Extent, int]] = []
    extents = _extents(
        (1, FileExtent(0, length, 70, 0, 1)), (2, FileExtent(5, 8, 71, 0, 1)), (3, FileExtent(0, 1, 69, 0, 1))
    )
    extents.separate(lambda old, new: copies.append((old, new)))
    assert copies == expected
    assert extents.copied == bool(expected)
