"""Dirty data blocks: readers get the newest contents, and a failed write loses nothing."""

import errno
import gc
import logging
import os
import weakref

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.client.volume import writeback
from scoutfs.client.volume.dirty_data import DirtyData
from scoutfs.client.volume.writeback import BEGIN, LIMIT, Writeback
from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extent_map import Piece
from scoutfs.storage import Device
from scoutfs.storage.device import DeviceError
from tests.deadlines import until
from tests.memory import Image, MemoryIO

BLOCK = 4096
BLOCKS = 12

# no file has block 0
spans = st.integers(1, BLOCKS - 1).flatmap(lambda start: st.tuples(st.just(start), st.integers(1, BLOCKS - start)))
steps = st.lists(st.tuples(st.sampled_from(("write", "forget", "flush")), spans), max_size=12)


class Broken(MemoryIO):
    """Device whose writes fail for a while."""

    broken = False

    def pwrite(self, fd, buffer, offset, *, durable=False):
        if self.broken:
            raise OSError(errno.EIO, "broken")
        return super().pwrite(fd, buffer, offset, durable=durable)


def device(size: int = BLOCKS) -> tuple[Device, Broken]:
    io = Broken({"data": Image(size * BLOCK)})
    return Device.open("data", writable=True, io=io), io


async def flush(data: DirtyData) -> None:
    await data.write_dirty()
    data.write_rest()


async def read(data: DirtyData, *pieces: Piece) -> bytes:
    buffer = bytearray(sum(piece.length for piece in pieces) * BLOCK)
    await data.read(pieces, memoryview(buffer)).wait()
    blocking = bytearray(b"?" * len(buffer))
    data.read_into(pieces, memoryview(blocking))
    assert blocking == buffer
    return bytes(buffer)


@pytest.mark.long
@given(steps)
async def test_readers_get_the_latest_data(steps: list[tuple[str, tuple[int, int]]]) -> None:
    disk, _ = device()
    data, expected, forgotten = DirtyData(disk), [b"\0"] * BLOCKS, set[int]()
    for number, (action, (start, count)) in enumerate(steps, 1):
        blocks = range(start, start + count)
        if action == "write":
            data.write(start, b"".join(bytes([number + block]) * BLOCK for block in blocks))
            for block in blocks:
                expected[block] = bytes([number + block])
            forgotten -= set(blocks)
        elif action == "forget":
            data.forget(start, count)
            forgotten |= set(blocks)
        else:
            await flush(data)
            assert data.count == 0
        for block in set(range(1, BLOCKS)) - forgotten:
            assert await read(data, Piece(block, 1)) == expected[block] * BLOCK
    await flush(data)
    known = set(range(1, BLOCKS)) - forgotten
    assert all(disk.read(block * BLOCK, BLOCK) == expected[block] * BLOCK for block in known)


@pytest.mark.parametrize(("count", "step", "length"), [(100, 2, 1), (3, 1500, 1500), (70, 41, 40)])
async def test_write_back_in_several_transfers(count: int, step: int, length: int) -> None:
    disk, _ = device(count * step)
    data, expected = DirtyData(disk), bytearray(count * step * BLOCK)
    for start in range(0, count * step, step):
        expected[start * BLOCK : (start + length) * BLOCK] = contents = os.urandom(length * BLOCK)
        data.write(start, contents)
    await data.write_back()
    assert (data.count, data.unflushed_count) == (0, count * length)
    assert disk.read(0, len(expected)) == expected


async def test_reads_do_not_trust_the_device_with_unflushed_blocks() -> None:
    """A failed flush of the server may have lost them, and a partial write would build on what it reads."""
    disk, _ = device()
    data = DirtyData(disk)
    data.write(3, b"a" * 2 * BLOCK)
    await data.write_back()
    data.write(4, b"b" * BLOCK)
    disk.write(3 * BLOCK, b"?" * 3 * BLOCK)
    assert await read(data, Piece(3, 3)) == b"a" * BLOCK + b"b" * BLOCK + b"?" * BLOCK
    await data.write_back()
    assert await read(data, Piece(3, 2)) == b"a" * BLOCK + b"b" * BLOCK


