"""Races in which the kernel's size shrinks, as programs see them.  Rule numbers refer to kernel-caches §6."""

import os
from contextlib import suppress

import pytest
import trio

from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.data.writing import write
from scoutfs.mount.kernel_cache.file_size import PATIENCE
from tests.mount.kernel_cache.linux_model import PAGE, Thread
from tests.mount.kernel_cache.model_file import File
from tests.mount.requests import Failed


async def test_a_read_of_a_shrunk_file_returns_no_padding(file: File, autojump_clock):
    """Rule padding_waits.

    A short READ lowers the size too, but not if the attributes were invalidated while it was in flight.
    """
    linux = file.linux
    await file.resize_elsewhere(100)

    async def read() -> None:
        assert await linux.read(Thread(linux), file.reader, 0, 200) == b"x" * 100

    async with file.during(linux.stop("program", "request", 0.1), read):
        await linux.lookup(file.thread)


@pytest.mark.parametrize("seconds", [0.01, 0.08, 2])
async def test_a_probe_does_not_clear_a_page_that_a_writer_has_just_filled(file: File, seconds: float, autojump_clock):
    """Rule lock_out_writers.

    The kernel unlocks a full page before it sends the WRITE, which takes its data from that page.
    """
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(100)
    async with file.during(linux.stop("program", "send", seconds), linux.write, Thread(linux), writer, 0, b"w" * PAGE):
        await linux.fstat(file.thread)
    assert file.contents() == b"w" * PAGE


async def test_lseek_finds_the_end_of_a_shrunk_file_that_is_open_for_writing(file: File, autojump_clock):
    """Rule caller_holds_lock.  lseek(2) holds the inode lock while it waits for the size."""
    await file.open(os.O_RDWR)
    await file.resize_elsewhere(100)
    assert await file.linux.seek_end(file.thread) == 100


async def test_lseek_finds_the_end_if_it_gets_the_inode_lock_from_a_chmod(file: File, autojump_clock):
    """Rule caller_holds_lock.

    The lock passes from the chmod to the lseek, while the node's own attempt to take it stays blocked.
    """
    linux = file.linux
    await file.open(os.O_RDWR)
    await file.resize_elsewhere(100)

    async def seek() -> None:
        assert await linux.seek_end(Thread(linux, "seeker")) == 50

    linux.stop("seeker", "request", 0.5)
    async with (
        file.during(linux.stop("program", "request", 0.1), lambda: linux.setattr(Thread(linux), mode=0o600)),
        file.during(linux.stop("seeker", "lock", 0), seek),
    ):
        await trio.sleep(0.01)
        assert await linux.fstat(file.thread) == 100
        await trio.sleep(0.1)
        await file.resize_elsewhere(50)


async def test_lseek_keeps_writers_out_until_its_probe_has_cleared_the_last_page(file: File, autojump_clock):
    """Rule caller_holds_lock.

    The probe blocks on the page of a READ, and is preempted when that READ has been answered.

    The writer is next in line for the inode lock, and would fill that page before the probe clears it.
    """
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(9000)
    linux.stop("probe", "woken", 0.1)
    linux.stop("writer", "send", 0.2)
    async with (
        file.during(linux.stop("seeker", "request", 0.05), linux.seek_end, Thread(linux, "seeker")),
        file.during(linux.stop("writer", "lock", 0), linux.write, Thread(linux, "writer"), writer, 9000, b"w"),
    ):
        await linux.fault(file.thread, file.reader, 8500)
    assert file.contents()[9000:] == b"w"


async def test_an_lseek_that_proc_does_not_show_gets_the_old_size_once(file: File, autojump_clock):
    """Rule caller_holds_lock.

    The node cannot rule out that a writer holds the inode lock, so it leaves the size alone.
    """
    await file.open(os.O_RDWR)
    await file.resize_elsewhere(100)
    file.thread.is_hidden = True
    with trio.fail_after(2 * PATIENCE):
        assert await file.linux.seek_end(file.thread) == 10_000
        assert await file.linux.seek_end(file.thread) == 100


async def test_a_probe_does_not_clear_the_data_of_a_writer_that_waited_for_the_last_page(file: File, autojump_clock):
    """Rule lock_out_writers.

    The writer holds the inode lock, and waits for a page whose READ waits for the size to shrink.

    A probe without that lock would wait for the same page, and could get it just after the writer has filled it.
    """
    linux = file.linux
    writer = (await file.open(os.O_RDWR)).fh
    await file.resize_elsewhere(9000)

    async def load() -> None:
        with suppress(Failed):  # EINTR, one of the races that remain
            await linux.fault(Thread(linux), file.reader, 8500)

    linux.stop("probe", "woken", 0.01)
    linux.stop("program", "send", 0.02)
    async with file.during(linux.stop("program", "request", 0.1), load):
        await linux.write(file.thread, writer, 9500, b"w")
    assert file.contents()[9500:] == b"w"


async def test_a_new_mode_takes_effect_while_a_write_is_held_up(file: File, autojump_clock):
    """Rule same_size_probe.  A write can wait for offline data for hours, and holds the inode lock all that time."""
    linux = file.linux
    async with trio.open_nursery() as nursery:
        with file.writes_held_up():
            nursery.start_soon(file.append)
            await trio.sleep(0.1)
            await file.elsewhere(set_attributes, NewAttributes(mode=0o600))
            await linux.fstat(Thread(linux))
            assert linux.access[0] & 0o777 == 0o600


