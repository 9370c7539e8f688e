"""Commits for sync(2): they end in a bounded time, and a failure is reported."""

import errno
import logging

import pytest
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.mount.session.syncing import TIMEOUT, commit_in_time


async def test_a_commit_without_a_server_fails_in_time(autojump_clock):
    logged: list[tuple[int, str]] = []
    with pytest.raises(OSError) as caught:
        await commit_in_time("sync", trio.sleep_forever, lambda: "no server", lambda *line: logged.append(line))
    assert caught.value.errno == errno.ETIMEDOUT
    assert trio.current_time() == TIMEOUT
    [(level, text)] = logged
    assert level == logging.ERROR
    assert text.startswith("sync failed")
    assert text.endswith("no server")


async def test_errors_of_the_commit_are_raised():
    async def commit() -> None:
        raise ScoutfsError("nothing can be changed any more", errno.EIO)

    with pytest.raises(ScoutfsError):
        await commit_in_time("sync", commit, str, lambda *line: None)
