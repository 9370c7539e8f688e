"""Prefetched data of a read-write node, after changes that the inode item does not show in time."""

import os
import threading

import pytest

from scoutfs.files.data.extent_map import read_map
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.prefetch import SMALLEST, WARM_UP
from scoutfs.storage import Device
from tests.world.machine import Machine, Shell
from tests.world.operations import Operations
from tests.world.storage import DATA
from tests.world.system_calls import File, SystemCalls
from tests.world.world import World, simulated

BLOCK = 4096
REQUEST = SMALLEST * BLOCK
SIZE = (WARM_UP + 4) * REQUEST
NEXT = WARM_UP * REQUEST
"""Offset of the first request that is prefetched."""


def new_file(host: Machine, name: bytes, data: bytes) -> int:
    """Create a file and commit it; return its inode number."""
    ino = Operations(host).make(name, data)
    host.run(SystemCalls.syncfs)
    return ino


def device_offset(host: Machine, ino: int, offset: int) -> int:
    """Return the place on the data device of an offset in a file of `SIZE` bytes, which must be contiguous."""
    last = SIZE // BLOCK - 1
    extents = Operations(host).ask(ino, read_map, ino, host.inside.files.total_data_blocks, 0, last)
    (piece,) = extents.pieces(0, last)
    return piece.blkno * BLOCK + offset


def begin_prefetch(reader: Shell, path: str) -> File:
    """Open a file and read it up to `NEXT`.  With O_DIRECT, each call is one request."""
    file = reader.call("open", path, os.O_RDONLY | os.O_DIRECT)
    for offset in range(0, NEXT, REQUEST):
        reader.call("read", file, offset, REQUEST)
    return file


@simulated
def test_a_waiting_request_does_not_read_blocks_that_were_moved_to_another_file(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    [host] = world.start(1)
    host.adapter.has_aio = False  # so that reads reach `Device.read_into`
    source = new_file(host, b"source", b"s" * SIZE)
    target = new_file(host, b"target", b"")
    slow_from = device_offset(host, source, NEXT)
    read_into = Device.read_into
    delayed: list[int] = []
    responds = threading.Event()

    def read_slowly(device: Device, offset: int, buffer: memoryview) -> None:
        if device.path == DATA and offset >= slow_from:
            delayed.append(offset)
            assert responds.wait(30)
        read_into(device, offset, buffer)

    monkeypatch.setattr(Device, "read_into", read_slowly)
    reader = host.shell()
    file = begin_prefetch(reader, "source")
    world.wait_until(lambda: slow_from in delayed, "the prefetch")
    read_result = reader.start("read", file, NEXT, REQUEST)
    world.wait_until(host.inside.node.operations.inflight.pending, "the request")
    operations = Operations(host)
    operations.run(move_blocks, Move(source, 0, SIZE, target, 0))
    host.inside.call(operations.files.sync)
    operations.write(target, NEXT, b"t" * REQUEST)
    responds.set()
    assert set(read_result()) == {0}


@simulated
def test_data_is_read_again_after_another_node_had_the_lock(world: World) -> None:
    """That node may have overwritten blocks, and died before it committed the inode."""
    host, other = world.start(1, 1)
    ino = new_file(host, b"file", b"o" * SIZE)
    overwritten = device_offset(host, ino, NEXT)
    reader = host.shell()
    file = begin_prefetch(reader, "file")
    world.wait_until(lambda: not host.inside.files.dirty_data._transfers._reads, "the end of the prefetch")

    async def overwrite() -> None:
        files = other.inside.files
        async with files.locked(inode_request(ino // LOCK_GROUP, LockMode.WRITE)):
            files.volume.data.write(overwritten, b"n" * BLOCK)

    other.inside.call(overwrite)
    assert set(reader.call("read", file, NEXT, REQUEST)[:BLOCK]) == set(b"n")
