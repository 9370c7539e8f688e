"""An extent table behaves like a dictionary from the blocks of a file to those of the device."""

from hypothesis import given
from hypothesis import strategies as st

from scoutfs.files.inode_item import new_inode_item
from scoutfs.mount.fuse.extent_table import ExtentTable

BLOCKS = 12

ranges = st.integers(0, BLOCKS - 1).flatmap(lambda start: st.tuples(st.just(start), st.integers(start + 1, BLOCKS)))


@given(st.lists(st.tuples(ranges, st.sampled_from((None, 0, 100, 200)), ranges), max_size=20))
def test_a_table_is_a_map_of_blocks(steps: list[tuple[tuple[int, int], int | None, tuple[int, int]]]) -> None:
    table = ExtentTable(new_inode_item(1, 0), 1)
    expected: list[int | None] = [None] * BLOCKS
    for (start, end), shift, asked in steps:
        before = expected.copy()
        expected[start:end] = [shift and shift + block for block in range(start, end)]
        assert table.put(start, end, expected[start]) == any(old and old != new for old, new in zip(before, expected))
        assert [table.knows(block) for block in range(BLOCKS)] == [blkno is not None for blkno in expected]
        assert table.count <= BLOCKS - expected.count(None)
        pieces = table.pieces(*asked)
        if None in expected[slice(*asked)]:
            assert pieces is None
        else:
            assert pieces is not None
            found = [blkno and blkno + index for blkno, length in pieces for index in range(length)]
            assert found == expected[slice(*asked)]
