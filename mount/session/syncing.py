"""Requests of the host to commit all changes: sync(2), syncfs(2) and the end of umount(2)."""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable

import trio

from scoutfs.log import Log

TIMEOUT = 25.0
"""Seconds after which such a request fails: a mount without a server must not block sync(1) for the whole host."""


async def commit_in_time(
    request: str, commit: Callable[[], Awaitable[None]], waiting_for: Callable[[], str], log: Log
) -> None:
    """Call `commit`, and log a failure of `request`, which its caller may ignore.

    waiting_for: returns what the commit waits for
    Raises OSError (ETIMEDOUT) if `commit` has not returned after `TIMEOUT`, and the errors of `commit`.
    """
    with trio.move_on_after(TIMEOUT):
        await commit()
        return
    reason = waiting_for()
    text = f"{request} failed: changes were not committed after {TIMEOUT:.0f} s; the node keeps retrying"
    log(logging.ERROR, f"{text}: {reason}" if reason else text)
    raise OSError(errno.ETIMEDOUT, text)
