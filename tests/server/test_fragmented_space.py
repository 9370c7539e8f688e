"""Volumes with free space in many small pieces: each commit moves few of them, and none is lost."""

import errno
from collections import Counter
from functools import partial

import pytest
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.extent import Extent
from scoutfs.metadata.block_lists import BlockList
from scoutfs.metadata.free_extents import FreeExtents
from scoutfs.metadata.shared_trees import client_space
from scoutfs.metadata.shared_trees.allocator import ServerAllocator
from scoutfs.metadata.shared_trees.log_trees import newest, store
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.shared_trees.watermarks import LISTED_EXTENTS, MOVED_EXTENTS, POOL_EXTENTS
from tests.metadata.writing import Device, Pool
from tests.server.mounts import GIB, Mount, Server, copied, new_images
from tests.server.servers import fragment


async def fragmented(server: Server, pieces: int, length: int = 1) -> Mount:
    """Leave `pieces` free data extents of `length` blocks, and return a node that has no transaction yet."""
    await server.volume.change(lambda volume: fragment(volume.data_alloc, pieces, length))
    return await server.mounted(1)


async def hoard(server: Server, mount: Mount) -> None:
    """Open a transaction that holds all free data blocks, as a server without a bound on extents would."""

    def swap(volume: ServerVolume) -> None:
        trees = newest(volume, mount.rid)
        space = client_space.Space(volume, trees)
        space.recall_data(volume, 0)
        space.data_avail, volume.data_alloc = volume.data_alloc, space.data_avail
        space.store(trees)
        store(volume, trees)

    await mount.begin()
    await server.volume.change(swap)
    await mount.begin()


def count_work(server: Server, monkeypatch: pytest.MonkeyPatch, *, of_metadata: bool = False) -> Counter[int]:
    """Return a counter of the data or metadata extents that are moved in each commit from now on."""
    work = Counter[int]()
    original = FreeExtents.add

    def counted(self: FreeExtents, *arguments: object) -> object:
        allocator = self.tree.allocator
        if isinstance(allocator, ServerAllocator) and (self is allocator.meta_freed) == of_metadata:
            work[server.volume.stable.raw.hdr.seq] += 1
        return original(self, *arguments)

    monkeypatch.setattr(FreeExtents, "add", counted)
    return work


def free_data(server: Server) -> int:
    return server.volume.stable.raw.data_alloc.total_len


async def test_a_pool_has_few_extents_and_is_low_only_at_the_end(autojump_clock) -> None:
    async with Server(new_images()).running() as server:
        server.extended.add(1)
        mount = await fragmented(server, 1000)
        await mount.begin()
        for _ in range(3):
            await mount.transaction()
        assert mount.trees.data_avail.total_len == POOL_EXTENTS
        pools = []
        while mount.trees.data_avail.total_len:
            pools.append(mount.trees.data_avail.total_len)
            assert bool(mount.trees.data_avail.flags) == (sum(pools) == 1000)
            mount.use_data()
            await mount.commit()
            await mount.begin()
        assert sum(pools) == 1000
        assert len(pools) < 12


async def test_the_kernel_module_gets_enough_blocks_to_write(autojump_clock, monkeypatch) -> None:
    """Without the flag, it commits until it has 65,536 blocks (spec 04 §9.1)."""
    async with Server(new_images()).running() as server:
        mount = await fragmented(server, 2000, 100)
        work = count_work(server, monkeypatch)
        await mount.begin()
        pools = [mount.trees.data_avail.total_len]
        for _ in range(4):
            await mount.transaction()
            pools.append(mount.trees.data_avail.total_len)
            assert not mount.trees.data_avail.flags
        assert pools == [25_600, 51_200, 76_800, 76_800, 76_800]
        assert max(work.values()) == MOVED_EXTENTS


