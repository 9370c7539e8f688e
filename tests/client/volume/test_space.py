"""Volumes that grow or are full."""

from __future__ import annotations

import errno
import stat

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extent_changes import extent_at, set_extent
from scoutfs.files.data.writing import preallocate
from scoutfs.files.errors import NoSpace
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.namespace.linking import unlink
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetResizeDevices
from scoutfs.format.quorum import SlotAddress
from scoutfs.format.superblock import SuperBlock, SuperBlockStruct
from scoutfs.storage import Device
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.volume import SUPER_OFFSET
from tests.client.memory_cluster import MemoryMount, cluster_on
from tests.memory import Image, MemoryIO

META, DATA = 4096, 1 << 18
"""Initial number of blocks of 64 KiB and of 4 KiB: 256 MiB and 1 GiB."""


def small_images() -> dict[str, Image]:
    images = {"meta": Image(META << 16), "data": Image(DATA << 12)}
    io = MemoryIO(images)
    slots = {0: SlotAddress("127.0.0.1", 23450)}
    with Device.open("meta", writable=True, io=io) as meta, Device.open("data", writable=True, io=io) as data:
        write_volume(meta, data, NewVolume(0x5C0FF5, bytes(16), 0, 2, META, DATA, slots))
    return images


async def created(mount: MemoryMount, name: bytes) -> int:
    ino = await mount.files.new_ino(directory=False)
    await mount.files.run(create, 1, name, ino, stat.S_IFREG | 0o644, ROOT)
    return ino


async def create_and_sync(mount: MemoryMount, count: int) -> None:
    for _ in range(count):
        await created(mount, b"%d" % mount.files.transactions.commits)
        await mount.files.sync()


async def fill(mount: MemoryMount, ino: int, size: int) -> None:
    at = 0
    while at < size:
        at = await mount.files.run(preallocate, ino, at, size - at, ROOT)


async def test_nodes_use_added_space() -> None:
    io = MemoryIO(small_images())
    async with cluster_on(io) as cluster:
        mount = await cluster.mount(0xB000)
        await create_and_sync(mount, 5)
        io.images["meta"].size *= 4
        io.images["data"].size *= 4
        wanted = {"new_total_meta_blocks": 4 * META, "new_total_data_blocks": 4 * DATA}
        await mount.client.ask(Command.RESIZE_DEVICES, NetResizeDevices.build(wanted))
        await create_and_sync(mount, 60)
        assert any(page * 4096 >= META << 16 for page in io.images["meta"].pages)
        assert mount.files.total_data_blocks == 4 * DATA
        assert cluster.errors() == cluster.server.log.errors == []


async def test_inode_numbers_that_a_mount_cannot_show_are_not_allocated() -> None:
    images = small_images()
    parsed = SuperBlockStruct.parse(images["meta"].read(SUPER_OFFSET, 4096))
    parsed.next_ino = 2**63 - 5
    images["meta"].write(SUPER_OFFSET, SuperBlock(parsed).build())
    async with cluster_on(MemoryIO(images)) as cluster:
        mount = await cluster.mount(0xB000)
        with pytest.raises(ScoutfsError, match="no inode number is left") as caught:
            await mount.files.new_ino(directory=False)
        assert caught.value.errno == errno.ENOSPC


async def test_freed_space_is_available_immediately() -> None:
    async with cluster_on(MemoryIO(small_images())) as cluster:
        mount = await cluster.mount(0xB000)
        files = mount.files
        old = await created(mount, b"old")
        await fill(mount, old, 200 << 20)
        rest = await created(mount, b"rest")
        with pytest.raises(NoSpace):
            await fill(mount, rest, DATA << 12)
        await files.run(unlink, 1, b"old")
        files.drop_inode(old, unlinked=True)
        await fill(mount, await created(mount, b"new"), 190 << 20)
        assert cluster.errors() == cluster.server.log.errors == []


@pytest.mark.parametrize("commits_between", [0, 1, 2])
async def test_files_that_share_blocks_can_be_deleted(commits_between: int) -> None:
    """A damaged volume: the second deletion frees blocks that are free already, here or on the server."""
    async with cluster_on(MemoryIO(small_images())) as cluster:
        mount = await cluster.mount(0xB000)
        files, at_server = mount.files, list[str]()
        cluster.server.volume.reader.report_damage = at_server.append
        one, two = [await created(mount, name) for name in (b"one", b"two")]
        await fill(mount, one, 32 * BLOCK_SIZE)
        shared = await files.run(extent_at, one, 0)
        assert shared is not None
        part = shared._replace(blkno=shared.blkno + 7, length=25)
        await files.run(lambda batch: set_extent(batch, batch.open(two), part))
        await files.sync()
        free = (await mount.client.statfs()).free_data_blocks
        for ino, name in ((one, b"one"), (two, b"two")):
            await files.run(unlink, 1, name)
            await files.run(delete_some, ino)
            for _ in range(commits_between):
                await create_and_sync(mount, 1)
        await create_and_sync(mount, 2)
        assert (await mount.client.statfs()).free_data_blocks == free + 32
        reports = [*cluster.errors(), *at_server]
        assert len(reports) == 1
        assert f"blocks {part.blkno}+25 were freed twice" in reports[0]
