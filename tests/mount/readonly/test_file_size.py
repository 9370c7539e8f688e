"""Short READs that the kernel may ignore."""

from __future__ import annotations

import pytest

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
