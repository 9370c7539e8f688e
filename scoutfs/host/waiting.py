"""Interruptible waits, and waits with a time limit."""

import errno
import select
import time
from collections.abc import Awaitable, Callable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.threads import start_thread

_CALL_MAX = 0.5
"""Maximum duration of one poll(2) call, in seconds.

The limit is needed because a signal that arrives just before the call does not interrupt it.
"""


def await_readable(file: int, timeout: float | None = None) -> bool:
    """Wait until a file descriptor is readable; return False after `timeout` seconds."""
    deadline = None if timeout is None else time.monotonic() + timeout
    poll = select.poll()
    poll.register(file, select.POLLIN)
    while True:
        left = _CALL_MAX if deadline is None else min(_CALL_MAX, max(0.0, deadline - time.monotonic()))
        if poll.poll(left * 1000):
            return True
        if deadline is not None and time.monotonic() >= deadline:
            return False


def within[Result](timeout: float, function: Callable[[], Result]) -> Result:
    """Call a function that might block forever, for example on a mount whose process is stopped; return its result.

    After `timeout` seconds, raises ScoutfsError (ETIMEDOUT) and leaves the function running in the background.  An
    OSError from the function is re-raised.  Raises NoThread if no thread can be started.
    """
    results: list[Result] = []
    errors: list[OSError] = []

    def run() -> None:
        try:
            results.append(function())
        except OSError as error:
            errors.append(error)

    start_thread(run).join(timeout)
    if errors:
        raise errors[0]
    if not results:
        raise ScoutfsError(f"no answer within {timeout:.0f} s", errno.ETIMEDOUT)
    return results[0]


class Promptly:
    """Async context manager that holds a lock or semaphore, and skips the trio checkpoint if it is uncontended."""

    def __init__(self, lock: trio.Lock | trio.Semaphore) -> None:
        self._lock = lock

    async def __aenter__(self) -> None:
        try:
            self._lock.acquire_nowait()
        except trio.WouldBlock:
            await self._lock.acquire()

    async def __aexit__(self, *exception: object) -> None:
        self._lock.release()


async def interpreted(function: Callable[..., Awaitable[object]], *arguments: object) -> None:
    """Wrap a Cython coroutine in a Python one, so that it can run as a task.

    `trio.Lock` inspects the coroutine of a waiting task, which fails for a compiled one.
    """
    await function(*arguments)
