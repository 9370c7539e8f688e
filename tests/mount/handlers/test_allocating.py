"""The blocks that a failed fallocate gives back, and preallocated blocks in `st_blocks`, on a volume in memory."""

import errno
import os
from functools import partial

import pytest
import trio

from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT
from scoutfs.files.data.archive import release
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.unwritten import RECOUNTED_MAX, set_unwritten_blocks
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.errors import NoDataSpace
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.staging import StagingWaits
from tests.files.world import BLOCK
from tests.mount.handlers.test_backed_pages import KEEP_SIZE, ZERO_RANGE, File, file
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import refused

__all__ = ["file"]


def fragment(file: File) -> None:
    """Make the volume larger than the requests, with 20 free blocks that take several operations to allocate."""
    file.mounted.world.space.total_blocks = 1000
    file.mounted.world.space.run_max = 1


def before_failure(monkeypatch: pytest.MonkeyPatch, step) -> None:
    """Run `step` when a request has run out of space, as if it were waiting, and then let it try once more."""

    async def once_staged(self, op, locks, attempt, ino=0):
        try:
            return await attempt()
        except NoDataSpace:
            await step()
        return await attempt()

    monkeypatch.setattr(StagingWaits, "once_staged", once_staged)


@pytest.mark.parametrize("mode", [0, KEEP_SIZE, ZERO_RANGE])
async def test_a_failed_fallocate_gives_back_exactly_what_it_took(file: File, mode: int):
    fragment(file)
    world = file.mounted.world
    await file.operations.write(file.handle, 92 * BLOCK, b"x")
    for block in (94, 102):
        await file.operations.fallocate(file.ino, KEEP_SIZE, block * BLOCK, BLOCK, CALLER)
    extents, inode = world.extents(file.ino), world.inode(file.ino)
    await refused(errno.ENOSPC, file.operations.fallocate(file.ino, mode, 90 * BLOCK, 50 * BLOCK, CALLER))
    assert (world.extents(file.ino), world.inode(file.ino)) == (extents, inode)
    assert (await file.operations.getattr(file.ino, CALLER)).st_blocks == 3 * 8


async def test_a_failed_fallocate_leaves_offline_data_offline(file: File):
    fragment(file)
    mounted, ino = file.mounted, file.ino
    mounted.other_mount(write, ino, 0, bytes(4 * BLOCK), ROOT)
    mounted.other_mount(release, ino, 0, 4 * BLOCK, mounted.world.inode(ino).data_version)
    extents = mounted.world.extents(ino)
    await refused(errno.ENOSPC, file.operations.fallocate(ino, 0, 0, 50 * BLOCK, CALLER))
    assert mounted.world.extents(ino) == extents


async def test_a_failed_fallocate_makes_no_loan_permanent_and_drops_its_pages_first(file: File):
    fragment(file)
    await file.read(10, 4)
    await refused(errno.ENOSPC, file.operations.fallocate(file.ino, 0, 0, 50 * BLOCK, CALLER))
    assert (file.blocks(), file.was_dropped(10)) == ([], True)


async def test_a_failed_fallocate_leaves_what_another_node_has_written_or_allocated(file: File, monkeypatch):
    fragment(file)

    async def meanwhile() -> None:
        file.mounted.other_mount(write, file.ino, 95 * BLOCK, b"x", ROOT)
        file.mounted.other_mount(preallocate, file.ino, 100 * BLOCK, 3 * BLOCK, ROOT)

    before_failure(monkeypatch, meanwhile)
    await refused(errno.ENOSPC, file.operations.fallocate(file.ino, 0, 90 * BLOCK, 50 * BLOCK, CALLER))
    assert file.blocks() == [95, 100, 101, 102]


async def test_an_interrupted_fallocate_gives_back_what_it_took(file: File, monkeypatch):
    fragment(file)
    with trio.CancelScope() as scope:

        async def interrupt() -> None:
            assert len(file.blocks()) == 20
            scope.cancel()
            await trio.lowlevel.checkpoint()

        before_failure(monkeypatch, interrupt)
        await file.mounted.files.fallocate(file.ino, 0, 90 * BLOCK, 50 * BLOCK, Request())
    assert scope.cancelled_caught
    assert (file.blocks(), file.mounted.world.inode(file.ino).size) == ([], 100 * BLOCK)


async def test_a_fallocate_that_can_never_fit_takes_nothing_and_does_not_wait(file: File, monkeypatch):
    before_failure(monkeypatch, partial(pytest.fail, "it waits for space"))
    await refused(errno.ENOSPC, file.operations.fallocate(file.ino, 0, 0, 21 * BLOCK, CALLER))
    await file.operations.fallocate(file.ino, 0, 0, 20 * BLOCK, CALLER)
    assert file.blocks() == list(range(20))


async def st_blocks(mounted: Mounted, ino: int) -> int:
    """Return the blocks of 4 KiB that both a lookup and a stat report."""
    found = await mounted.operations.lookup(1, b"file", CALLER), await mounted.operations.getattr(ino, CALLER)
    (sectors,) = {entry.st_blocks for entry in found}
    return sectors // 8


async def test_st_blocks_counts_preallocated_blocks_however_many_extents_there_are():
    mounted = Mounted()
    ino, handle = await mounted.new(flags=os.O_WRONLY)
    await mounted.operations.fallocate(ino, 0, BLOCK - 1, 2, CALLER)
    assert await st_blocks(mounted, ino) == 2
    await mounted.operations.fallocate(ino, 0, 0, 10 * RECOUNTED_MAX * BLOCK, CALLER)
    await mounted.operations.fallocate(ino, KEEP_SIZE, 1000 * BLOCK, 5 * BLOCK, CALLER)
    for block in range(0, 4 * RECOUNTED_MAX, 2):
        await mounted.operations.write(handle, block * BLOCK, b"x")
    assert await st_blocks(mounted, ino) == mounted.world.inode(ino).blocks // 8 == 10 * RECOUNTED_MAX + 5
    mounted.other_mount(set_size, ino, 0, ROOT)
    while not mounted.other_mount(finish_truncate, ino):
        pass
    assert await st_blocks(mounted, ino) == mounted.world.inode(ino).blocks == 0


@pytest.mark.parametrize("stored", [0, 1000])
@pytest.mark.parametrize("first", [0, 1], ids=["dense", "sparse"])
async def test_st_blocks_counts_what_other_implementations_have_preallocated_or_freed(stored: int, first: int):
    def miscount(batch: WriteBatch, ino: int) -> None:
        set_unwritten_blocks(batch.open(ino), stored)
        batch.set(batch.open(ino))

    mounted = Mounted()
    ino, _ = await mounted.new()
    mounted.other_mount(partial(preallocate, keep_size=True), ino, 0, 8 * BLOCK, ROOT)
    mounted.other_mount(write, ino, first * BLOCK, bytes(5 * BLOCK), ROOT)
    mounted.other_mount(miscount, ino)
    assert await st_blocks(mounted, ino) == 8
