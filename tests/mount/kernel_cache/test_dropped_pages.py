"""Races of cached writes with the removal of pages.  Rule numbers refer to spec 05 §10.6."""

from __future__ import annotations

import errno
import os
from unittest import mock

import pytest
import trio

from scoutfs.files.errors import NotPermitted, QuotaExceeded
from scoutfs.mount.kernel_cache import file_size, pages
from scoutfs.mount.kernel_cache.file_size import GRACE
from scoutfs.mount.kernel_cache.inode_state import REFILLS_MAX
from scoutfs.mount.readwrite.write import Write
from tests.mount.kernel_cache.linux_model import PAGE, Thread
from tests.mount.kernel_cache.model_file import File
from tests.mount.requests import Failed


async def read_and_sleep(file: File, offset: int, length: int) -> bytes:
    """Read in a new thread, which then sleeps, so that no grace period waits for it."""
    reader = Thread(file.linux, "reader")
    await reader.request("open", file.linux.ino, os.O_RDONLY)
    data = await file.linux.read(reader, file.reader, offset, length)
    reader.state = b"S"
    return data


async def write_without_invalidation(file: File, handle: int, offset: int) -> None:
    """Write a byte through the page cache, and check that this neither waits nor invalidates a page."""
    linux = file.linux
    with mock.patch.object(linux, "invalidate", wraps=linux.invalidate) as invalidate:
        with trio.fail_after(pages.LONGEST_HOLD_BACK / 2):
            await linux.write(file.thread, handle, offset, b"w")
        await trio.sleep(pages.LONGEST_HOLD_BACK)
    invalidate.assert_not_called()


async def test_a_cached_write_exposes_no_padding_in_a_page_that_an_append_has_removed(file: File, autojump_clock):
    """Rule 17.  The appender is preempted after its reply.  A reader takes the new last page, which Linux then removes.

    The cached write fills another copy of that page, and raises the size before the reader looks at it.
    """
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh

    async def read() -> None:
        assert await read_and_sleep(file, 10_000, 10) in (b"log", b"logw")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.append)
        await linux.stop("program", "reply", 0.3).wait()
        await linux.fault(Thread(linux), file.reader, 9999)
        await trio.sleep(0.29 - GRACE / 2)
        nursery.start_soon(read)
        await linux.stop("reader", "copy", GRACE * 0.9).wait()
        await linux.write(Thread(linux), writer, 10_003, b"w")


async def test_a_cached_write_exposes_no_padding_in_a_page_that_a_punch_has_removed(file: File, autojump_clock):
    """Rule 17.  The punch covers the whole last page, so Linux removes it without any invalidation by the node."""
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await linux.write(file.thread, writer, 10_000, b"x")  # takes the grace period for the append that made the file

    async def read() -> None:
        assert await read_and_sleep(file, 10_000, 10) in (b"x", b"\0", b"xw", b"\0w")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(linux.punch_hole, Thread(linux), 2 * PAGE, 3 * PAGE)
        await linux.stop("program", "truncate_pages", GRACE / 2).wait()
        nursery.start_soon(read)
        await linux.stop("reader", "copy", GRACE * 0.9).wait()
        await linux.write(Thread(linux), writer, 10_001, b"w")


@pytest.mark.parametrize("kind", ["direct", "cached"])
async def test_appends_of_one_kind_need_no_grace_period(file: File, kind: str, autojump_clock):
    """Rule 17.  Only the first cached write after a direct one waits for readers."""
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await linux.write(file.thread, writer, linux.size, b"w")
    with mock.patch.object(file_size, "ThreadProgress", None):
        for _ in range(3):
            await (file.append() if kind == "direct" else linux.write(file.thread, writer, linux.size, b"w"))


async def test_a_cached_write_is_visible_if_an_earlier_punch_drops_its_page(file: File, autojump_clock):
    """Rule 15.  The writer fills its page and is preempted.  The page is dropped, and a reader caches the old data."""
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await file.read()
    puncher = Thread(linux)
    await linux.punch_hole(puncher, 10, 20)
    puncher.state = b"R"
    async with file.during(linux.stop("program", "send", 0.2), linux.write, Thread(linux), writer, 0, b"w" * PAGE):
        puncher.state = b"S"
        await trio.sleep(0.1)
        assert await linux.read(file.thread, file.reader, 0, 1) == b"x"
    assert await linux.read(file.thread, file.reader, 0, 1) == b"w"


@pytest.mark.parametrize("cause", ["punch", "bypasses", "reply"])
async def test_a_cached_write_is_visible_if_a_late_invalidation_drops_its_page(file: File, cause: str, autojump_clock):
    """Rule 15.  The invalidation is preempted while one cached write completes, and the next one fills its page."""
    linux = file.linux
    invalidator = linux.mounted.cache.pages
    await file.read()
    if cause == "punch":
        await file.open(os.O_RDWR)
        await file.read()
        await linux.punch_hole(Thread(linux), 10, 20)
    elif cause == "bypasses":
        for _ in range(pages.BYPASSES):
            invalidator.bypassed(linux.ino)
    else:
        invalidator.invalidate_after_reply(linux.ino, 0, PAGE)
    await linux.stop("invalidate", "start", 0.1).wait()
    writer = (await file.open(os.O_RDWR)).fh
    await linux.write(file.thread, writer, PAGE, b"v")
    async with file.during(linux.stop("program", "send", 0.2), linux.write, Thread(linux), writer, 0, b"w" * PAGE):
        await trio.sleep(0.15)
        assert await read_and_sleep(file, 0, 1) == b"x"
    assert await read_and_sleep(file, 0, 1) == b"w"


