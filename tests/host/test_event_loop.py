"""Turns of the event loop."""

from collections import Counter

import trio

from scoutfs.host.event_loop import PERIOD, StallMeter, next_turn
from tests.turns import Turns


def test_a_stall_is_reported_for_a_while_and_idle_time_is_no_stall() -> None:
    now = 0.0
    meter = StallMeter(lambda: now)
    for idle, busy, expected in ((50, 0.5, 0.5), (1, 3, 3), (1, 1, 3), (PERIOD, 2, 3), (PERIOD, 1, 2)):
        now += idle
        meter.after_io_wait(0)
        now += busy
        meter.before_io_wait(0)
        assert meter.longest() == expected
    now += 2 * PERIOD
    assert meter.longest() == 0


async def test_long_requests_take_one_step_in_each_turn_between_them() -> None:
    steps = Counter[int]()

    async def request() -> None:
        for _ in range(5):
            await next_turn()
            steps[turns.count] += 1

    with Turns() as turns:
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(request)
    assert list(steps.values()) == [1] * 100
