"""Tests of the comparison of multisets, and of the ownership of blocks."""

import itertools
from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scoutfs.format.extent import Extent
from scoutfs.fsck.bitmap import Bitmap
from scoutfs.fsck.reconcile import Reconciliation
from scoutfs.fsck.space import DataOwners, MetadataSpace
from tests.budget import examples

MEMBERS = st.lists(st.tuples(st.integers(0, 5), st.binary(max_size=1)), max_size=20)


def compare(one, other, *, modulus=0):
    """Return the differences between two multisets, in one or two passes."""
    reconciliation = Reconciliation(modulus=modulus)
    for details in (False, True):
        if details:
            reconciliation.begin_details()
        for member in one:
            reconciliation.add(member)
        for member in other:
            reconciliation.add(member, -1)
        if not details and reconciliation.agrees:
            return {}
    assert reconciliation.complete
    return reconciliation.differences()


@settings(max_examples=examples(50))
@given(MEMBERS, MEMBERS)
def test_differences_match_a_counter(one, other):
    expected = Counter(one)
    expected.subtract(other)
    assert compare(one, other) == {member: count for member, count in expected.items() if count}


@settings(max_examples=examples(50))
@given(MEMBERS)
def test_modulus_2_finds_members_with_odd_counts(members):
    odd = {member for member, count in Counter(members).items() if count % 2}
    assert set(compare(members, [], modulus=2)) == odd


def test_weights_wrap():
    reconciliation = Reconciliation(modulus=2**64)
    reconciliation.add("total", 2**64 - 5)
    reconciliation.add("total", 5)
    assert reconciliation.agrees


@pytest.mark.long
def test_differences_are_found_among_very_many():
    one = [(number, number * 7) for number in range(100_000)]
    assert compare(one, [*one[:500], *one[501:], (1, 2)]) == {(500, 3500): 1, (1, 2): -1}


def test_too_many_differences_are_incomplete():
    reconciliation = Reconciliation()
    for _ in range(2):
        for number in range(20_000):
            reconciliation.add(number)
        reconciliation.begin_details()
    assert not reconciliation.complete


def _near_chunks(count: int) -> st.SearchStrategy[int]:
    """Return numbers near the multiples of 4096, where a bitmap changes its representation."""
    return st.builds(lambda chunk, offset: max(0, 4096 * chunk + offset), st.integers(0, count), st.integers(-9, 9))


def _blocks(extents: Iterable[Extent]) -> list[int]:
    return [block for extent in extents for block in range(extent.start, extent.last + 1)]


@pytest.mark.long
@settings(max_examples=examples(50))
@given(st.lists(st.tuples(_near_chunks(6), _near_chunks(2)), max_size=8), _near_chunks(6), _near_chunks(6))
def test_a_bitmap_behaves_like_a_set(extents, first, end):
    size = 7 * 4096
    bitmap, expected = Bitmap(size), set()
    for start, length in extents:
        blocks = set(range(start, min(start + max(length, 1), size)))
        assert _blocks(bitmap.add(start, len(blocks))) == sorted(blocks & expected)
        expected |= blocks
    assert _blocks(bitmap.gaps(2)) == sorted(set(range(2, size)) - expected)
    assert _blocks(bitmap.runs(first, end)) == sorted(set(range(first, end)) & expected)
    assert (first in bitmap) == (first in expected)
    for runs in (bitmap.gaps(2), bitmap.runs(0)):
        assert all(one.last + 1 < other.start for one, other in itertools.pairwise(runs))


def test_a_bitmap_of_any_size_fits_into_memory():
    bitmap = Bitmap(2**60)
    assert bitmap.add(5, 2**59) == []
    assert bitmap.add(2**58, 2**59) == [Extent(2**58, 2**58 + 5)]
    assert list(bitmap.gaps(2)) == [Extent(2, 3), Extent(3 * 2**58, 2**58)]


def test_a_second_walk_finds_owners_of_shared_metadata():
    space = MetadataSpace(100)
    for details in (False, True):
        if details:
            space.begin_details()
        space.claim(10, 20, "a tree")
        space.claim(15, 1, "a list")
        space.claim(29, 3, "another")
    assert space.owners == {15: ["a tree", "a list"], 29: ["a tree", "another"]}


@pytest.mark.long
@settings(max_examples=examples(100))
@given(st.lists(st.tuples(st.integers(64, 130), st.integers(1, 40)), max_size=8))
def test_ranges_with_no_owner_or_several_owners_are_found(extents):
    extents = [Extent(start, min(length, 140 - start)) for start, length in extents]
    space = DataOwners(64, 140)
    for extent in extents:
        space.claim(extent, "")
    owners = Counter(block for extent in extents for block in range(extent.start, extent.last + 1))
    wrong = {block: owners[block] for block in range(64, 140) if owners[block] != 1}
    assert space.agrees == (not wrong)
    if not wrong:
        return
    space.begin_ranges()
    for extent in extents:
        space.claim(extent, "")
    space.begin_owners()
    found = {block: count for extent, count in space.wrong() for block in range(extent.start, extent.last + 1)}
    assert found == wrong


@pytest.mark.parametrize("start", [0, 1, 7, 8, 63])
def test_long_runs_of_bits(start):
    bitmap = Bitmap(1000)
    assert bitmap.add(start, 500) == []
    assert bitmap.add(start + 499, 2) == [Extent(start + 499, 1)]
    assert list(bitmap.gaps(start)) == [Extent(start + 501, 1000 - start - 501)]