async def test_a_cached_write_is_visible_if_its_page_is_read_during_an_invalidation(file: File, autojump_clock):
    """Rule 15.  The invalidation has removed the writer's page, but has not finished when the WRITE arrives."""
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await file.read()
    await linux.write(file.thread, writer, PAGE, b"v")
    async with file.during(linux.stop("program", "send", 0.2), linux.write, Thread(linux), writer, 0, b"w" * PAGE):
        linux.stop("invalidate", "lock", 0)
        linux.stop("invalidate", "lock", 0.3)
        linux.mounted.cache.pages.invalidate_after_reply(linux.ino, 0, 2 * PAGE)
        await trio.sleep(0.1)
        assert await read_and_sleep(file, 0, 1) == b"x"
    assert await read_and_sleep(file, 0, 1) == b"w"


async def test_a_cached_write_is_visible_after_many_earlier_reads(file: File, autojump_clock):
    """Rule 15.  The record of READs is full by the time that the writer loses its page."""
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(10_000)
    for _ in range(REFILLS_MAX):
        await file.thread.request("read_pages", file.reader, PAGE, PAGE)
    async with file.during(linux.stop("program", "send", 0.2), linux.write, Thread(linux), writer, 0, b"w" * PAGE):
        linux.mounted.cache.pages.invalidate_after_reply(linux.ino, 0, PAGE)
        await trio.sleep(0.1)
        assert await read_and_sleep(file, 0, 1) == b"x"
    assert await read_and_sleep(file, 0, 1) == b"w"


async def test_a_cached_write_does_not_wait_for_a_page_that_was_read_and_dropped_again(file: File, autojump_clock):
    """Rule 15.  The writer keeps its partly filled page locked, so an invalidation of that page would block."""
    writer = (await file.open(os.O_RDWR)).fh
    for _ in range(2):
        await read_and_sleep(file, 0, 10_000)
        await file.append()
    await write_without_invalidation(file, writer, 9000)


async def test_a_cached_write_does_not_wait_for_a_page_that_a_truncate_has_removed(file: File, autojump_clock):
    """Rule 15.  As above, but Linux removes the page by itself."""
    writer = (await file.open(os.O_RDWR)).fh
    await file.read()
    await file.linux.mounted.cache.pages.drop(file.linux.ino)  # from now on, the node notes the pages that are read
    await read_and_sleep(file, 0, 10_000)
    await file.linux.setattr(file.thread, size=100)
    await write_without_invalidation(file, writer, 0)


async def test_the_invalidation_by_one_cached_write_causes_none_by_the_next(file: File, autojump_clock):
    """Rule 15.  Otherwise a program that follows the file would slow down every write."""
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(10_000)
    with mock.patch.object(linux, "invalidate", wraps=linux.invalidate) as invalidate:
        for _ in range(3):
            await read_and_sleep(file, 0, 1)
            await linux.write(file.thread, writer, 0, b"w")
    assert invalidate.call_count == 1


async def test_a_cached_write_does_not_wait_for_a_page_that_linux_has_evicted(file: File, autojump_clock):
    """Rule 15.  The node cannot know of the eviction, and the writer keeps the new page locked until the reply."""
    writer = (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(10_000)
    await read_and_sleep(file, 0, 1)
    del file.linux.pages[0]
    with trio.fail_after(pages.LONGEST_HOLD_BACK / 2):
        await file.linux.write(file.thread, writer, 0, b"w")
    assert await read_and_sleep(file, 0, 2) == b"wx"


@pytest.mark.parametrize("error", [QuotaExceeded("over"), NotPermitted("retained"), OSError(errno.EIO, "unreadable")])
@pytest.mark.parametrize("offset", [0, 4 * PAGE], ids=["before EOF", "past EOF"])
async def test_the_page_of_a_failed_write_is_dropped(file: File, autojump_clock, error: Exception, offset: int):
    """The page has the refused data.  Mappings show it, and so do reads if Linux still takes the page for valid."""
    writer = (await file.open(os.O_RDWR)).fh
    with (
        mock.patch.object(Write, "_at_once", return_value=False),
        mock.patch.object(Write, "_in_steps", side_effect=error),
        pytest.raises(Failed),
    ):
        await file.linux.write(file.thread, writer, offset, b"w" * PAGE)
    await trio.sleep(pages.LONGEST_HOLD_BACK)
    assert offset // PAGE not in file.linux.pages


async def test_the_page_of_a_short_write_is_dropped(file: File, autojump_clock):
    writer = (await file.open(os.O_RDWR)).fh
    with (
        mock.patch.object(Write, "_at_once", return_value=False),
        mock.patch.object(Write, "_in_steps", side_effect=[100, QuotaExceeded("over")]),
    ):
        await file.linux.write(file.thread, writer, 0, b"w" * PAGE)
    await trio.sleep(pages.LONGEST_HOLD_BACK)
    assert 0 not in file.linux.pages
