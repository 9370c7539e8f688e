"""Direct writes to files with cached pages in the kernel."""

import errno
import os

import pytest
import trio

from scoutfs.files.errors import NoSpace
from scoutfs.mount.fuse.notify import Notifications
from tests import from_thread
from tests.files.world import BLOCK
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import refused


class MappedPage(Notifications):
    """First page of a file in the kernel's page cache, with a mapping that stores into it all the time."""

    def __init__(self) -> None:
        super().__init__(None)
        self.mounted = Mounted(self)
        self.contents = bytearray()
        self.stores = 0

    async def map(self, handle: int) -> None:
        self.handle, self.contents = handle, bytearray(await self.mounted.operations.read(handle, 0, BLOCK))
        self.store()

    def store(self) -> None:
        self.stores += 1
        self.contents[8:16] = self.stores.to_bytes(8, "big")

    def invalidate_pages(self, ino: int, start: int, length: int) -> None:
        """Write back the dirty page, and read it again immediately."""
        if self.contents:
            from_thread.run(self.mounted.operations.write_pages, self.handle, 0, bytes(self.contents))
            from_thread.run(self.map, self.handle)


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND])
async def test_a_later_mapping_does_not_overwrite_direct_writes(flags):
    """Before each write, the kernel has read the page again."""
    page = MappedPage()
    operations = page.mounted.operations
    ino, writes = await page.mounted.new(flags=flags)
    await operations.write(writes, 0, bytes(16))
    await page.map((await operations.open(ino, os.O_RDWR, CALLER)).fh)
    expected = bytearray(16)
    for number in range(1, 5):
        at = len(expected) if flags & os.O_APPEND else 0
        expected[at : at + 8] = number.to_bytes(8, "big")
        assert await operations.write(writes, at, number.to_bytes(8, "big")) == 8
        expected[8:16] = (page.stores - 1).to_bytes(8, "big")
        assert page.mounted.world.contents(ino) == expected
        assert page.contents[:8] == expected[:8], "the mapping must show it too"


async def test_stores_around_a_direct_write_are_written_back():
    page = MappedPage()
    operations = page.mounted.operations
    ino, writes = await page.mounted.new(flags=os.O_WRONLY)
    await operations.write(writes, 0, bytes(40))
    await page.map((await operations.open(ino, os.O_RDWR, CALLER)).fh)
    page.contents[:] = b"before..stored..between.stored..behind.."
    await operations.write(writes, 8, b"written,")
    await operations.write(writes, 24, b"written,")
    assert page.mounted.world.contents(ino)[:8] == b"before.."
    assert page.mounted.world.contents(ino)[16:] == b"between.written,behind.."


@pytest.mark.parametrize("step", ["written", "dropping"])
async def test_an_interrupted_direct_write_does_not_block_later_stores(step):
    """The data is written, so write(2) must return its length: otherwise the caller appends it twice."""
    page = MappedPage()
    operations, client = page.mounted.operations, page.mounted.client
    ino, writes = await page.mounted.new(flags=os.O_WRONLY | os.O_APPEND)
    await operations.write(writes, 0, bytes(16))
    await page.map((await operations.open(ino, os.O_RDWR, CALLER)).fh)
    done = 0
    with trio.CancelScope() as scope:
        run, invalidate_pages = client.run, page.invalidate_pages

        async def perform_and_interrupt(operation, *arguments, **keywords):
            done = await run(operation, *arguments, **keywords)
            scope.cancel()
            return done

        def interrupt_and_forget(*pages: int) -> None:
            from_thread.run_sync(scope.cancel)
            invalidate_pages(*pages)

        if step == "written":
            client.run = perform_and_interrupt
        else:
            page.invalidate_pages = interrupt_and_forget
        done = await operations.write(writes, 16, b"appended")
    assert (scope.cancel_called, done) == (True, 8)
    client.run, page.invalidate_pages = run, invalidate_pages
    async with trio.open_nursery() as nursery:
        nursery.start_soon(page.mounted.cache.run)
        with trio.fail_after(5):
            while page.mounted.cache.pages.stale_ranges.stored(ino, 0, BLOCK) != [(0, BLOCK)]:
                await trio.sleep(0.001)
        nursery.cancel_scope.cancel()
    assert page.contents[16:] == b"appended"
    page.contents[16:] = b"stored!!"
    await operations.write_pages(page.handle, 0, bytes(page.contents))
    assert page.mounted.world.contents(ino) == page.contents


