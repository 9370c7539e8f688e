"""Races of cached writes with the removal of pages.  Rule numbers refer to kernel-caches §6."""

import errno
import os
from collections.abc import Awaitable, Callable
from functools import partial
from unittest import mock

import pytest
import trio

from scoutfs.files.data.writing import write
from scoutfs.files.errors import NotPermitted, QuotaExceeded
from scoutfs.mount.kernel_cache import file_size, pages
from scoutfs.mount.kernel_cache.file_size import GRACE
from scoutfs.mount.kernel_cache.growth import GrowthAnnouncer
from scoutfs.mount.kernel_cache.inode_state import REFILLS_MAX
from tests.mount.kernel_cache.linux_model import PAGE, Thread
from tests.mount.kernel_cache.model_file import File
from tests.mount.requests import Failed, caller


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
    """Rule reader_grace.

    The appender is preempted after its reply.  A reader takes the new last page, which Linux then removes.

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
    """Rule reader_grace.

    The punch covers the whole last page, so Linux removes it without any invalidation by the node.
    """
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
    """Rule reader_grace.  Only the first cached write after a direct one waits for readers."""
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await linux.write(file.thread, writer, linux.size, b"w")
    with mock.patch.object(file_size, "ThreadProgress", None):
        for _ in range(3):
            await (file.append() if kind == "direct" else linux.write(file.thread, writer, linux.size, b"w"))


async def test_a_cached_write_is_visible_if_an_earlier_punch_drops_its_page(file: File, autojump_clock):
    """Rule drop_refills.

    The writer fills its page and is preempted.  The page is dropped, and a reader caches the old data.
    """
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
    """Rule drop_refills.

    The invalidation is preempted while one cached write completes, and the next one fills its page.
    """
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
    """Rule drop_refills.

    The invalidation has removed the writer's page, but has not finished when the WRITE arrives.
    """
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
    """Rule drop_refills.  The record of READs is full by the time that the writer loses its page."""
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
    """Rule drop_refills.

    The writer keeps its partly filled page locked, so an invalidation of that page would block.
    """
    writer = (await file.open(os.O_RDWR)).fh
    for _ in range(2):
        await read_and_sleep(file, 0, 10_000)
        await file.append()
    await write_without_invalidation(file, writer, 9000)


async def test_a_cached_write_does_not_wait_for_a_page_that_a_truncate_has_removed(file: File, autojump_clock):
    """Rule drop_refills.  As above, but Linux removes the page by itself."""
    writer = (await file.open(os.O_RDWR)).fh
    await file.read()
    await file.linux.mounted.cache.pages.drop(file.linux.ino)  # from now on, the node notes the pages that are read
    await read_and_sleep(file, 0, 10_000)
    await file.linux.setattr(file.thread, size=100)
    await write_without_invalidation(file, writer, 0)


async def test_the_invalidation_by_one_cached_write_causes_none_by_the_next(file: File, autojump_clock):
    """Rule drop_refills.  Otherwise a program that follows the file would slow down every write."""
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(10_000)
    with mock.patch.object(linux, "invalidate", wraps=linux.invalidate) as invalidate:
        for _ in range(3):
            await read_and_sleep(file, 0, 1)
            await linux.write(file.thread, writer, 0, b"w")
    assert invalidate.call_count == 1


async def test_a_cached_write_does_not_wait_for_a_page_that_linux_has_evicted(file: File, autojump_clock):
    """Rule drop_refills.

    The node cannot know of the eviction, and the writer keeps the new page locked until the reply.
    """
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
    with mock.patch("scoutfs.mount.handlers.write.write", side_effect=error), pytest.raises(Failed):
        await file.linux.write(file.thread, writer, offset, b"w" * PAGE)
    await trio.sleep(pages.LONGEST_HOLD_BACK)
    assert offset // PAGE not in file.linux.pages


async def test_the_page_of_a_short_write_is_dropped(file: File, autojump_clock):
    writer = (await file.open(os.O_RDWR)).fh

    def write_100_bytes(batch, ino, offset, data, *arguments):
        if offset:
            raise QuotaExceeded("over")
        return write(batch, ino, offset, data[:100], *arguments)

    with mock.patch("scoutfs.mount.handlers.write.write", write_100_bytes):
        await file.linux.write(file.thread, writer, 0, b"w" * PAGE)
    await trio.sleep(pages.LONGEST_HOLD_BACK)
    assert 0 not in file.linux.pages


async def prepare_a_stale_append(file: File) -> Callable[[], Awaitable[bytes]]:
    """Extend the file to 10,100 bytes on another node; return a cached append at the old size of 10,000."""
    linux, writer = file.linux, (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(10_100)
    # The last page is valid, as it is if the lock leaves while the append waits for it.
    linux.pages[2] = linux.new_page()
    linux.pages[2].is_uptodate = True
    linux.mounted.cache.known(linux.ino).pages().add(2 * PAGE, 3 * PAGE)
    return partial(linux.write, Thread(linux, "appender"), writer, 10_000, b"ours", os.O_APPEND)


@pytest.mark.parametrize("seconds", [0.005, 2 * file_size.PATIENCE])
async def test_growth_does_not_expose_a_pending_append(file: File, autojump_clock, seconds: float):
    """Rule append_holds_size.  Linux has copied the data to the old EOF, where the bytes of another node belong."""
    linux, append = file.linux, await prepare_a_stale_append(file)
    async with trio.open_nursery() as nursery:
        with file.writes_held_up():
            nursery.start_soon(append)
            await trio.sleep(0.001)
            nursery.start_soon(linux.mounted.cache.files_grown, {linux.ino: 10_100})
            nursery.start_soon(Thread(linux).request, "getattr", linux.ino)
            await trio.sleep(seconds)
            assert linux.size == 10_000
    assert await file.read() == file.contents()
    assert file.contents()[10_000:] == bytes(100) + b"ours"


async def test_growth_does_not_overtake_the_next_request_of_an_append(file: File, autojump_clock):
    """Rule append_holds_size.

    Linux splits a call, and puts the next part at a stale offset too.  The caller is preempted before.
    """
    linux, append = file.linux, await prepare_a_stale_append(file)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(append)
        await linux.stop("appender", "reply", file_size.OVERDUE / 2).wait()
        nursery.start_soon(Thread(linux).request, "getattr", linux.ino)
        await trio.sleep(file_size.OVERDUE / 4)
        assert linux.size == 10_000


async def test_the_reply_to_a_misplaced_append_does_not_expose_its_page(file: File, autojump_clock):
    """Rule misplaced_append.

    The reply raises the kernel's size over the data, so an invalidation after it comes too late.
    """
    append = await prepare_a_stale_append(file)
    with mock.patch.object(pages.PageCacheInvalidator, "invalidate_after_reply"):
        await append()
    assert 2 not in file.linux.pages


async def test_a_misplaced_append_is_answered_even_if_its_pages_cannot_be_dropped(file: File, autojump_clock):
    """A READ may hold one of them and wait for the lock, whose revocation waits for the last page of the append."""
    linux, writer = file.linux, (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(10_100)

    async def blocked(_: object) -> None:
        await trio.sleep(10)

    started = trio.current_time()
    with mock.patch.object(linux, "invalidate_pages", blocked):
        await file.thread.request("write", writer, 10_000, b"a" * 2 * PAGE, os.O_RDWR | os.O_APPEND)
    assert trio.current_time() - started < 2 * pages.LONGEST_HOLD_BACK
    assert file.contents()[10_100:] == b"a" * 2 * PAGE


async def test_a_misplaced_append_does_not_wait_for_its_announcement(file: File, autojump_clock):
    """Rule append_holds_size.

    The other node may be in an append too, and then cannot grow its size before this one has.
    """
    append = await prepare_a_stale_append(file)
    with mock.patch.object(GrowthAnnouncer, "announce_write") as announce_write:
        await append()
    announce_write.assert_not_called()


async def test_a_hidden_reader_sees_no_padding(file: File, autojump_clock):
    """Rule reader_grace.

    It is preempted with the last page while another node extends the file, and /proc does not show it.
    """
    linux, reader = file.linux, Thread(file.linux, "reader")
    reader.who, file.thread.state = caller(pid=0), b"S"

    async def read(size: int) -> None:
        data = await linux.read(reader, file.reader, size - 1, 10)
        assert b"\0" not in data

    for _ in range(2):
        size = len(file.contents())
        async with file.during(linux.stop("reader", "copy", GRACE / 2), read, size):
            await file.elsewhere(write, None, b"theirs")
            await linux.mounted.cache.files_grown({linux.ino: size + 6})
