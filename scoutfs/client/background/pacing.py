"""Pacing of background work: it runs in slices of a few milliseconds, and requests of programs go first.

The event loop and all threads of a mount share one interpreter.  So background work delays requests even in a thread.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import trio

SLICE = 0.004
"""Seconds after which background work pauses."""
IDLE = 0.002
"""Seconds without any work in the event loop after which it counts as idle."""
PAUSE_MAX = 10.0
"""Longest pause of the event loop's background work, as a multiple of the time that the last slice took."""
BACKLOG = 1000
"""Number of pending pieces of work that halves the longest pause: the backlog must not grow without limit."""


async def pause(spent: float, backlog: int = 0) -> None:
    """Let other tasks run until the event loop is idle, but not too long.

    spent: seconds that the last slice took
    backlog: number of pending pieces of work
    """
    # not `trio.testing.wait_all_tasks_blocked`: that module imports pytest if it is installed
    trio.lowlevel.add_instrument(steps := _Steps())
    try:
        with trio.move_on_after(spent * PAUSE_MAX / (1 + backlog / BACKLOG)):
            while steps.count != 1:  # the only step is that of this task
                steps.count = 0
                await trio.sleep(IDLE)
    finally:
        trio.lowlevel.remove_instrument(steps)


class ThreadPacing:
    """Pauses of a thread that works for long.  Call it often; it sleeps for half of the time."""

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._clock, self._sleep = clock, sleep
        self._since = clock()

    def __call__(self) -> None:
        """Sleep if the thread has worked for a slice or longer since the last pause."""
        spent = self._clock() - self._since
        if spent >= SLICE:
            self._sleep(spent)
            self._since = self._clock()


class _Steps(trio.abc.Instrument):
    count = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.count += 1
