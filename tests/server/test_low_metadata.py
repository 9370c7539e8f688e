"""Servers of volumes with little free metadata, or with nearly full block lists."""

from functools import partial

import pytest
import trio

from scoutfs.format.extent import Extent
from scoutfs.format.logs import LogTrees
from scoutfs.format.net import Command
from scoutfs.metadata.block_lists import BlockList, ListHead, ListNode
from scoutfs.metadata.shared_trees import allocator as server_allocator
from scoutfs.metadata.shared_trees.client_space import Space
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.server.trees import get_log_trees
from tests.budget import budget, soak
from tests.server.mounts import GIB, Server, new_images, on_one_device


def _scatter(volume: ServerVolume, first: int, count: int) -> None:
    """Free every other block of data."""
    for number in range(count):
        volume.data_alloc.insert(Extent(first + 2 * number, 1))


def _use_up(volume: ServerVolume) -> None:
    """Use metadata until log trees have to be merged."""
    allocator, left = volume.allocator, volume.targets.merging(1) - 300
    while allocator.free_blocks > left:
        tree = max((allocator.meta_avail, allocator.meta_freed), key=lambda tree: tree.total_len)
        tree.allocate(min(50, allocator.free_blocks - left))


@soak
@pytest.mark.parametrize("pieces", budget([12000], [1000, 12000]))
@pytest.mark.slow
async def test_a_merge_starts_with_fragmented_free_data(pieces, autojump_clock):
    async with Server(new_images(128 << 20, GIB // 8)).running() as server:
        found = await server.volume.change(lambda volume: volume.data_alloc.allocate(1 << 30))
        for first in range(0, pieces, 500):
            await server.volume.change(partial(_scatter, first=found.start + 2 * first, count=500))
        mount = await server.mounted(1)
        await mount.begin()
        await mount.transaction(1, 2, 3)
        assert not mount.trees.meta_avail.flags
        await server.volume.change(_use_up)
        merged = 0
        for number in range(6):
            await mount.transaction(10 + number)
            merged += await mount.merge()
        assert merged


def _take(volume: ServerVolume, blocks: int) -> None:
    """Use metadata blocks, evenly from both trees."""
    for tree in (volume.allocator.meta_avail, volume.allocator.meta_freed):
        left = tree.total_len - blocks // 2
        while tree.total_len > left:
            tree.allocate(tree.total_len - left)


@pytest.mark.parametrize(
    ("gib", "data_gib", "devices", "percent", "is_full"),
    [(1, 24, 1, 44, False), (1, 24, 1, 46, True), (1, 1, 1, 60, False), (1, 24, 2, 60, False), (64, 999, 1, 80, False)],
)
async def test_the_room_for_a_repair_is_kept_below_64_gib(gib, data_gib, devices, percent, is_full, autojump_clock):
    """It is not kept on two devices, nor with the equal halves of version 0.3.0."""
    images = new_images(gib * GIB, data_gib * GIB)
    async with Server(on_one_device(images) if devices == 1 else images).running() as server:
        mount = await server.mounted(1)
        await server.volume.change(partial(_take, blocks=(gib * GIB >> 16) * percent // 100))
        await mount.begin()
        assert bool(mount.trees.meta_avail.flags) == is_full
        assert mount.trees.meta_avail.first_nr >= 128, "a complete intent log"


def _leave_in_active_tree(volume: ServerVolume, blocks: int) -> None:
    active = volume.allocator.meta_avail
    while active.total_len > blocks:
        volume.allocator.meta_freed.insert(active.allocate(active.total_len - blocks))


def _fill_new_list(volume: ServerVolume, clients: int) -> None:
    space = Space(volume, LogTrees.parse(bytes(LogTrees.sizeof())))
    space.give_metadata(volume, clients)
    assert space.meta_avail.head.total_nr >= volume.targets.client


@pytest.mark.parametrize("clients", [2, 3, 4])
async def test_refills_in_one_commit_leave_blocks_for_a_merge(clients, autojump_clock):
    """The volume is almost empty, but most of its blocks are in the tree that is only usable after the commit."""

    def refill(volume: ServerVolume) -> None:
        _leave_in_active_tree(volume, volume.targets.merging(clients) + 100)
        for _ in range(clients):
            _fill_new_list(volume, clients)
        assert volume.allocator.meta_avail.total_len >= volume.targets.merge

    async with Server(new_images(GIB, GIB)).running() as server:
        await server.volume.change(refill)


async def test_a_burst_of_refills_continues_with_the_other_tree(autojump_clock):
    """The trees were last compared when there was only one node."""
    async with Server(new_images(GIB, GIB)).running() as server:
        await server.volume.change(partial(_leave_in_active_tree, blocks=2000))
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(server.volume.change, partial(_fill_new_list, clients=20))


def _fill_freed_lists(volume: ServerVolume) -> None:
    """Leave 7000 entries in the first block of each freed list, like servers of the original."""
    allocator = volume.allocator
    for is_active in (False, True):
        blknos: list[int] = []
        while len(blknos) < 7000:
            extent = allocator.meta_avail.allocate(7000 - len(blknos))
            blknos += range(extent.start, extent.start + extent.length)
        if is_active:
            allocator.exchange(0, blknos)
        else:
            (blkno,) = allocator.exchange(1)
            ref = allocator.writer.add(blkno, ListNode(blknos=blknos))
            allocator.other_freed = BlockList(ListHead(ref, len(blknos), len(blknos)))


async def test_a_merge_continues_with_almost_full_lists(monkeypatch, autojump_clock):
    async with Server(new_images(64 * GIB, 4 * GIB)).running() as server:
        with monkeypatch.context() as patch:
            patch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", 0)
            mount = await server.mounted(1)
            await mount.begin()
            await mount.transaction(1, 2, 3)
            request = await mount.merge_request()
            await mount.ask(Command.COMMIT_LOG_MERGE, mount.merged(request))
            patch.setattr(server_allocator, "empty_list", lambda *arguments, limit: None)
            await server.volume.change(_fill_freed_lists)
    async with Server(server.images, 1).running() as server:
        changes, change = [], server.volume.change

        async def noted(make):
            changes.append(make)
            assert len(changes) < 100, "the changes make no progress"
            return await change(make)

        server.volume.change = noted
        assert await server.mount(1).merge_request() is None
