"""`df` adds up, and agrees with the tools, however full the volume is and whichever node has filled it."""

import errno
import itertools
import os
from typing import Any

import pytest

from scoutfs.format.block import DATA_START_BLKNO
from scoutfs.format.ioctl import GET_SPACE
from scoutfs.mount.fuse.free_space import FRESH
from tests.mount.requests import Failed
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

BLOCKS = 1 << 16


def df(host: Machine) -> Any:
    host.world.sleep(2 * FRESH)
    return host.run(SystemCalls.statfs)


def allocate(calls: SystemCalls, name: str, blocks: int) -> None:
    with calls.opened(name, os.O_CREAT | os.O_WRONLY) as file:
        calls.preallocate(file, 0, blocks * 4096)


def fill_data(calls: SystemCalls, name: str) -> None:
    with calls.opened(name, os.O_WRONLY) as file:
        calls.preallocate_all(file)


def truncate(calls: SystemCalls, name: str) -> None:
    with calls.opened(name, os.O_WRONLY) as file:
        calls.truncate(file, 0)


def space_for_tools(calls: SystemCalls, name: str) -> Any:
    with calls.opened(name) as file:
        return GET_SPACE.argument.parse(calls.ioctl(file, GET_SPACE.number, b"")[1])


@simulated
def test_used_and_available_add_up_to_the_size_of_the_data(world: World) -> None:
    hosts = world.start(1, 2, data_blocks=BLOCKS)
    _, writer, other = hosts

    def check(host: Machine, used: int, inodes: int) -> None:
        found = df(host)
        free = BLOCKS - DATA_START_BLKNO - used
        assert (found.f_blocks, found.f_bfree, found.f_bavail) == (BLOCKS, free, free)
        assert found.f_files - found.f_ffree == inodes

    check(other, 0, 1)
    writer.run(allocate, "half", BLOCKS // 2)
    writer.run(allocate, "uncommitted", 1)
    check(writer, BLOCKS // 2 + 1, 3)
    asked = writer.run(space_for_tools, "half")
    assert (asked.free_data_blocks, asked.inode_count) == (df(writer).f_bfree, 3)
    writer.run(SystemCalls.syncfs)
    for host in hosts:
        check(host, BLOCKS // 2 + 1, 3)

    with pytest.raises(Failed):
        other.run(allocate, "rest", BLOCKS * 3 // 4)
    other.run(SystemCalls.syncfs)
    check(other, BLOCKS // 2 + 1, 4)
    other.run(fill_data, "rest")
    full = df(other)
    assert full.f_bavail == 0 <= full.f_bfree <= 64

    # The node that has run out does not need a commit of its own to show the space that another one has freed.
    rest = BLOCKS - DATA_START_BLKNO - full.f_bfree - BLOCKS // 2
    writer.run(truncate, "half")
    writer.run(SystemCalls.syncfs)
    check(other, rest, 4)


@simulated
def test_no_file_is_free_once_creates_fail(world: World) -> None:
    [host] = world.start(1, meta_blocks=2048, data_blocks=BLOCKS)

    def fill(calls: SystemCalls) -> None:
        for name in map(str, itertools.count()):
            calls.write_file(name, b"")
            calls.xattr(name, "setxattr", b"user.a", bytes(65000))

    assert df(host).f_ffree > 0
    with pytest.raises(Failed) as failure:
        host.run(fill)
    assert failure.value.errno == errno.ENOSPC
    full = df(host)
    assert (full.f_ffree, full.f_bavail) == (0, BLOCKS - DATA_START_BLKNO)
