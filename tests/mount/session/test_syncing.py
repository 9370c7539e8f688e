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
        await commit_in_time(
            "sync", trio.sleep_forever, lambda: "no server", lambda: None, lambda *line: logged.append(line)
        )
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
        await commit_in_time("sync", commit, str, lambda: None, lambda *line: None)


async def test_a_slow_commit_is_awaited_while_its_writes_complete(autojump_clock):
    await commit_in_time("sync", lambda: trio.sleep(10 * TIMEOUT), str, lambda: 3.0, lambda *line: None)
    assert trio.current_time() == 10 * TIMEOUT


async def test_a_commit_whose_write_hangs_fails_in_time(autojump_clock):
    with pytest.raises(TimeoutError):
        await commit_in_time("sync", trio.sleep_forever, str, trio.current_time, lambda *line: None)
    assert trio.current_time() == TIMEOUT
