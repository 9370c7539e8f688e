"""Handling of the system calls that commit all changes: sync(2), syncfs(2) and the final phase of umount(2)."""

import errno
import logging
from collections.abc import Awaitable, Callable

import trio

from scoutfs.log import Log

TIMEOUT = 25.0
"""Seconds after which a sync request fails.  A node without a server must not block sync(1) for the whole host."""


async def commit_in_time(
    request: str, commit: Callable[[], Awaitable[None]], waiting_for: Callable[[], str], log: Log
) -> None:
    """Run `commit` with a timeout.  A timeout is also logged, because the system call may not report it.

    Raises OSError (ETIMEDOUT) after `TIMEOUT`, and passes on the errors of `commit`.

    request: name of the request for the log
    waiting_for: returns the reason why the commit is blocked
    """
    with trio.move_on_after(TIMEOUT):
        await commit()
        return
    reason = waiting_for()
    text = f"{request} failed: changes were not committed after {TIMEOUT:.0f} s; the node keeps retrying"
    log(logging.ERROR, f"{text}: {reason}" if reason else text)
    raise OSError(errno.ETIMEDOUT, text)
