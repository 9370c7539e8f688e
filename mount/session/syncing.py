"""The time limit of the system calls that commit all changes: sync(2), syncfs(2) and the final phase of umount(2)."""

import errno
import logging
from collections.abc import Awaitable, Callable

import outcome
import trio

from scoutfs.log import Log

TIMEOUT = 25.0
"""Seconds without progress after which a sync fails.  A node without a server must not block sync(1) for the whole
host, which no signal can interrupt."""
CHECK_INTERVAL = 1.0
"""Seconds between two checks for progress."""


async def commit_in_time(
    request: str,
    commit: Callable[[], Awaitable[None]],
    waiting_for: Callable[[], str],
    oldest_write: Callable[[], float | None],
    log: Log,
) -> None:
    """Run `commit` for as long as it makes progress.  A timeout is also logged, because sync(2) cannot report it.

    Raises TimeoutError, and passes on the errors of `commit`.

    request: name of the request for the log
    waiting_for: returns the reason why the commit is blocked
    oldest_write: see `VolumeAccess.oldest_write`
    """

    async def cancel_when_stalled() -> None:
        stalled_for = 0.0
        while stalled_for < TIMEOUT:
            await trio.sleep(CHECK_INTERVAL)
            age = oldest_write()
            stalled_for = stalled_for + CHECK_INTERVAL if age is None else age
        nursery.cancel_scope.cancel()

    result: outcome.Outcome[None] | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel_when_stalled)
        try:
            await commit()
            result = outcome.Value(None)
        except Exception as error:  # noqa: BLE001 - raised again below, where the nursery cannot wrap it in a group
            result = outcome.Error(error)
        nursery.cancel_scope.cancel()
    if result is not None:
        return result.unwrap()
    reason = waiting_for()
    text = f"{request} failed: changes were not committed after {TIMEOUT:.0f} s; the node keeps retrying"
    log(logging.ERROR, f"{text}: {reason}" if reason else text)
    raise TimeoutError(errno.ETIMEDOUT, text)