async def test_lseek_does_not_return_the_size_from_a_late_append(file: File, autojump_clock):
    """Rule probe_again.  The appender is preempted after its reply, and raises the size after a probe has shrunk it.

    The lseek is next in line for the inode lock, so nothing shows the node that the append has returned.
    """
    linux = file.linux

    async def seek() -> None:
        assert await linux.seek_end(Thread(linux)) == 50

    async with file.during(linux.stop("program", "reply", 0.3), file.append):
        await file.resize_elsewhere(50)
        async with file.during(linux.stop("program", "lock", 0), seek):
            await trio.sleep(0.01)
            assert await linux.fstat(Thread(linux)) == 50


async def test_a_read_of_a_file_that_has_grown_again_succeeds_during_a_late_probe(file: File, autojump_clock):
    """Rule one_step_at_a_time.  The probe has set the size to 100, and is preempted before it clears the pages.

    If the size grew now, the READ would have to wait for the probe, which blocks on the page of that READ.
    """
    linux = file.linux
    await file.resize_elsewhere(100)
    async with file.during(linux.stop("probe", "truncate_pages", 0.1), file.open):
        await file.elsewhere(write, 0, b"y" * 200)
        assert await linux.read(Thread(linux), file.reader, 0, 50) == b"y" * 50


async def test_a_late_probe_does_not_cut_a_read_short(file: File, autojump_clock):
    """Rule move_voids_probe.

    The probe is preempted with the size 100 in its reply.  By the time it runs, the file has regrown.
    """
    linux = file.linux
    await file.resize_elsewhere(100)
    async with file.during(linux.stop("probe", "reply", 0.1), file.open):
        await file.elsewhere(write, 0, b"y" * 10_000)
        assert await linux.read(Thread(linux), file.reader, 9000, 100) == b"y" * 100


@pytest.mark.parametrize("caller", ["returned", "preempted"])
async def test_an_asynchronous_write_extends_a_file_after_a_truncate(file: File, caller: str, autojump_clock):
    """Rule overtaken_write.

    Linux lets the truncate overtake the write, and does not raise its size when the write completes.
    """
    linux = file.linux
    writer = (await file.open(os.O_WRONLY | os.O_DIRECT)).fh
    async with trio.open_nursery() as nursery:
        with file.writes_held_up():
            nursery.start_soon(linux.write_asynchronously, Thread(linux), writer, b"w" * PAGE, PAGE)
            await trio.sleep(0.1)
            if caller == "preempted":
                linux.stop("truncater", "reply", 0.2)
            nursery.start_soon(lambda: linux.setattr(Thread(linux, "truncater"), size=100))
            await trio.sleep(0.1)
    assert await linux.fstat(file.thread) == len(file.contents()) == 2 * PAGE
    assert await linux.fault(file.thread, file.reader, PAGE) == b"w"


async def test_a_read_succeeds_while_a_truncate_overtakes_an_asynchronous_write(file: File, nursery, autojump_clock):
    """Rule overtaken_write.

    The truncate blocks on the page of the READ, which must not wait for the write to raise the size.
    """
    linux = file.linux
    writer = (await file.open(os.O_WRONLY | os.O_DIRECT)).fh
    with file.writes_held_up():
        nursery.start_soon(linux.write_asynchronously, Thread(linux), writer, b"w" * PAGE, PAGE)
        await trio.sleep(0.1)
        nursery.start_soon(lambda: linux.setattr(Thread(linux, "truncater"), size=100))
        await linux.stop("truncater", "reply", 0.2).wait()
    await trio.sleep(0.1)
    linux.stop("truncater", "woken", 0.01)  # if readahead fails, the reader takes the page again before the truncate
    linux.stop("truncater", "truncate_pages", 0.1)
    assert await linux.read(file.thread, file.reader, 0, 50) == b"x" * 50


async def test_an_asynchronous_write_extends_a_file_after_a_probe(file: File, autojump_clock):
    """Rule overtaken_write.  The writer has found the old size, and is preempted before it sends the request."""
    linux = file.linux
    writer = (await file.open(os.O_WRONLY | os.O_DIRECT)).fh
    stopped = linux.stop("program", "submit", 0.1)
    async with file.during(stopped, linux.write_asynchronously, file.thread, writer, b"w" * PAGE, PAGE):
        await file.resize_elsewhere(100)
        assert await linux.fstat(Thread(linux)) == 100
    mapped = (await file.open()).fh
    assert await linux.fault(file.thread, mapped, PAGE) == b"w"


async def test_a_large_asynchronous_write_extends_a_file_after_a_probe(file: File, autojump_clock):
    """Rule overtaken_write.

    Linux splits the write, and the node answers the first request before it receives the second.
    """
    linux = file.linux
    flags = os.O_WRONLY | os.O_DIRECT
    writer = (await file.open(flags)).fh
    await file.resize_elsewhere(100)
    assert await linux.fstat(Thread(linux)) == 100
    for offset in (0, PAGE):
        await file.thread.request("write", writer, offset, b"w" * PAGE, flags)
    mapped = (await file.open()).fh
    assert await linux.fault(file.thread, mapped, PAGE) == b"w"
