"""Short READs that the kernel may ignore."""

from __future__ import annotations

import threading

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.mount.readonly.file_size import KernelFileSize
from tests.mount.kernel_world import Kernel


async def test_reads_that_began_before_a_file_shrank_fail_and_their_retries_succeed():
    kernel = Kernel()
    size = KernelFileSize(5, 9000, None, kernel)
    begun = size.in_flight
    for offset in (0, 4096):
        with pytest.raises(BlockingIOError):
            size.before_pages(10, offset, 4096, begun)
    size.before_pages(10, 0, 4096, size.in_flight)
    assert kernel.told == [("attributes", 5)]


async def test_no_page_of_a_shrunk_file_is_padded_while_a_drop_makes_the_kernel_ignore_its_eof():
    kernel = Kernel()
    may_end = threading.Event()
    kernel.invalidate_pages = lambda ino, start, length: may_end.wait(10.0)
    size = KernelFileSize(5, 9000, None, kernel)
    with pytest.raises(BlockingIOError):
        size.before_pages(10, 0, 4096, size.in_flight)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(size.drop_pages)
        await wait_all_tasks_blocked()
        try:
            for _ in range(2):
                with pytest.raises(BlockingIOError):
                    size.before_pages(10, 0, 4096, size.in_flight)
        finally:
            may_end.set()
    with pytest.raises(BlockingIOError):
        size.before_pages(10, 0, 4096, size.in_flight)
    size.before_pages(10, 0, 4096, size.in_flight)
