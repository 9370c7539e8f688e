"""Interruptible waits, and blocking functions in worker threads."""

from __future__ import annotations

import contextlib
import errno
import select
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.threads import start_thread

_CALL_MAX = 0.5
"""Maximum seconds of one system call: a signal right before the call does not interrupt it."""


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


_Result = TypeVar("_Result")


def within(timeout: float, function: Callable[[], _Result]) -> _Result:
    """Return the result of a function that may block for ever, for example on a mount whose process is stopped.

    Raises ScoutfsError (ETIMEDOUT) after `timeout` seconds; the function then continues in the background.  An OSError
    of the function is raised again.  Raises NoThread.
    """
    results: list[_Result] = []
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


async def run_in_thread(function: Callable[..., _Result], *arguments: Any) -> _Result:
    """Run a blocking function in a thread, to its end even if the caller is cancelled; return its result.

    The thread starts at once.  `trio.to_thread.run_sync` lets all other tasks run before, which delays a commit.
    But it limits the number of threads, so use this function only for callers that run one at a time.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    task, token = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token()

    def deliver(result: Any) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            token.run_sync_soon(trio.lowlevel.reschedule, task, result)

    trio.lowlevel.start_thread_soon(partial(function, *arguments), deliver)
    return await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)


class Offload:
    """Runner of blocking functions in worker threads.

    After a cancellation the function continues in the background, so it should only read.
    """

    async def __call__(self, function: Callable[..., _Result], *arguments: Any) -> _Result:
        """Return the result of `function`, or raise its error."""
        return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True)
