"""Prefetch for sequential readers: the right bytes, no stale ones, and bounded memory and threads."""

import errno
import random
import threading
import time
from collections.abc import Sequence

import pytest
import trio
from trio.testing import MockClock

from scoutfs.files.data.extent_map import ExtentMap, Piece, spans_of
from scoutfs.files.data.extents import BLOCK_MAX, DataExtent
from scoutfs.format.extent import ExtentFlag
from scoutfs.mount.fuse.buffers import ReplyBuffers
from scoutfs.mount.fuse.prefetch import AHEAD, IDLE, SMALLEST, STREAMS, WARM_UP, FileView, Prefetcher
from scoutfs.storage.device import DeviceError
from scoutfs.storage.health import Health
from scoutfs.storage.transfers import READS_MAX, Transfers

BLOCK = 4096
START = 1000
"""First block of the file on the device."""
REQUESTS = 40
BLOCKS = REQUESTS * SMALLEST
WHOLE = [DataExtent(0, BLOCKS, START, 0)]


class Disk:
    """Device with random contents and a prefetcher; `reads` has the first block of each read."""

    path, lease, aio_descriptor, health = "disk", None, None, Health()

    def __init__(self) -> None:
        self.contents = random.Random(1).randbytes((START + BLOCKS) * BLOCK)
        self.reads: list[int] = []
        self.bad_block = self.slow_from = 0
        self.responds = threading.Event()
        self.responds.set()
        self.transfers = Transfers(self)
        self.prefetcher = Prefetcher(ReplyBuffers(), lambda *read: self.transfers.read(spans_of(*read)))

    def read_into(self, offset: int, buffer: memoryview) -> None:
        blkno = offset // BLOCK
        self.reads.append(blkno)
        assert blkno < self.slow_from or self.responds.wait(20)
        if blkno <= self.bad_block < blkno + len(buffer) // BLOCK:
            raise DeviceError("disk", "bad block", errno.EIO)
        buffer[:] = self.contents[offset : offset + len(buffer)]

    def at(self, pieces: Sequence[Piece]) -> bytes:
        return b"".join(
            self.contents[blkno * BLOCK : (blkno + length) * BLOCK] if blkno else bytes(length * BLOCK)
            for blkno, length in pieces
        )

    async def request(
        self,
        first: int,
        count: int = SMALLEST,
        *,
        file: object = "file",
        version: int = 1,
        extents: Sequence[DataExtent] = WHOLE,
        size: int = BLOCKS * BLOCK,
    ) -> bool:
        """Request blocks; return True if they were prefetched, and check them then."""
        view = FileView(version, ExtentMap(7, 0, BLOCK_MAX, extents), size)
        pieces = view.extents.pieces(first, first + count - 1)
        buffer = await self.prefetcher.take(file, view, first, pieces)
        assert buffer is None or bytes(buffer[: count * BLOCK]) == self.at(pieces)
        return buffer is not None

    async def stream(self, requests: int = WARM_UP, first: int = 0, **how) -> list[bool]:
        """Send consecutive requests; return which of them were prefetched."""
        return [await self.request(first + number * SMALLEST, **how) for number in range(requests)]

    async def idle(self) -> None:
        """Wait until all reads have ended."""
        while self.transfers._reads:
            # real time, also with a mock clock; a busy loop would keep the interpreter from the threads
            await trio.to_thread.run_sync(time.sleep, 0.001)


async def test_each_block_of_a_sequential_reader_is_read_once() -> None:
    disk = Disk()
    assert await disk.stream(REQUESTS) == [False] * WARM_UP + [True] * (REQUESTS - WARM_UP)
    assert sorted(disk.reads) == list(range(START + WARM_UP * SMALLEST, START + BLOCKS, SMALLEST))


