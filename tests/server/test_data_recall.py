"""Recall of free data blocks, with mounts that only follow the protocol of the original (spec 03 §8.2)."""

import trio

from scoutfs.metadata.allocator import DATA_COMMIT_LOW
from scoutfs.server.trees.data_recall import RECALL_TIMEOUT
from tests.server.mounts import GIB, Mount, Server, new_images


async def begun(server: Server, rid: int) -> Mount:
    mount = await server.mounted(rid)
    await mount.begin()
    return mount


async def exhaust(server: Server, mount: Mount) -> None:
    """Use all blocks that no other mount holds, and commit."""
    while True:
        mount.use_data()
        await mount.commit()
        if not server.volume.stable.raw.data_alloc.total_len:
            return
        await mount.begin()


async def test_a_recalled_node_gets_blocks_again_when_it_commits(autojump_clock) -> None:
    async with Server(new_images(GIB, 4 * GIB)).running() as server, trio.open_nursery() as nursery:
        idle, writer = await begun(server, 1), await begun(server, 2)
        held = idle.trees.data_avail.total_len
        await exhaust(server, writer)
        assert server.synced == []
        nursery.start_soon(writer.begin)
        await trio.sleep(1)
        assert server.synced == [1]
        await idle.transaction()
        await trio.sleep(1)
        assert 0 < idle.trees.data_avail.total_len <= held // 8 < writer.trees.data_avail.total_len
        # a kernel mount with few blocks and without the flag commits until it has enough of them, or the flag
        assert not idle.trees.data_avail.flags
        for _ in range(10):
            await idle.transaction()
        assert idle.trees.data_avail.total_len >= DATA_COMMIT_LOW or idle.trees.data_avail.flags


async def test_a_paused_node_delays_the_others_once(autojump_clock) -> None:
    async with Server(new_images(GIB, 4 * GIB)).running() as server:
        _, writer = await begun(server, 1), await begun(server, 2)
        await exhaust(server, writer)
        start = trio.current_time()
        await writer.begin()
        for _ in range(3):
            await writer.transaction()
        assert RECALL_TIMEOUT <= trio.current_time() - start < RECALL_TIMEOUT + 1
        assert (writer.trees.data_avail.total_len, writer.trees.data_avail.flags) == (0, 1)
        assert server.synced == [1]


async def test_idle_nodes_on_a_full_volume_do_not_recall_each_others_space(autojump_clock) -> None:
    async with Server(new_images(GIB, GIB // 16)).running() as server:
        mounts = [await begun(server, 1)]
        await exhaust(server, mounts[0])
        await mounts[0].begin()
        mounts += [await begun(server, rid) for rid in (2, 3)]
        for mount in mounts * 2:
            await mount.transaction()
        assert server.synced == []
