"""Free space of volumes with many mounts: idle ones neither fill a volume, nor keep its blocks from the others."""

from __future__ import annotations

import errno

import pytest
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import NoSpace
from scoutfs.format.block import DATA_START_BLKNO
from tests.budget import budget, soak
from tests.client.memory_cluster import MemoryCluster, MemoryMount, cluster_on, new_images
from tests.client.volume.test_space import created, fill
from tests.memory import MemoryIO
from tests.server.servers import damage

MIB, GIB = 1 << 20, 1 << 30


async def mount_idle(cluster: MemoryCluster, count: int) -> list[MemoryMount]:
    """Return mounts that have a transaction, and have changed nothing."""
    mounts = []
    for _ in range(count):
        mounts.append(await cluster.mount(0xB000 + len(cluster.mounts), works=False))
        await mounts[-1].files.transactions.wait_open()
    return mounts


async def fill_volume(mount: MemoryMount, name: bytes) -> None:
    with pytest.raises(NoSpace):
        await fill(mount, await created(mount, name), 1 << 50)
    await mount.files.sync()


async def used_share(mount: MemoryMount) -> float:
    found = await mount.client.statfs()
    return 1 - found.free_data_blocks / (found.total_data_blocks - DATA_START_BLKNO)


async def test_each_of_64_nodes_can_create_a_file_on_a_default_volume() -> None:
    async with cluster_on(MemoryIO(new_images(64 * GIB, 436 * GIB))) as cluster:
        mounts = await mount_idle(cluster, 64)
        await mounts[0].files.commit()
        for mount in (mounts[-1], mounts[30], mounts[0]):
            await fill(mount, await created(mount, b"%d" % mount.rid), MIB)
        assert not any(mount.files.transactions.current.low for mount in mounts)
        assert cluster.errors() == cluster.server.log.errors == []


@soak
@pytest.mark.parametrize(("count", "size"), budget([(8, 8 * GIB), (3, 64 * MIB)], [(64, 436 * GIB), (64, GIB)]))
async def test_one_node_can_use_the_space_held_by_idle_nodes(count: int, size: int) -> None:
    images = new_images(4 * GIB, size)
    async with cluster_on(MemoryIO(images)) as cluster:
        mounts = await mount_idle(cluster, count)
        await fill_volume(mounts[-1], b"all")
        assert await used_share(mounts[0]) > 0.99
        assert mounts[-1].files.transactions.writable_data_blocks == 0
        assert cluster.errors() == cluster.server.log.errors == []
    assert damage(images) == []


async def test_nodes_that_write_together_get_enospc_only_on_a_full_volume() -> None:
    async with cluster_on(MemoryIO(new_images(GIB, 2 * GIB))) as cluster:
        mounts = await mount_idle(cluster, 4)

        async def write(mount: MemoryMount, name: bytes) -> None:
            await fill_volume(mount, name)
            for other in mounts:
                await other.files.sync()
            assert await used_share(mount) > 0.95

        async with trio.open_nursery() as nursery:
            for number, mount in enumerate((mounts[2], mounts[3], mounts[3])):
                nursery.start_soon(write, mount, b"%d" % number)


async def test_a_node_is_refused_for_lack_of_space_until_another_leaves() -> None:
    async with cluster_on(MemoryIO(new_images(256 * MIB, GIB))) as cluster:
        with pytest.raises(ScoutfsError, match="too little free metadata for another read-write node") as caught:
            await mount_idle(cluster, 30)
        assert caught.value.errno == errno.ENOSPC
        *admitted, refused = cluster.mounts
        assert len(admitted) >= 3
        for mount in admitted:
            await mount.files.commit()
            await created(mount, b"%d" % mount.rid)
        with pytest.raises(ScoutfsError, match="too little free metadata"):
            await created(refused, b"refused")
        for mount in admitted[1:]:
            await mount.files.leave(lambda text: None)
        while refused.files.transactions.is_refused:
            await trio.sleep(0.05)
        await created(refused, b"admitted")
