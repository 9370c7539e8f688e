"""Turns of the event loop: how long they take, and how long requests share them.

In one turn, every task that is ready runs until it waits.  No new request or message is read before the turn ends.
See docs/internals/design.md#long-requests.
"""

import time
from collections.abc import Callable

import trio

PERIOD = 120.0
"""Seconds for which a stall is reported at least.  It is forgotten after twice that time at most."""

_QUEUE = trio.lowlevel.RunVar[trio.Lock | None]("queue of long requests")


async def next_turn() -> None:
    """Let other tasks run between two steps of a long request.  The caller can be cancelled here.

    Only one caller continues in each turn.  After a plain checkpoint all would, so a user could prolong the turns by
    starting more threads.
    """
    queue = _QUEUE.get(None)
    if queue is None:
        queue = trio.Lock()
        _QUEUE.set(queue)
    await queue.acquire()
    queue.release()


class StallMeter(trio.abc.Instrument):
    """Trio instrument that records the longest recent turn.  It has no timer, so it does not wake an idle node."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._begun = clock()
        self._longest: dict[float, float] = {}
        """Seconds of the longest turn in each of the last two periods, by the number of the period."""

    def longest(self) -> float:
        """Return the seconds of the longest turn that has ended in this period or the previous one."""
        period = self._clock() // PERIOD
        return max(self._longest.get(period, 0.0), self._longest.get(period - 1, 0.0))

    def after_io_wait(self, timeout: float) -> None:
        self._begun = self._clock()

    def before_io_wait(self, timeout: float) -> None:
        now = self._clock()
        period = now // PERIOD
        if now - self._begun > self._longest.get(period, 0.0):
            self._longest = {period - 1: self._longest.get(period - 1, 0.0), period: now - self._begun}
