"""Fetches of metadata blocks, on a device whose reads end when the test says so."""

import errno
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.format.block import LARGE_BLOCK_SIZE, Magic, Ref
from scoutfs.format.btree_build import build_leaf
from scoutfs.format.keys import Key
from scoutfs.metadata import fetches
from scoutfs.metadata.blocks import NotCached, NotFetched, StaleBlockError
from scoutfs.metadata.fetches import FETCHES_MAX, IN_FLIGHT_MAX, UNUSED_MAX, BlockFetcher
from scoutfs.storage.device import DeviceError
from tests.format.blocks import Given
from tests.metadata.building import FSID, Blocks

KEY = Key(16, 1)


class SlowDevice:
    """Reader and fetcher of a device.  A read takes its bytes when it starts, and ends after `resumed` is set."""

    def __init__(self) -> None:
        self.blocks = Blocks()
        self.reader = self.blocks.reader()
        self.resumed = trio.Event()
        self.is_failing = False
        self.started = 0
        self.results: list[int] = []
        with mock.patch.object(fetches, "Transfers", return_value=self):
            self.fetcher = BlockFetcher(self.reader)

    def add(self) -> Ref:
        return self.blocks.add_btree(0, [Given(KEY, b"old")])

    def reuse(self, old: Ref) -> Ref:
        """Overwrite a block with another version."""
        new = old._replace(seq=old.seq + 1)
        self.blocks.contents[new.blkno] = build_leaf(FSID, new, [KEY.sort_bytes], [0], [0], [b"new"])
        return new

    def read(self, spans: list[tuple[int, memoryview]]) -> SimpleNamespace:
        """Stand in for `Transfers.read`."""
        [(offset, buffer)] = spans
        buffer[:] = self.blocks.contents[offset // LARGE_BLOCK_SIZE]
        self.started += 1
        return SimpleNamespace(wait=self._wait)

    async def _wait(self) -> None:
        await self.resumed.wait()
        if self.is_failing:
            raise DeviceError("/dev/meta", "reading", errno.EIO)

    async def fetch(self, ref: Ref) -> None:
        self.results.append(await self.fetcher.fetch(ref, FETCHES_MAX))

    def value(self, ref: Ref) -> bytes:
        """Return the value in a leaf, without blocking."""
        with self.reader.only_cached():
            return self.reader.btree_block(ref, 0).values[0]


async def test_a_block_that_many_tasks_need_is_read_once_even_if_the_first_is_cancelled() -> None:
    device = SlowDevice()
    ref = device.add()
    with pytest.raises(NotFetched) as missing:
        device.value(ref)
    async with trio.open_nursery() as others:
        async with trio.open_nursery() as first:
            first.start_soon(device.fetch, missing.value.ref)
            await wait_all_tasks_blocked()
            for _ in range(15):
                others.start_soon(device.fetch, ref)
            await wait_all_tasks_blocked()
            first.cancel_scope.cancel()
        device.resumed.set()
    assert device.results == [FETCHES_MAX - 1] * 15
    assert device.value(ref) == device.value(ref) == b"old"
    assert (device.started, device.blocks.reads, device.reader.fetched) == (1, 0, {})


async def test_reads_overlap_up_to_a_limit_that_includes_abandoned_ones() -> None:
    device = SlowDevice()
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            for _ in range(IN_FLIGHT_MAX + 5):
                nursery.start_soon(device.fetch, device.add())
            await wait_all_tasks_blocked()
            assert device.started == IN_FLIGHT_MAX
            nursery.cancel_scope.cancel()
    ref = device.add()
    async with trio.open_nursery() as nursery:
        for _ in range(4 * IN_FLIGHT_MAX):
            nursery.start_soon(device.fetch, ref)
        await wait_all_tasks_blocked()
        device.resumed.set()
    assert device.started == IN_FLIGHT_MAX + 1, "tasks that waited for a slot share a read too"
    assert device.value(ref) == b"old"


async def test_unused_blocks_do_not_pile_up() -> None:
    device = SlowDevice()
    device.resumed.set()
    for _ in range(UNUSED_MAX + 5):
        await device.fetch(device.add())
    assert (len(device.reader.fetched), device.reader.cache.used_bytes) == (UNUSED_MAX, 0)


async def test_a_failed_read_sends_all_its_tasks_to_a_thread_and_frees_its_slot() -> None:
    device = SlowDevice()
    device.is_failing = True
    device.resumed.set()
    ref = device.add()
    for _ in range(IN_FLIGHT_MAX + 1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(device.fetch, ref)
            nursery.start_soon(device.fetch, ref)
    assert set(device.results) == {0}
    device.is_failing = False
    await device.fetch(ref)
    assert device.value(ref) == b"old"


async def test_a_late_block_does_not_displace_a_newer_version() -> None:
    device = SlowDevice()
    old = device.add()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(device.fetch, old)
        await wait_all_tasks_blocked()
        new = device.reuse(old)
        device.reader.btree_block(new, 0)
        device.resumed.set()
    assert device.value(new) == b"new"


async def test_a_block_that_was_reused_before_its_fetch_is_stale() -> None:
    device = SlowDevice()
    device.resumed.set()
    old = device.add()
    device.reuse(old)
    await device.fetch(old)
    with pytest.raises(NotCached) as missing:
        device.value(old)
    assert not isinstance(missing.value, NotFetched), "another fetch would not help"
    with pytest.raises(StaleBlockError, match="seq"):
        device.reader.btree_block(old, 0)


async def test_a_torn_block_is_read_again() -> None:
    device = SlowDevice()
    device.resumed.set()
    ref = device.add()
    whole = device.blocks.contents[ref.blkno]
    device.blocks.contents[ref.blkno] = whole[:4096] + bytes(LARGE_BLOCK_SIZE - 4096)
    await device.fetch(ref)
    device.blocks.contents[ref.blkno] = whole
    assert device.reader.read(ref, Magic.BTREE, "btree block") == whole