async def test_freed_extents_return_in_steps_before_the_next_transaction(autojump_clock, monkeypatch) -> None:
    async with Server(new_images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        free = free_data(server) + mount.trees.data_avail.total_len
        mount.scatter(1000)
        work = count_work(server, monkeypatch)
        await mount.commit()
        await mount.begin()
        assert free_data(server) + mount.trees.data_avail.total_len == free - 1000
        assert max(work.values()) == MOVED_EXTENTS


async def test_space_is_not_low_while_freed_extents_are_returning(autojump_clock) -> None:
    async with Server(new_images()).running() as server:
        mount = await fragmented(server, 1, 600)
        await hoard(server, mount)
        mount.scatter(300)
        await mount.commit()
        await mount.begin()
        assert not mount.trees.data_avail.flags


async def test_a_large_pool_is_recalled_in_steps(autojump_clock, monkeypatch) -> None:
    async with Server(new_images()).running() as server, trio.open_nursery() as nursery:
        holder = await fragmented(server, 1000)
        await hoard(server, holder)
        work = count_work(server, monkeypatch)
        nursery.start_soon((await server.mounted(2)).begin)
        await trio.sleep(1)
        await holder.transaction()
        assert holder.trees.data_avail.total_len == 1000 // 8
        assert max(work.values()) <= 2 * MOVED_EXTENTS


@pytest.mark.long
async def test_a_reclaim_survives_a_crash_between_its_steps(autojump_clock, monkeypatch) -> None:
    async with Server(new_images()).running() as server:
        mount = await fragmented(server, 1000)
        await hoard(server, mount)
        leaked = server.damage()
        mount.write((1,))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.requests.reclaim, 1)
            while not free_data(server):
                await trio.lowlevel.checkpoint()
            images = copied(server.images)
            assert free_data(server) == MOVED_EXTENTS
    async with Server(images, 1).running() as server:
        assert server.damage() == leaked
        fenced = server.mount(1)
        fenced.trees = mount.trees
        with pytest.raises(ScoutfsError) as raised:
            await fenced.commit()
        assert raised.value.errno == errno.EIO, "the commit refers to blocks that the volume has taken back"
        await server.requests.reclaim(1)
        assert free_data(server) == 1000
        assert server.damage() == leaked


@pytest.mark.long
@pytest.mark.parametrize("is_plentiful", [True, False])
async def test_scattered_metadata_blocks_move_in_steps(is_plentiful: bool, autojump_clock, monkeypatch) -> None:
    """Near the reserve they return immediately, because they would be missed."""
    async with Server(new_images(64 * GIB)).running() as server:
        blocks = BlockList()

        def scatter(volume: ServerVolume) -> None:
            fragment(volume.allocator.meta_avail, 3000, 1)
            kept = 200_000 if is_plentiful else 50_000
            freed = volume.allocator.meta_freed
            while freed.total_len:
                freed.allocate(freed.total_len)
            freed.insert(Extent(800_000, kept))
            volume.allocator.fill(blocks, 2100, 2100)
            assert blocks.head.total_nr == LISTED_EXTENTS
            for _ in range(2):
                volume.allocator.fill(blocks, 2100, 2100)
            volume.allocator.take_back(blocks)

        for _ in range(2):  # fill the server's own lists
            await server.volume.change(ServerVolume.request_step)
        work = count_work(server, monkeypatch, of_metadata=True)
        await server.volume.change(scatter)
        assert (max(work.values()) == LISTED_EXTENTS) == is_plentiful
        for _ in range(4):
            await server.volume.change(ServerVolume.request_step)
        assert work.total() >= 2048


def test_zones_are_found_without_reading_every_extent(monkeypatch) -> None:
    extents = FreeExtents(Device().writer(), Pool())
    for extent in (*map(partial(Extent, length=1), range(0, 900, 2)), Extent(2990, 1020), Extent(7000, 1)):
        extents.insert(extent)
    lookups = []
    find = extents.find
    monkeypatch.setattr(extents, "find", lambda block: lookups.append(block) or find(block))
    assert client_space.zones_of(extents, 1000) == 0b10011101
    assert 0 < len(lookups) <= 4
