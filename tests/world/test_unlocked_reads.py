"""Readers without locks, beside a node that frees the blocks which they are about to read."""

import errno
import os
from collections.abc import Callable

import pytest

from scoutfs.api import ChangedWhileRead, Filesystem, NotFound
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.replayed import with_logs_replayed
from scoutfs.storage.device import Device
from scoutfs.storage.volume import SUPER_OFFSET
from tests.mount.requests import Failed
from tests.world.machine import Machine
from tests.world.steps import write
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.test_intent_log import started
from tests.world.world import World, simulated

OLD, NEW, FOREIGN = (letter * 2 * BLOCK_SIZE for letter in (b"o", b"n", b"!"))


def reader(world: World) -> Filesystem:
    return Filesystem(with_logs_replayed(world.volume(), None))


def place(world: World) -> int:
    """Return the offset of "file" on the data device."""
    files = reader(world)
    [extent] = (each for each in files.extents(files.resolve("file").ino) if each.written)
    return extent.blkno * BLOCK_SIZE


def after(world: World, writer: Machine, change: Callable[[SystemCalls], object], offset: int) -> None:
    """Commit a change that frees the blocks at `offset`, and fill those as a node does before its next commit."""
    writer.run(change)
    writer.run(SystemCalls.syncfs)
    world.storage.images[DATA].write(offset, FOREIGN)


def rewrite(calls: SystemCalls) -> None:
    with calls.opened("file", os.O_WRONLY) as file:
        calls.truncate(file, 0)
        calls.write(file, 0, NEW)


def with_file(world: World, *, is_committed: bool = True) -> Machine:
    [writer] = started(world, 1, 0)
    write(writer, "file", OLD)
    if is_committed:
        writer.run(SystemCalls.syncfs)
    return writer


@pytest.mark.parametrize("is_committed", [True, False])
@simulated
def test_a_read_moves_on_to_the_commit_that_has_freed_its_blocks(world: World, is_committed: bool) -> None:
    writer = with_file(world, is_committed=is_committed)
    files = reader(world)
    inode = files.resolve("file")
    assert files.read(inode.ino, 0, len(OLD)) == OLD
    after(world, writer, rewrite, place(world))
    assert files.read(inode.ino, 0, len(OLD)) == NEW
    with pytest.raises(ChangedWhileRead):
        files.read_version(inode, BLOCK_SIZE, BLOCK_SIZE)


@simulated
def test_a_deleted_file_is_not_read(world: World) -> None:
    writer = with_file(world)
    files = reader(world)
    ino = files.resolve("file").ino
    assert files.read(ino, 0, 1) == b"o"
    after(world, writer, lambda calls: calls.unlink("file"), place(world))
    with pytest.raises(NotFound):
        files.read(ino, 0, len(OLD))


@simulated
def test_commits_of_other_files_do_not_starve_a_reader(world: World) -> None:
    writer = with_file(world)
    files = reader(world)
    ino = files.resolve("file").ino
    reads = []

    def read_and_commit(offset: int, length: int) -> bytes:
        reads.append(offset)
        write(writer, f"other{len(reads)}")
        writer.run(SystemCalls.syncfs)
        return Device.read(files.volume.data, offset, length)

    files.volume.data.read = read_and_commit
    assert files.read(ino, 0, len(OLD)) == OLD
    assert len(reads) == 1


@pytest.mark.parametrize("is_super_lost", [False, True])
@simulated
def test_a_mount_returns_no_bytes_from_freed_blocks(world: World, is_super_lost: bool) -> None:
    writer = with_file(world)
    world.sleep(5)
    offset = place(world)
    super_block = world.volume().meta.read(SUPER_OFFSET, BLOCK_SIZE)
    if is_super_lost:
        world.storage.images[META].write(SUPER_OFFSET, bytes(BLOCK_SIZE))
    host = world.add_host()
    host.mount("ro,norecovery")
    shell = host.shell()
    file = shell.call("open", "file", os.O_RDONLY | os.O_DIRECT)
    assert shell.call("read", file, 0, 1) == b"o"
    world.storage.images[META].write(SUPER_OFFSET, super_block)
    after(world, writer, rewrite, offset)
    if is_super_lost:
        with pytest.raises(Failed) as failure:
            shell.call("read", file, BLOCK_SIZE, BLOCK_SIZE)
        assert failure.value.errno == errno.EBUSY
    else:
        assert shell.call("read", file, BLOCK_SIZE, BLOCK_SIZE) == NEW[BLOCK_SIZE:]
