"""The order in which files that were released unfinished continue."""

from scoutfs.archive.jobs.holds import HOLD_MAX, Holds


def test_one_file_continues_for_each_rival_that_is_finished():
    holds = Holds()
    holds.add([1, 2, 3], [1, 2, 3, 4, 5], 0.0)
    holds.advance([], 1.0)
    assert holds.held == (1, 2, 3)
    holds.advance([4, 9], 1.0)
    assert (holds.held, holds.rivals) == ((2, 3), {1, 5})
    holds.advance([1, 5], 1.0)
    assert (holds.held, holds.rivals) == ((), set())


def test_a_rival_that_is_never_closed_holds_nobody_forever():
    holds = Holds()
    holds.add([1, 2], [3], 100.0)
    holds.advance([], 99.0 + HOLD_MAX)
    assert holds.held == (1, 2)
    holds.advance([], 100.0 + HOLD_MAX)
    assert holds.held == (2,)
