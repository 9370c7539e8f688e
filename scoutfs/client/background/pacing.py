"""Pacing of background work, which runs in slices of a few milliseconds so that programs' requests take priority.

The event loop and all of a node's threads share one interpreter, so even work in a thread delays requests.
"""

import time
from collections.abc import Callable

import trio

SLICE = 0.004
"""Seconds after which background work pauses."""
IDLE = 0.002
"""Seconds without any activity after which the event loop is considered idle."""
PAUSE_MAX = 10.0
"""Maximum pause between slices of work in the event loop, as a multiple of the duration of the last slice."""
BACKLOG = 1000
"""Number of pending jobs at which the maximum pause is halved, so that the backlog cannot grow without bound."""


async def pause(spent: float, backlog: int = 0) -> None:
    """Yield to other tasks until the event loop is idle, or until a limit proportional to `spent` is reached.

    spent: seconds that the last slice took
    backlog: number of pending jobs; a larger backlog shortens the limit
    """
    # We avoid `trio.testing.wait_all_tasks_blocked`, because that module imports pytest if it is installed.
    steps = _Steps()
    trio.lowlevel.add_instrument(steps)
    try:
        with trio.move_on_after(spent * PAUSE_MAX / (1 + backlog / BACKLOG)):
            while steps.count != 1:  # a single step means that only this task has run
                steps.count = 0
                await trio.sleep(IDLE)
    finally:
        trio.lowlevel.remove_instrument(steps)


class ThreadPacing:
    """Throttle for a long-running thread.  A thread that calls it frequently spends half of its time sleeping."""

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._since = clock()

    def __call__(self) -> None:
        """Sleep if the thread has worked for a slice or longer since the last pause."""
        spent = self._clock() - self._since
        if spent >= SLICE:
            self._sleep(spent)
            self._since = self._clock()


class _Steps(trio.abc.Instrument):
    """Trio instrument that counts how many times any task is scheduled."""

    count = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.count += 1
