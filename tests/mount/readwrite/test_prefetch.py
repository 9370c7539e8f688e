"""Prefetched data of a writable mount, after changes that the item of the inode does not show in time."""

from __future__ import annotations

import os
import stat
import threading

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.files.data.extent_map import read_map
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.prefetch import SMALLEST, WARM_UP
from scoutfs.storage import Device
from tests.client.memory_cluster import cluster_on, new_images
from tests.deadlines import until
from tests.memory import MemoryIO
from tests.mount.client_mount import ClientMount
from tests.mount.requests import ROOT

BLOCK = 4096
REQUEST = SMALLEST * BLOCK
SIZE = (WARM_UP + 4) * REQUEST
NEXT = WARM_UP * REQUEST
"""Offset of the first request that is prefetched."""


async def new_file(mount: ClientMount, name: bytes, data: bytes) -> tuple[int, int]:
    """Create a file and commit it; return its number, and a handle for writing."""
    info, entry = await mount.operations.create(1, name, stat.S_IFREG | 0o644, os.O_CREAT | os.O_WRONLY, ROOT)
    assert await mount.operations.write(info.fh, 0, data) == len(data)
    await mount.client.sync()
    return entry.st_ino, info.fh


async def begin_prefetch(mount: ClientMount, ino: int) -> int:
    """Read a file up to `NEXT`; return the handle."""
    handle = (await mount.operations.open(ino, os.O_RDONLY, ROOT)).fh
    for offset in range(0, NEXT, REQUEST):
        await mount.operations.read(handle, offset, REQUEST)
    return handle


async def test_a_waiting_request_does_not_read_blocks_that_were_moved_to_another_file(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = ClientMount(await cluster.mount(1, works=False))
        source, _ = await new_file(mount, b"source", b"s" * SIZE)
        target, writer = await new_file(mount, b"target", b"")
        responds = threading.Event()

        def slow(device: Device, offset: int, buffer: memoryview) -> None:
            assert offset < slow_from or responds.wait(30)
            read_into(device, offset, buffer)

        await mount.client.sync()
        async with mount.client.locked(inode_request(source // LOCK_GROUP, LockMode.READ)) as held:
            extents = await held.ask(read_map, source, mount.client.total_data_blocks, 0, 0)
        (piece,) = extents.pieces(0, SIZE // BLOCK - 1)
        read_into, slow_from = Device.read_into, piece.blkno * BLOCK + NEXT
        monkeypatch.setattr(Device, "read_into", slow)
        reader = await begin_prefetch(mount, source)

        async def read_hole() -> None:
            assert set(await mount.operations.read(reader, NEXT, REQUEST)) == {0}

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_hole)
            await wait_all_tasks_blocked()
            await mount.client.run(move_blocks, Move(source, 0, SIZE, target, 0))
            await mount.client.sync()
            await mount.operations.write(writer, NEXT, b"t" * REQUEST)
            responds.set()


async def test_data_is_read_again_after_another_node_had_the_lock() -> None:
    """That mount may have overwritten blocks, and died before it has committed the inode."""
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = ClientMount(await cluster.mount(1, works=False))
        other = (await cluster.mount(2, works=False)).files
        ino, _ = await new_file(mount, b"file", b"o" * SIZE)
        reader = await begin_prefetch(mount, ino)
        await until(lambda: not mount.client.dirty_data._transfers._reads)
        async with other.locked(inode_request(ino // LOCK_GROUP, LockMode.WRITE)) as held:
            block = NEXT // BLOCK
            extents = await held.ask(read_map, ino, other.total_data_blocks, block, block)
            other.volume.data.write(extents.pieces(block, block)[0].blkno * BLOCK, b"n" * BLOCK)
        assert set((await mount.operations.read(reader, NEXT, REQUEST))[:BLOCK]) == set(b"n")
