"""Writes with O_DIRECT to a file that was read through the page cache."""

import os
from collections.abc import Callable

import pytest
import trio

from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.kernel_cache.pages import BYPASSES
from tests import from_thread
from tests.mount.mounted_in_memory import CALLER, Mounted

PAGE, SIZE = 4096, 4 * 4096


class Kernel(Notifications):
    """Kernel with one open file, whose pages were read earlier; `after_drop` runs when it has dropped all of them."""

    def __init__(self) -> None:
        super().__init__(None)
        self.mounted = Mounted(self)
        self.ino = self.handle = self.invalidations = 0
        self.pages: set[int] = set()
        self.after_drop: Callable[[], object] = lambda: None

    def invalidate_pages(self, ino: int, start: int, length: int) -> None:
        self.invalidations += 1
        self.pages -= set(range(start, start + length, PAGE))
        if length == SIZE:
            self.after_drop()

    async def read(self, offset: int) -> None:
        self.pages.add(offset)
        await self.mounted.operations.read_pages(self.handle, offset, PAGE, CALLER)

    async def write(self, offset: int = 0, times: int = 1) -> None:
        for _ in range(times):
            await self.mounted.operations.write(self.handle, offset, bytes(PAGE), os.O_RDWR | os.O_DIRECT, CALLER)
            assert offset not in self.pages


@pytest.fixture
async def kernel(nursery: trio.Nursery) -> Kernel:
    kernel = Kernel()
    nursery.start_soon(kernel.mounted.cache.pages.run)
    kernel.ino, kernel.handle = await kernel.mounted.new()
    await kernel.mounted.operations.write(kernel.handle, 0, b"x" * SIZE)
    for offset in range(0, SIZE, PAGE):
        await kernel.read(offset)
    await kernel.mounted.operations.release(kernel.handle)
    kernel.handle = (await kernel.mounted.operations.open(kernel.ino, os.O_RDWR | os.O_DIRECT, CALLER)).fh
    return kernel


async def test_invalidations_stop_once_no_pages_are_cached(kernel: Kernel):
    await kernel.write(times=BYPASSES)
    with trio.fail_after(60):
        while kernel.mounted.cache.known(kernel.ino).has_pages:
            await trio.sleep(0.001)
    kernel.invalidations = 0
    await kernel.write(PAGE, times=BYPASSES)
    assert (kernel.pages, kernel.invalidations) == (set(), 0)


async def test_a_file_that_may_be_mapped_keeps_its_pages(kernel: Kernel):
    await kernel.read(PAGE)
    await kernel.write(times=3 * BYPASSES)
    assert kernel.pages == {PAGE}


async def test_a_page_that_is_read_during_the_drop_is_not_forgotten(kernel: Kernel, monkeypatch: pytest.MonkeyPatch):
    pages, dropped = kernel.mounted.cache.pages, trio.Event()
    drop = pages.drop

    async def noted_drop(ino: int, *span: int) -> None:
        await drop(ino, *span)
        if not span:
            dropped.set()

    monkeypatch.setattr(pages, "drop", noted_drop)
    kernel.after_drop = lambda: from_thread.run(kernel.read, 2 * PAGE)
    await kernel.write(times=BYPASSES)
    await dropped.wait()
    assert kernel.pages == {2 * PAGE}
    await kernel.write(2 * PAGE)
