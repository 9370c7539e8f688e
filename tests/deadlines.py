"""Waits of trio tests that fail instead of hanging."""

import time
from collections.abc import Callable

import trio

DEADLINE = 60.0
"""Seconds of real time.  A test clock would jump past any deadline while the test waits for a thread."""


async def until(condition: Callable[[], object], pause: float = 0.001) -> None:
    """Wait until a condition is true, with `pause` seconds of trio's clock between two checks."""
    deadline = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < deadline, f"the condition was not met within {DEADLINE:.0f} s"
        await trio.sleep(pause)