async def test_reads_combine_memory_device_and_holes() -> None:
    disk, _ = device()
    data = DirtyData(disk)
    data.write(3, b"a" * 2 * BLOCK)
    await flush(data)
    data.write(4, b"b" * BLOCK)
    assert await read(data, Piece(3, 2), Piece(0, 1), Piece(4, 1)) == b"".join(
        byte * BLOCK for byte in (b"a", b"b", b"\0", b"b")
    )


async def test_a_failed_write_is_repeated_by_the_next_flush() -> None:
    disk, io = device()
    data = DirtyData(disk)
    data.write(1, b"a" * BLOCK)
    io.broken = True
    with pytest.raises(DeviceError):
        await flush(data)
    assert await read(data, Piece(1, 1)) == b"a" * BLOCK
    io.broken = False
    await flush(data)
    assert disk.read(BLOCK, BLOCK) == b"a" * BLOCK


class Forgetful(MemoryIO):
    """Device that loses its unflushed writes when a flush fails, and reports this once, as page caches do."""

    def __init__(self, images: dict[str, Image]) -> None:
        super().__init__(images)
        self.stable, self.fails = images["data"].copy(), False

    def flush(self, fd):
        if self.fails:
            self.images["data"].pages, self.fails = dict(self.stable.pages), False
            raise OSError(errno.EIO, "lost")
        self.stable = self.images["data"].copy()


