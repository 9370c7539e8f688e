"""Trims of a mounted volume discard free blocks only, and lose none."""

from __future__ import annotations

import errno
import math
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from scoutfs.client.volume import trim
from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extents import read_extents
from scoutfs.files.data.zeroing import zero
from scoutfs.files.errors import NoSpace, Unsupported
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.block import DATA_START_BLKNO
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.server import service
from scoutfs.server.trees import data_recall, lending
from tests.client.cut_checks import damage
from tests.client.memory_cluster import LEADER, MemoryCluster, MemoryMount, cluster_on, snapshot
from tests.client.volume.test_space import DATA, created, fill, small_images
from tests.memory import MemoryIO

FREE = DATA - DATA_START_BLKNO


class Discards(MemoryIO):
    """Devices that record the discarded blocks; a discard stays in flight until `may_end` is set."""

    def __init__(self) -> None:
        super().__init__(small_images())
        self.blocks: list[int] = []
        self.may_end, self.error = threading.Event(), 0
        self.may_end.set()

    def discard(self, fd, offset, length):
        assert self._opened[fd] == "data"
        if self.error:
            raise OSError(self.error, "")
        self.blocks += range(offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE)
        self.may_end.wait()

    @asynccontextmanager
    async def in_flight(self, mount: MemoryMount) -> AsyncIterator[trio.Nursery]:
        """Run the body during the first discard of a trim, and wait for the end of that trim."""
        self.may_end.clear()
        async with trio.open_nursery() as nursery:
            try:
                nursery.start_soon(mount.files.trim, 0, DATA, 0)
                while not self.blocks:
                    await trio.sleep(0.001)
                yield nursery
            finally:
                self.may_end.set()


async def blocks_of(mount: MemoryMount, ino: int) -> set[int]:
    await mount.files.sync()
    extents = read_extents(snapshot(mount.volume), ino, DATA)
    return {block for extent in extents for block in range(extent.blkno, extent.blkno + extent.length)}


async def held_by(mount: MemoryMount) -> int:
    return (await mount.files.transactions.wait_open()).space.available


async def assert_nothing_is_lost(cluster: MemoryCluster, mount: MemoryMount, used: int = 0) -> None:
    await mount.files.commit()
    assert (await mount.client.statfs()).free_data_blocks == FREE - used
    assert damage(cluster.io.images) == cluster.errors() == []


@pytest.mark.parametrize("rid", [LEADER, 0xB000], ids=["leader", "client"])
async def test_the_selected_free_blocks_are_discarded_once(rid: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trim, "LENT_EXTENTS_MAX", 7)
    monkeypatch.setattr(lending, "SEARCHED_MAX", 11)
    async with cluster_on(io := Discards()) as cluster:
        mount = await cluster.mount(rid)
        await fill(mount, ino := await created(mount, b"file"), 300 * BLOCK_SIZE)
        before = await blocks_of(mount, ino)
        for block in range(1, 100, 3):
            await mount.files.run(zero, ino, block * BLOCK_SIZE, BLOCK_SIZE, ROOT)
        await mount.files.run(zero, ino, 200 * BLOCK_SIZE, 5 * BLOCK_SIZE, ROOT)
        first = min(before)
        assert await mount.files.trim(0, first + 203, 2) == 3
        assert io.blocks == [first + 200, first + 201, first + 202]
        io.blocks.clear()
        count, used = await mount.files.trim(0, 2**52, 0), await blocks_of(mount, ino)
        assert count == len(io.blocks) == FREE - len(used) - await held_by(mount)
        assert io.blocks == sorted(set(io.blocks) - used)
        assert before - used <= set(io.blocks)
        await assert_nothing_is_lost(cluster, mount, len(used))


@pytest.mark.parametrize("rid", [LEADER, 0xB000], ids=["leader", "client"])
async def test_no_node_gets_blocks_until_their_discard_completes(rid: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_recall, "RECALL_TIMEOUT", math.inf)
    async with cluster_on(io := Discards()) as cluster:
        trimmer, writer = await cluster.mount(rid), await cluster.mount(0xB001)
        ino = await created(writer, b"file")

        async def fill_up() -> None:
            with pytest.raises(NoSpace):
                await fill(writer, ino, DATA * BLOCK_SIZE)

        async with io.in_flight(trimmer) as nursery:
            trimmer.files.transactions.want_commit()
            await cluster.kill_server()
            await cluster.serve()
            await writer.files.commit()
            nursery.start_soon(fill_up)
            while not any(wait == "recall" for _, wait in cluster.server.service._requests.waits()):
                await trio.sleep(0.001)
            extents = read_extents(snapshot(writer.volume), ino, DATA)
            assert not [one for one in extents if one.blkno <= io.blocks[-1] and io.blocks[0] < one.blkno + one.length]
        used = len(await blocks_of(writer, ino))
        assert used > FREE - 100
        await assert_nothing_is_lost(cluster, writer, used)


async def test_a_commit_interrupts_a_trim_which_then_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trim, "DISCARD_MAX", 1000)
    monkeypatch.setattr(trim, "TURN", -1.0)
    async with cluster_on(io := Discards()) as cluster:
        mount = await cluster.mount(0xB000)
        transactions, discard, commits = mount.files.transactions, io.discard, list[int]()
        monkeypatch.setattr(io, "discard", lambda *given: (commits.append(transactions.commits), discard(*given)))
        async with io.in_flight(mount):
            transactions.want_commit()
        assert commits[0] < commits[1] == commits[2]
        assert io.blocks == list(range(DATA_START_BLKNO + await held_by(mount), DATA))


async def test_a_cancelled_trim_returns_immediately_and_starts_no_more_discards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(trim, "DISCARD_MAX", 10)
    async with cluster_on(io := Discards()) as cluster:
        mount = await cluster.mount(0xB000)
        io.may_end.clear()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(mount.files.trim, 0, DATA, 0)
                while not io.blocks:
                    await trio.sleep(0.001)
                nursery.cancel_scope.cancel()
        finally:
            io.may_end.set()
        await assert_nothing_is_lost(cluster, mount)
        assert len(io.blocks) == 10


async def test_a_loan_is_returned_if_its_response_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster_on(Discards()) as cluster:
        mount = await cluster.mount(0xB000)

        async def lose_once(*arguments):
            monkeypatch.undo()
            await mount.client.ask_if_shared(*arguments)
            raise ScoutfsError("the connection has ended", errno.ECONNABORTED)

        monkeypatch.setattr(mount.client, "ask_if_shared", lose_once)
        assert await mount.files.trim(0, DATA, 0) == FREE - await held_by(mount)
        await assert_nothing_is_lost(cluster, mount)


async def test_a_device_that_cannot_discard() -> None:
    async with cluster_on(io := Discards()) as cluster:
        mount, io.error = await cluster.mount(0xB000), errno.EOPNOTSUPP
        with pytest.raises(ScoutfsError, match="discarding") as caught:
            await mount.files.trim(0, DATA, 0)
        assert caught.value.errno == errno.EOPNOTSUPP
        await assert_nothing_is_lost(cluster, mount)


async def test_a_server_without_the_extension(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "EXTENSIONS", EXTENSIONS & ~GreetingFlag.TRIM)
    async with cluster_on(io := Discards()) as cluster:
        mount = await cluster.mount(0xB000)
        with pytest.raises(Unsupported, match="kernel module"):
            await mount.files.trim(0, DATA, 0)
        assert io.blocks == []
