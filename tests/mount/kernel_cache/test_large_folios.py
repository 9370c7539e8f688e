"""Files whose pages Linux locks and reads in large folios, as it does from 7.4 on (kernel-caches §12)."""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

from scoutfs.files.data.archive import release, stage
from scoutfs.mount.kernel_cache.inode_state import UNFILLED_MAX
from tests.mount.kernel_cache.linux_model import PAGE, Thread
from tests.mount.kernel_cache.model_file import File
from tests.mount.requests import Failed

SIZE = 8 * PAGE


async def take_offline(file: File, size: int = SIZE) -> None:
    await file.append(b"x" * (size - 10_000))
    await archiver(file, release, size)


async def archiver(file: File, operation: Callable[..., object], argument: object) -> None:
    """Release or stage the file on another node."""
    linux, world = file.linux, file.linux.mounted.world
    with trio.fail_after(60):
        await file.client.lose(linux.ino)
    linux.mounted.other_mount(operation, linux.ino, 0, argument, world.inode(linux.ino).data_version)
    world.commit()
    file.client.grant(linux.ino)
    linux.mounted.cache.pages.wake_waiters(linux.ino)


async def staged_during(file: File, call: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
    """Return the result of a call that has to wait for offline data."""
    results = []

    async def run() -> None:
        results.append(await call(Thread(file.linux), *arguments))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await trio.sleep(1)
        assert not results
        await archiver(file, stage, b"x" * SIZE)
    return results[0]


async def failed_readahead(file: File, handle: int) -> None:
    await file.linux.readahead(file.thread, handle, 0)
    await trio.sleep(1)
    assert [page.is_uptodate for page in file.linux.pages.values()] == [False] * (SIZE // PAGE)


@pytest.mark.parametrize("folio_pages", [1, 4])
async def test_a_reader_waits_for_offline_data(file: File, folio_pages: int, autojump_clock):
    file.linux.folio_pages = folio_pages
    await take_offline(file)
    assert await staged_during(file, file.linux.read, file.reader, PAGE, SIZE) == b"x" * (SIZE - PAGE)


@pytest.mark.parametrize("length", [1, PAGE])
async def test_a_waiting_write_to_a_part_of_a_folio_does_not_block_the_archiver(
    file: File, length: int, autojump_clock
):
    linux = file.linux
    linux.folio_pages = 4
    await take_offline(file)
    writer = (await file.open(os.O_RDWR)).fh
    await failed_readahead(file, writer)
    await staged_during(file, linux.write, writer, PAGE, b"w" * length)
    assert await file.read() == file.contents() == (b"x" * PAGE + b"w" * length).ljust(SIZE, b"x")


async def test_a_write_leaves_no_data_in_pages_that_count_as_unfilled(file: File, autojump_clock):
    """With small folios, the second write would make an invalidation skip the page of the first."""
    linux, world = file.linux, file.linux.mounted.world
    await take_offline(file)
    writer = (await file.open(os.O_RDWR)).fh
    await failed_readahead(file, writer)
    world.run(stage, linux.ino, 0, b"x" * SIZE, world.inode(linux.ino).data_version)
    await linux.write(file.thread, writer, 0, b"w" * PAGE)
    unfilled = linux.mounted.cache.known(linux.ino).pages().unfilled_in
    assert not [at for at, page in linux.pages.items() if page.is_uptodate and unfilled(at * PAGE, at * PAGE + 1)]


async def test_failed_readahead_takes_bounded_memory(file: File, autojump_clock):
    count = 3 * UNFILLED_MAX
    await take_offline(file, count * 2 * PAGE)
    for nr in range(count):
        with suppress(Failed):
            await file.thread.request("read_pages", file.reader, nr * 2 * PAGE, 2 * PAGE)
    await trio.sleep(1)
    assert len(file.linux.mounted.cache.known(file.linux.ino).pages().unfilled_in(0, 1 << 40)) == UNFILLED_MAX