async def test_data_lost_by_a_failed_flush_is_written_again() -> None:
    io = Forgetful({"data": Image(BLOCKS * BLOCK)})
    data = DirtyData(Device.open("data", writable=True, io=io))
    data.write(1, b"abcd" * BLOCK)
    await flush(data)
    data.write(2, b"BBBB" * (BLOCK // 4))
    data.forget(3, 1)
    io.fails = True
    with pytest.raises(DeviceError, match="flushing"):
        data.flush_device()
    await flush(data)
    data.flush_device()
    abcd = b"abcd" * (BLOCK // 4)
    assert io.stable.read(BLOCK, 4 * BLOCK) == abcd + b"B" * BLOCK + bytes(BLOCK) + abcd


async def test_blocks_are_flushed_early_except_during_a_commit() -> None:
    io = Forgetful({"data": Image(BLOCKS * BLOCK)})
    data = DirtyData(Device.open("data", writable=True, io=io))
    data.write(1, b"a" * BLOCK)
    await data.write_back()
    assert data.unflushed_count == 1
    await data.flush_early()
    assert (data.unflushed_count, io.stable.read(BLOCK, BLOCK)) == (0, b"a" * BLOCK)
    data.write(2, b"b" * BLOCK)
    await flush(data)
    io.fails = True
    await data.flush_early()
    assert data.unflushed_count == 1
    with pytest.raises(DeviceError):
        data.flush_device()  # the commit gets the error
    await flush(data)
    data.flush_device()
    assert io.stable.read(BLOCK, 2 * BLOCK) == b"a" * BLOCK + b"b" * BLOCK


async def test_background_write_back_skips_blocks_that_a_commit_is_about_to_write() -> None:
    disk, io = device()
    data = DirtyData(disk)
    data.write(1, b"a" * BLOCK)
    await data.write_dirty()
    await data.write_back()
    assert disk.read(BLOCK, BLOCK) == bytes(BLOCK)
    io.broken = True
    with pytest.raises(DeviceError):
        data.write_rest()
    io.broken = False
    await data.write_back()
    assert disk.read(BLOCK, BLOCK) == b"a" * BLOCK


async def test_writers_wait_until_there_is_room(nursery) -> None:
    data = DirtyData(device(LIMIT)[0])
    writing = Writeback(data, lambda *line: None)
    await writing.wait_for_room()
    data.write(0, bytes(LIMIT * BLOCK))
    nursery.start_soon(writing.run)
    with trio.fail_after(20):
        await writing.wait_for_room()
    assert data.count < LIMIT


async def test_writers_wait_while_the_device_fails(nursery, autojump_clock) -> None:
    disk, io = device(LIMIT)
    said: list[tuple[int, str]] = []
    data = DirtyData(disk)
    writing = Writeback(data, lambda level, text: said.append((level, text)))
    nursery.start_soon(writing.run)
    io.broken = True
    data.write(0, b"a" * LIMIT * BLOCK)
    with trio.move_on_after(5 * writeback.RETRY_PAUSE) as waiting:
        await writing.wait_for_room()
    assert waiting.cancelled_caught
    await until(lambda: said, writeback.RETRY_PAUSE)
    assert [level for level, _ in said] == [logging.ERROR]
    io.broken = False
    await until(lambda: not data.count, writeback.RETRY_PAUSE)
    assert disk.read(0, BLOCK) == b"a" * BLOCK


async def test_an_abandoned_node_writes_nothing(nursery) -> None:
    disk, _ = device(LIMIT)
    data = DirtyData(disk)
    writing = Writeback(data, lambda *line: None)
    nursery.start_soon(writing.run)
    writing.stop(ScoutfsError("the mount was given up", errno.ENOLINK))
    data.write(0, b"a" * BLOCK * LIMIT)
    with pytest.raises(ScoutfsError, match="given up"):
        await writing.wait_for_room()
    assert disk.read(0, BLOCK) == bytes(BLOCK)


async def test_a_few_dirty_blocks_are_written_by_the_commit() -> None:
    data = DirtyData(device(LIMIT)[0])
    data.write(0, bytes(BLOCK * (BEGIN - 1)))
    with trio.testing.assert_no_checkpoints():
        await Writeback(data, lambda *line: None).wait_for_room()


class Tracked(bytearray):
    """Buffer that a `WeakValueDictionary` can hold."""


@pytest.mark.parametrize("extents", [1, 8])
async def test_partly_overwritten_buffers_count_in_full(nursery: trio.Nursery, extents: int) -> None:
    """Each write replaces all but one block of the one before, and that block keeps the whole buffer in memory."""
    length = 256
    writes = 400
    disk, _ = device(1 + writes + length)
    data = DirtyData(disk)
    writing = Writeback(data, lambda *line: None)
    nursery.start_soon(writing.run)
    alive = weakref.WeakValueDictionary[int, Tracked]()
    for number in range(1, writes):
        await writing.wait_for_room()
        buffer = Tracked(length * BLOCK)
        alive[number] = buffer
        for first in range(0, length, length // extents):
            data.write(number + first, memoryview(buffer)[first * BLOCK :][: length // extents * BLOCK])
        assert len(alive) * length <= 2 * (LIMIT + writeback.UNFLUSHED_LIMIT)


async def test_failed_transfers_free_their_buffers_without_the_garbage_collector() -> None:
    """The collector counts objects, not bytes, so gigabytes of buffers could pile up before it runs."""
    disk, io = device()
    data = DirtyData(disk)
    alive = weakref.WeakValueDictionary[str, Tracked]()

    async def read_past_the_end() -> None:
        buffer = Tracked(BLOCK)
        alive["read"] = buffer
        await data.read([Piece(BLOCKS, 1)], memoryview(buffer)).wait()

    async def write_to_broken_device() -> None:
        buffer = Tracked(BLOCK)
        alive["write"] = buffer
        data.write(1, buffer)
        io.broken = True
        await data.write_back()

    gc.disable()
    try:
        for transfer in (read_past_the_end, write_to_broken_device):
            try:
                await transfer()
            except DeviceError:
                continue
            pytest.fail("the transfer succeeded")
        data.forget(1, 1)
        await until(lambda: not alive)
    finally:
        gc.enable()