async def test_fragments_small_holes_and_a_short_last_request_are_prefetched() -> None:
    disk, size = Disk(), (BLOCKS - 6) * BLOCK + 1
    extents = [DataExtent(start, 7, START + BLOCKS - 10 - start, 0) for start in range(0, BLOCKS - 10, 10)]
    assert all((await disk.stream(REQUESTS - 1, extents=extents, size=size))[WARM_UP:])
    assert await disk.request(BLOCKS - SMALLEST, SMALLEST - 5, extents=extents, size=size)


@pytest.mark.parametrize(
    "rest", [[], [DataExtent(10 * SMALLEST, BLOCKS, 0, ExtentFlag.OFFLINE)]], ids=["hole", "offline"]
)
async def test_prefetch_ends_with_the_online_data(rest: list[DataExtent]) -> None:
    disk = Disk()
    await disk.stream(10, extents=[DataExtent(0, 10 * SMALLEST, START, 0), *rest])
    await disk.idle()
    assert len(disk.reads) == 10 - WARM_UP


async def test_random_and_small_reads_cause_no_prefetch() -> None:
    disk = Disk()
    for number in range(REQUESTS):
        assert not await disk.request(number * 7 % REQUESTS * SMALLEST)
    for block in range(100):
        assert not await disk.request(block, 1)
    assert not disk.transfers._reads
    assert disk.reads == []


async def test_data_of_another_version_is_not_used() -> None:
    disk = Disk()
    await disk.stream()
    await disk.idle()
    disk.contents = disk.contents[::-1]
    assert await disk.stream(WARM_UP + 1, WARM_UP * SMALLEST, version=2) == [False] * WARM_UP + [True]


async def test_a_change_of_request_size_restarts_the_warm_up() -> None:
    disk, size = Disk(), 2 * SMALLEST
    await disk.stream()
    found = [await disk.request(WARM_UP * SMALLEST + number * size, size) for number in range(WARM_UP + 2)]
    assert found == [False] * WARM_UP + [True] * 2


async def test_an_error_is_left_to_the_request_and_ends_the_prefetch() -> None:
    disk, bad = Disk(), WARM_UP + 1
    disk.bad_block = START + bad * SMALLEST
    found = await disk.stream(REQUESTS)
    assert found[bad - 1 : bad + 1] == [True, False]
    assert not found[-1]
    assert disk.reads.count(disk.bad_block) == 1


async def test_only_some_files_get_memory_until_they_are_closed_or_idle(mock_clock: MockClock) -> None:
    disk = Disk()
    for file in range(STREAMS):
        await disk.stream(file=file)
    assert not any(await disk.stream(WARM_UP + 1, file="late"))
    await disk.idle()
    assert len(disk.reads) == STREAMS * AHEAD
    disk.prefetcher.forget(0)
    assert any(await disk.stream(WARM_UP + 1, file="after a close"))
    mock_clock.jump(IDLE)
    assert any(await disk.stream(WARM_UP + 1, file="after a pause"))
    assert not await disk.request(WARM_UP * SMALLEST, file=1)


async def test_random_readers_take_no_memory_from_a_sequential_one() -> None:
    disk = Disk()
    for file in range(2 * STREAMS):
        await disk.request(0, file=file)
    assert any(await disk.stream(WARM_UP + 1))


async def test_a_request_does_not_wait_for_the_blocks_of_later_requests() -> None:
    disk = Disk()
    disk.slow_from = START + (WARM_UP + 1) * SMALLEST
    disk.responds.clear()
    with trio.fail_after(10):
        assert (await disk.stream(WARM_UP + 1))[-1]
    disk.responds.set()


async def test_a_device_that_hangs_gets_few_reads_and_requests_can_be_cancelled() -> None:
    disk = Disk()
    disk.responds.clear()
    await disk.stream()
    with trio.CancelScope() as scope:
        scope.cancel()
        await disk.request(WARM_UP * SMALLEST)
    assert scope.cancelled_caught
    for _ in range(READS_MAX // AHEAD + 5):
        await disk.stream()
    disk.responds.set()
    await disk.idle()
    assert len(disk.reads) <= READS_MAX + AHEAD
