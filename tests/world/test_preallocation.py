"""Growing files take no more space than their data, whatever becomes of their writers."""

import errno
import os

import pytest

from scoutfs.files.data.extents import read_extents
from scoutfs.format.block import DATA_START_BLKNO
from tests.mount.requests import Failed
from tests.world import steps
from tests.world.commands import ArchiveService, init_archive
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.system_calls import File, SystemCalls
from tests.world.test_df import allocate, df
from tests.world.world import World, simulated

BLOCK = 4096
BLOCKS = 2048


def grow(calls: SystemCalls, name: str, blocks: int) -> File:
    """Write a file in pieces, sync it, and leave it open."""
    file = calls.open(name, os.O_CREAT | os.O_WRONLY)
    for block in range(0, blocks, 16):
        calls.write(file, block * BLOCK, bytes(min(16, blocks - block) * BLOCK))
    calls.fsync(file)
    return file


def used(host: Machine) -> int:
    return int(BLOCKS - DATA_START_BLKNO - df(host).f_bfree)


@pytest.mark.parametrize("same_node", [True, False])
@simulated
def test_open_files_leave_all_other_space_to_others(world: World, same_node: bool) -> None:
    writer, other = world.start(1, 1, data_blocks=BLOCKS)
    for name in "abc":
        writer.run(grow, name, 257)
    (writer if same_node else other).run(allocate, "rest", BLOCKS - DATA_START_BLKNO - 3 * 257 - 64)


@simulated
def test_a_crashed_writer_leaves_only_its_data_and_what_it_asked_for(world: World) -> None:
    other, writer = world.start(1, 1, data_blocks=BLOCKS)
    writer.run(allocate, "asked", 100)
    writer.run(grow, "grown", 257)
    writer.power_off()
    assert other.run(SystemCalls.size, "grown") == 257 * BLOCK
    other.run(SystemCalls.syncfs)
    assert used(other) == 357


@simulated
def test_logs_that_are_reopened_for_each_line_stay_contiguous_without_commits(world: World) -> None:
    def log(calls: SystemCalls) -> int:
        for _ in range(128):
            for name in "ab":
                with calls.opened(name, os.O_CREAT | os.O_WRONLY | os.O_APPEND) as file:
                    calls.write(file, 0, bytes(BLOCK // 2))
        return file.inode.ino

    [host] = world.start(1)
    steps.write(host, "first")
    commits = host.metrics["commits"]["count"]
    ino = host.run(log)
    assert host.metrics["commits"]["count"] == commits
    extents = Operations(host).ask(ino, lambda items: list(read_extents(items, ino, 1 << 40)))
    assert [extent.length for extent in extents] == [1, 1, 2, 4, 8, 16, 32]


@simulated
def test_a_fallocate_that_can_never_fit_releases_no_file(world: World) -> None:
    [host] = world.start(1, data_blocks=BLOCKS)
    steps.write(host, "kept", bytes(16 * BLOCK))
    init_archive(host)
    service = ArchiveService(host)
    world.wait_until(lambda: service.leads, "the service")
    host.run(SystemCalls.syncfs)
    before = used(host)
    with pytest.raises(Failed) as failure:
        host.run(allocate, "huge", 1 << 28)
    assert (failure.value.errno, used(host)) == (errno.ENOSPC, before)
