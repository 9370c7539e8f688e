"""Transfers on a real block device: the same results and lease rules in the first attempt as in the second."""

import errno
import gc
import mmap
import os
import random
import threading
import weakref
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.storage import Device, DeviceError, transfers
from scoutfs.storage.lease import Lease
from scoutfs.storage.transfers import READS_MAX, Transfers
from tests.loops import loop_device, needs_loop_devices

pytestmark = needs_loop_devices

BLOCK, START, SIZE = 4096, 1 << 20, 8 << 20
CONTENTS = random.Random(1).randbytes(START + SIZE + BLOCK)


class Disk:
    """Part of a loop device, under a lease whose clock the test sets; `threads` counts second attempts."""

    def __init__(self, image: Path, device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
        self.image, self.time = image, 0.0
        self.lease = Lease(lambda: self.time)
        self.lease.extend(1)
        self.device = device.part(START, SIZE).under(self.lease)
        self.transfers = Transfers(self.device)
        self.threads = Mock(wraps=transfers.start_in_thread)
        monkeypatch.setattr(transfers, "start_in_thread", self.threads)

    async def until_a_thread_starts(self) -> None:
        with trio.fail_after(60):
            while not self.threads.called:
                await trio.sleep(0.001)


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    (image := tmp_path / "image").write_bytes(CONTENTS)
    with loop_device(image) as path, Device.open(path, writable=True) as device:
        yield Disk(image, device, monkeypatch)


def memory(size: int) -> memoryview:
    return memoryview(mmap.mmap(-1, size))


@pytest.mark.parametrize("way", ["aio", "no aio", "unaligned"])
async def test_more_reads_than_fit_into_the_device(disk: Disk, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    if way == "no aio":
        monkeypatch.setattr(transfers, "Context", Mock(side_effect=OSError(errno.ENOSYS, "no AIO")))
    choose, reads = random.Random(2), []
    for number in range(3 * READS_MAX):
        sizes = [BLOCK, 300 * BLOCK] if number % 50 == 49 else [BLOCK] * (200 if number == 100 else 1)
        buffers = [memoryview(bytearray(size + 1))[1:] if way == "unaligned" else memory(size) for size in sizes]
        spans = [(choose.randrange(1000) * BLOCK, buffer) for buffer in buffers]
        reads.append((disk.transfers.read(spans), spans))
    for transfer, spans in reads:
        await transfer.wait()
        assert all(buffer == CONTENTS[START + at : START + at + len(buffer)] for at, buffer in spans)
    assert disk.threads.call_count < len(reads) / 2 if way == "aio" else disk.threads.call_count == len(reads)
    assert disk.device.health.pending == {}


async def test_a_batch_that_the_kernel_takes_in_part(disk: Disk) -> None:
    """io_submit(2) stops at a negative offset, and when its ring is full."""
    batches = [[-2 * START], [0], [BLOCK, -2 * START], [2 * BLOCK], [-2 * START]]
    batches += [[number * BLOCK] * 50 for number in range(READS_MAX - len(batches))]
    disk.transfers.plug()
    reads = [disk.transfers.read([(at, memory(BLOCK)) for at in offsets]) for offsets in batches]
    assert disk.device.health.pending == {}
    disk.transfers.unplug()
    for transfer, offsets in zip(reads, batches):
        if min(offsets) < 0:
            with pytest.raises(DeviceError):
                await transfer.wait()
        else:
            await transfer.wait()
            assert all(buffer == CONTENTS[START + at : START + at + BLOCK] for at, buffer in transfer.spans)
    assert disk.threads.call_count < len(reads)
    assert disk.device.health.pending == {}


async def test_writes_of_aligned_and_other_memory(disk: Disk) -> None:
    expected, large = bytearray(CONTENTS), memory(1 << 20)
    large[:] = os.urandom(len(large))
    aligned = large.toreadonly()
    for extents in (
        [(0, [os.urandom(BLOCK)])],
        [(BLOCK, [os.urandom(BLOCK), os.urandom(3 * BLOCK)]), (20 * BLOCK, [os.urandom(BLOCK)])],
        [(1 << 20, [aligned, aligned[BLOCK:]]), (4 << 20, [aligned[:BLOCK], os.urandom(BLOCK), aligned])],
    ):
        await disk.transfers.write(extents)
        for offset, parts in extents:
            data = b"".join(parts)
            expected[START + offset : START + offset + len(data)] = data
    assert disk.image.read_bytes() == expected
    assert disk.threads.call_count < 3


async def test_linux_flushes_a_device_without_fua_after_a_durable_write(disk: Disk) -> None:
    def flushes() -> int:
        return int(Path("/sys/block", Path(disk.device.path).name, "stat").read_text().split()[15])

    before = flushes()
    await disk.transfers.write([(0, [bytes(BLOCK)])], durable=True)
    assert flushes() > before
    assert not disk.threads.called


async def test_no_io_reaches_the_device_past_the_end_of_its_part(disk: Disk) -> None:
    with pytest.raises(DeviceError, match="beyond the end"):
        await disk.transfers.read([(SIZE, memory(BLOCK))]).wait()
    with pytest.raises(DeviceError, match="beyond the end"):
        await disk.transfers.write([(SIZE, [bytes(BLOCK)])])
    assert disk.image.read_bytes() == CONTENTS


async def test_a_read_that_the_device_fails_is_an_error(disk: Disk) -> None:
    os.truncate(disk.image, START + BLOCK)
    await trio.run_process(["losetup", "--set-capacity", disk.device.path])
    then = Mock()
    with pytest.raises(DeviceError, match="reading 8192 bytes"):
        await disk.transfers.read([(0, memory(2 * BLOCK))], then).wait()
    assert not then.called


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("end", ["renewed", "ended", "cancelled"])
async def test_a_write_waits_for_the_lease(disk: Disk, end: str, is_first: bool) -> None:
    if not is_first:  # the first transfer creates the AIO context, and has a check of its own
        await disk.transfers.read([(0, memory(BLOCK))]).wait()
        disk.threads.reset_mock()
    disk.time = 2

    async def write() -> None:
        try:
            await disk.transfers.write([(0, [bytes(BLOCK)])])
        except DeviceError:
            assert end == "ended"

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await disk.until_a_thread_starts()
        assert disk.image.read_bytes() == CONTENTS
        if end == "cancelled":
            nursery.cancel_scope.cancel()
        else:
            disk.lease.extend(3) if end == "renewed" else disk.lease.end("fenced")
    assert (disk.image.read_bytes() == CONTENTS) == (end != "renewed")


async def test_a_read_that_ends_without_a_lease_is_repeated(disk: Disk) -> None:
    buffer = memory(BLOCK)
    transfer = disk.transfers.read([(0, buffer)])
    disk.time = 2
    await disk.until_a_thread_starts()
    with disk.image.open("r+b") as image:
        os.pwrite(image.fileno(), bytes(BLOCK), START)
    disk.lease.extend(3)
    await transfer.wait()
    assert buffer == bytes(BLOCK)


async def test_a_cancelled_read_frees_its_buffer_without_the_garbage_collector(disk: Disk) -> None:
    """The collector counts objects, not bytes, so gigabytes of buffers could pile up before it runs."""
    buffer = memory(BLOCK)
    reference = weakref.ref(buffer)
    gc.disable()
    try:
        transfer = disk.transfers.read([(0, buffer)])
        transfer.cancel()
        with suppress(DeviceError):
            await transfer.wait()
        del buffer, transfer
        assert reference() is None
    finally:
        gc.enable()


async def test_a_cancelled_write_is_awaited_and_a_cancelled_read_is_not(disk: Disk) -> None:
    responds, ended = threading.Event(), []
    disk.transfers._fd = None
    disk.device.write = disk.device.read_into = lambda *arguments: responds.wait(60)  # type: ignore[method-assign]

    async def transfer(name: str) -> None:
        try:
            if name == "read":
                await disk.transfers.read([(0, memory(BLOCK))]).wait()
            else:
                await disk.transfers.write([(0, [bytes(BLOCK)])])
        finally:
            ended.append(name)

    async with trio.open_nursery() as nursery:
        for name in ("write", "read"):
            nursery.start_soon(transfer, name)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await wait_all_tasks_blocked()
        assert ended == ["read"]
        responds.set()
    assert ended == ["read", "write"]
