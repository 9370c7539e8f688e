"""The poll for changes of open files.  `tests/world/test_read_only.py` shows what programs see of it."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import trio

from scoutfs.mount.readonly.stale_pages import StalePages
from scoutfs.mount.readonly.volume_reader import MAX_LAG

INO = 5


def inode(data_version: int) -> SimpleNamespace:
    return SimpleNamespace(ino=INO, data_version=data_version, mtime=0, size=9000, flags=0, offline_blocks=0)


def poll_of_an_open_file(latest_version: int) -> tuple[StalePages, AsyncMock, AsyncMock, list[SimpleNamespace]]:
    """Return the poll for a file that was opened with data version 1, its reader, the file's size and the waiters."""
    reader = AsyncMock(unchanging=False)
    reader.latest.return_value = 1
    reader.ask.return_value = inode(latest_version)
    size = AsyncMock(has_pages=True, is_dropping=False)
    waiters: list[SimpleNamespace] = []
    pages = StalePages(reader, {INO: size}, waiters)
    pages.opened(inode(1))
    return pages, reader, size, waiters


async def test_pages_are_dropped_only_after_the_wait_for_offline_data(autojump_clock, nursery):
    pages, _, size, waiters = poll_of_an_open_file(2)
    waiters.append(SimpleNamespace(ino=INO))
    nursery.start_soon(pages.run)
    await trio.sleep(10 * MAX_LAG)
    size.drop_pages.assert_not_called()
    waiters.clear()
    await trio.sleep(MAX_LAG)
    size.drop_pages.assert_called_once()


async def test_an_inode_is_read_again_only_after_a_commit(autojump_clock, nursery):
    pages, reader, size, _ = poll_of_an_open_file(1)
    nursery.start_soon(pages.run)
    await trio.sleep(10 * MAX_LAG)
    reader.ask.assert_called_once()
    reader.latest.return_value = 2
    reader.ask.return_value = inode(2)
    await trio.sleep(MAX_LAG)
    size.drop_pages.assert_called_once()
