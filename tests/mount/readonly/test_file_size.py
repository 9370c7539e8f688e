"""Short READs that the kernel may ignore."""

from __future__ import annotations

import pytest

pyfuse3 = pytest.importorskip("pyfuse3")

from scoutfs.mount.readonly.file_size import KernelFileSize  # noqa: E402


async def test_reads_that_began_before_a_file_shrank_fail_and_their_retries_succeed(monkeypatch):
    invalidated = []
    monkeypatch.setattr(pyfuse3, "invalidate_inode", lambda *arguments: invalidated.append(arguments))
    size = KernelFileSize(5, 9000, None)
    begun = size.in_flight
    for offset in (0, 4096):
        with pytest.raises(BlockingIOError):
            size.before_pages(10, offset, 4096, begun)
    size.before_pages(10, 0, 4096, size.in_flight)
    assert invalidated == [(5, True)]
