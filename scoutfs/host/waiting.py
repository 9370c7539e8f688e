"""Interruptible waits, and blocking functions in worker threads."""

from __future__ import annotations

import contextlib
import errno
import select
import threading
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.threads import start_thread

_CALL_MAX = 0.5
"""Maximum seconds of one system call: a signal right before the call does not interrupt it."""

_THREADS_MAX = 40
"""Maximum number of threads of one `Offload`."""

_thread = threading.local()
"""State of a thread of `start_in_thread`: `cancelled` is not empty once its task is cancelled."""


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

    The function may give up with EINTR if `is_cancelled`; the caller then gets Cancelled.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    cancelled: list[object] = []

    def abort(raise_cancel: object) -> trio.lowlevel.Abort:
        cancelled.append(raise_cancel)
        return trio.lowlevel.Abort.FAILED

    ended = partial(trio.lowlevel.reschedule, trio.lowlevel.current_task())
    start_in_thread(partial(function, *arguments), ended, cancelled)
    return await _unless_given_up(trio.lowlevel.wait_task_rescheduled(abort))


def start_in_thread(function: Callable[[], object], ended: Callable[[Any], object], cancelled: list[object]) -> None:
    """Start a blocking function in a thread; `ended` gets its outcome in the event loop.

    cancelled: the function `is_cancelled` once this is not empty
    """
    token = trio.lowlevel.current_trio_token()

    def deliver(result: Any) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            token.run_sync_soon(ended, result)

    def run() -> object:
        _thread.cancelled = cancelled
        try:
            return function()
        finally:
            _thread.cancelled = ()

    trio.lowlevel.start_thread_soon(run, deliver)


async def run_in_pool(function: Callable[..., _Result], *arguments: Any) -> _Result:
    """Run a blocking function as `run_in_thread` does, but wait for one of a limited number of threads."""
    return await _unless_given_up(trio.to_thread.run_sync(function, *arguments))


def is_cancelled() -> bool:
    """Return True in a worker thread if the task that has started it is cancelled."""
    try:
        trio.from_thread.check_cancelled()
    except trio.Cancelled:
        return True
    except RuntimeError:  # not a thread of `trio.to_thread`
        return bool(getattr(_thread, "cancelled", ()))
    return False


async def _unless_given_up(running: Awaitable[_Result]) -> _Result:
    try:
        return await running
    except ScoutfsError as error:
        if error.errno == errno.EINTR:
            await trio.lowlevel.checkpoint_if_cancelled()
        raise


class Promptly:
    """Context that holds a lock or a semaphore, without a checkpoint if that is free."""

    def __init__(self, lock: trio.Lock | trio.Semaphore) -> None:
        self._lock = lock

    async def __aenter__(self) -> None:
        try:
            self._lock.acquire_nowait()
        except trio.WouldBlock:
            await self._lock.acquire()

    async def __aexit__(self, *exception: object) -> None:
        self._lock.release()


class Offload:
    """Runner of blocking functions in worker threads.

    After a cancellation the function continues in the background, so it should only read.  Each runner has its own
    limit of threads: those that wait for a lease must not hold up the reads that renew it.
    """

    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(_THREADS_MAX)

    async def __call__(self, function: Callable[..., _Result], *arguments: Any) -> _Result:
        """Return the result of `function`, or raise its error."""
        return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True, limiter=self._threads)
