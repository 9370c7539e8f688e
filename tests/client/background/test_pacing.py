"""Pacing of background work: other tasks go first, and a large backlog does not wait for long."""

import pytest
import trio
from trio.testing import MockClock

from scoutfs.client.background.pacing import BACKLOG, IDLE, PAUSE_MAX, SLICE, ThreadPacing, pause


async def run_others(turns: list[int], clock: MockClock) -> None:
    while True:
        turns.append(1)
        clock.jump(IDLE / 10)
        await trio.lowlevel.checkpoint()


async def test_work_continues_as_soon_as_the_event_loop_is_idle() -> None:
    start = trio.current_time()
    await pause(1000.0)
    assert trio.current_time() - start < 100


async def test_a_busy_event_loop_gets_most_of_the_time_but_not_all(mock_clock: MockClock) -> None:
    turns: list[int] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_others, turns, mock_clock)
        start = trio.current_time()
        await pause(0.01)
        assert trio.current_time() - start >= 0.01 * PAUSE_MAX
        assert len(turns) > 10
        few = len(turns)
        await pause(0.01, 1000 * BACKLOG)
        assert len(turns) - few < few, "a large backlog shortens the pause"
        nursery.cancel_scope.cancel()


def test_a_thread_sleeps_for_half_of_the_time() -> None:
    now, slept = [0.0], list[float]()

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        now[0] += seconds

    pace = ThreadPacing(lambda: now[0], sleep)
    for _ in range(10):
        now[0] += SLICE / 2
        pace()
    assert slept == pytest.approx([SLICE] * 5)