async def test_a_failed_direct_write_does_not_discard_stores():
    """An operation may fail after it has prepared all changes, for example because it needs another lock."""
    page = MappedPage()
    operations, client = page.mounted.operations, page.mounted.client
    ino, writes = await page.mounted.new(flags=os.O_WRONLY)
    await operations.write(writes, 0, bytes(16))
    await page.map((await operations.open(ino, os.O_RDWR, CALLER)).fh)
    run = client.run

    async def fail_at_the_end(operation, *arguments, **keywords):
        def fail(change):
            operation(change, *arguments, **keywords)
            raise NoSpace("no free data block is left")

        return await run(fail)

    client.run = fail_at_the_end
    await refused(errno.ENOSPC, operations.write(writes, 0, b"too much"))
    client.run = run
    page.contents[:8] = b"stored!!"
    await operations.write_pages(page.handle, 0, bytes(page.contents))
    assert page.mounted.world.contents(ino) == page.contents


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND])
async def test_direct_writes_invalidate_cached_pages(flags):
    """Linux before 6.7 does not invalidate them itself: readers of a log got zeros instead of appended data."""
    kernel = Kernel()
    mounted = Mounted(kernel)
    ino, writes = await mounted.new(flags=flags)
    await mounted.operations.write(writes, 0, b"x" * 5000)
    assert kernel.told == []
    reads = (await mounted.operations.open(ino, os.O_RDONLY, CALLER)).fh
    await mounted.operations.read(reads, 0, 2 * BLOCK)
    await mounted.operations.write(writes, 5000, b"more")
    assert kernel.told == [("pages", ino, BLOCK, 5004 - BLOCK)]


async def test_direct_writes_through_a_file_that_may_be_mapped_invalidate_cached_pages():
    """After an asynchronous write the kernel keeps pages that were read while the write was pending."""
    kernel = Kernel()
    mounted = Mounted(kernel)
    flags = os.O_RDWR | os.O_DIRECT
    ino, writes = await mounted.new(flags=flags)
    reads = (await mounted.operations.open(ino, os.O_RDONLY, CALLER)).fh
    await mounted.operations.write(writes, 0, bytes(2 * BLOCK), flags, CALLER)
    assert kernel.told == []
    await mounted.operations.read(reads, 0, 2 * BLOCK)
    await mounted.operations.write(writes, BLOCK, b"x" * BLOCK, flags, CALLER)
    assert kernel.told == [("pages", ino, BLOCK, BLOCK)]
    # without O_DIRECT the kernel keeps the pages locked until the reply
    await mounted.operations.write(writes, BLOCK, b"x" * BLOCK, os.O_RDWR, CALLER)
    assert len(kernel.told) == 1


async def test_a_cached_write_makes_a_stale_range_current():
    """Later stores to these bytes through a mapping must be written back."""
    mounted = Mounted()
    ino, handle = await mounted.new(flags=os.O_RDWR)
    await mounted.operations.write(handle, 0, b"12345678")
    mounted.cache.pages.stale_ranges.written(ino, "a direct write in progress", 0, 8)
    await mounted.operations.write(handle, 0, b"abcd")
    await mounted.operations.write_pages(handle, 0, b"ABCDEFGH")
    assert mounted.world.contents(ino) == b"ABCD5678"


async def test_a_new_mtime_is_set_after_the_write_back_of_stores():
    page = MappedPage()
    operations = page.mounted.operations
    ino, handle = await page.mounted.new(flags=os.O_RDWR)
    await operations.write(handle, 0, bytes(16))
    await page.map(handle)
    stored = bytes(page.contents)
    await operations.setattr(ino, CALLER, mtime=5)
    assert (page.mounted.world.contents(ino), page.mounted.world.inode(ino).mtime) == (stored, 5)
