"""Recalls that fail, because a part of the copy is damaged or because the file does not fit."""

import errno
import os
from unittest import mock

import pytest

from scoutfs.api import MountedVolume
from scoutfs.ioctl.client import MountedPath
from tests.archive.memory_target import flipped
from tests.mount.requests import Failed
from tests.world import libc
from tests.world.commands import ArchiveService, are_offline, init_archive, run_command, start_command
from tests.world.ingest_search import CHUNK, MIB, contents, read_file
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.test_full_volume import write
from tests.world.world import World, simulated

VOLUME = 4 * MIB


def read_at(calls: SystemCalls, name: str, offset: int, size: int = 4096) -> bytes:
    with calls.opened(name, os.O_RDONLY | os.O_DIRECT) as file:
        return calls.read(file, offset, size)


def add_released(host: Machine, name: str, size: int) -> bytes:
    host.run(write, name, size)
    run_command(host, "archive", "release", host.mount_point / name)
    return contents(name, size)


def leave_room(host: Machine, size: int) -> None:
    """Fill the volume with a file that cannot be released."""

    def free() -> int:
        with MountedVolume(host.mount_point) as volume:
            return volume.data_space()[0]

    def preallocate(calls: SystemCalls, size: int) -> None:
        with calls.opened("filler", os.O_WRONLY) as file:
            calls.preallocate(file, 0, size)

    host.run(SystemCalls.write_file, "filler", b"")
    run_command(host, "archive", "skip", host.mount_point / "filler")
    host.run(preallocate, libc.start(host, "df", free).result() - size)
    host.run(SystemCalls.syncfs)


@pytest.mark.parametrize("is_remote", [False, True], ids=["local", "remote"])
@simulated
def test_a_damaged_piece_fails_only_the_calls_that_need_it(world: World, is_remote: bool) -> None:
    server, other = world.start(1, 1)
    target = init_archive(server)
    data = add_released(server, "file", MIB + CHUNK)
    (pack,) = target.glob("packs/*")
    pack.write_bytes(flipped(pack.read_bytes(), CHUNK))
    host = other if is_remote else server
    failing = [host.start(write, "file", CHUNK)]
    world.sleep(0.5)
    failing.append(host.start(read_at, "file", 0))
    world.sleep(0.5)
    intact = host.start(read_at, "file", MIB)
    world.sleep(0.5)
    ArchiveService(server)
    assert intact.result() == data[MIB:][:4096]
    for job in failing:
        with pytest.raises(Failed) as failure:
            job.result()
        assert failure.value.errno == errno.EIO


@simulated
def test_a_pinned_file_that_does_not_fit_gives_its_part_back(world: World) -> None:
    (host,) = world.start(1, data_blocks=VOLUME // 4096)
    init_archive(host)
    add_released(host, "file", MIB + 4 * CHUNK)
    leave_room(host, MIB + CHUNK)
    assert start_command(host, "archive", "pin", host.mount_point / "file").result() == 1
    assert are_offline(host, "file")


@simulated
def test_a_reader_needs_room_only_for_one_read(world: World) -> None:
    (host,) = world.start(1, data_blocks=VOLUME // 4096)
    init_archive(host)
    data = add_released(host, "file", 4 * CHUNK)
    leave_room(host, 2 * CHUNK + 8192)
    ArchiveService(host)
    assert host.run(read_file, "file", len(data)) == data
    with pytest.raises(Failed) as failure:
        host.run(read_at, "file", 0, 4 * CHUNK)
    assert failure.value.errno == errno.ENOSPC


@simulated
def test_a_deleted_file_that_was_recalled_makes_room_for_a_writer(world: World) -> None:
    server, reader = world.start(1, 1, data_blocks=VOLUME // 4096)
    init_archive(server)
    data = add_released(server, "file", 2 * CHUNK)
    leave_room(server, 3 * CHUNK)
    ArchiveService(server)
    shell = reader.shell()
    file = shell.call("open", "file", os.O_RDONLY | os.O_DIRECT)
    server.run(SystemCalls.unlink, "file")
    assert shell.call("read", file, 0, CHUNK) == data[:CHUNK]
    server.run(write, "new", 2 * CHUNK)
    assert shell.call("read", file, CHUNK, CHUNK) == data[CHUNK:][:CHUNK]


@simulated
def test_a_file_with_many_holes_takes_few_requests(world: World) -> None:
    def scatter(calls: SystemCalls) -> None:
        with calls.opened("file", os.O_WRONLY | os.O_CREAT) as file:
            for offset in offsets:
                calls.write(file, offset, contents(str(offset), 4096))

    def extents() -> list[tuple[int, int, bool]]:
        with MountedVolume(host.mount_point) as volume:
            ino = os.stat(host.mount_point / "file").st_ino
            return [(it.start * 4096, it.length, it.written) for it in volume.extents(ino)]

    offsets = [*range(0, 40 * 8192, 8192), 1 << 30]
    (host,) = world.start(1)
    init_archive(host)
    host.run(scatter)
    run_command(host, "archive", "release", host.mount_point / "file")
    with mock.patch.object(MountedPath, "stage", None):
        run_command(host, "archive", "recall", host.mount_point / "file")
    assert libc.start(host, "filefrag", extents).result() == [(offset, 1, True) for offset in offsets]
    assert all(host.run(read_at, "file", offset) == contents(str(offset), 4096) for offset in offsets)
