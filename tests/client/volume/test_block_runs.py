"""The map of block contents behaves like a dictionary from block numbers to contents."""

from hypothesis import given
from hypothesis import strategies as st

from scoutfs.client.volume.block_runs import BlockRuns, Run

BLOCK = 4096
BLOCKS = 12

ranges = st.integers(0, BLOCKS - 1).flatmap(lambda start: st.tuples(st.just(start), st.integers(start + 1, BLOCKS)))
steps = st.lists(st.tuples(st.sampled_from(("put", "put_missing", "cut", "find")), ranges), max_size=20)


def blocks_of(runs: list[Run]) -> dict[int, bytes]:
    """Return one byte of each block."""
    found = {
        run.start + index: bytes(run.data[index * BLOCK :][:1]) for run in runs for index in range(run.end - run.start)
    }
    assert len(found) == sum(run.end - run.start for run in runs)
    return found


@given(steps)
def test_runs_are_a_map_from_blocks_to_contents(steps: list[tuple[str, tuple[int, int]]]) -> None:
    runs, expected = BlockRuns(), dict[int, bytes]()
    for number, (action, (start, end)) in enumerate(steps):
        contents = start, memoryview(b"".join(bytes([number + nr]) * BLOCK for nr in range(start, end)))
        blocks = {nr: bytes([number + nr]) for nr in range(start, end)}
        if action == "put":
            runs.put(Run(start, end, *contents))
            expected |= blocks
        elif action == "put_missing":
            runs.put_missing(Run(start, end, *contents))
            expected = blocks | expected
        elif action == "cut":
            assert blocks_of(runs.cut(start, end)) == {nr: expected.pop(nr) for nr in blocks if nr in expected}
        else:
            assert blocks_of(runs.find(start, end)) == {nr: expected[nr] for nr in blocks if nr in expected}
        assert blocks_of(list(runs)) == expected
        assert runs.count == len(expected)
        assert runs.held == sum({id(run.contents): len(run.contents) // BLOCK for run in runs}.values())
    assert [run.start for run in runs] == sorted(run.start for run in runs)
