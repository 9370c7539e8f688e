"""The commands that steer the archive, on several hosts: `set bandwidth`, `pause`, `resume`, `du` and `leave`."""

import json
import os
from typing import Any

from scoutfs.api import MountedVolume
from scoutfs.archive.files.lock_files import SPACE
from scoutfs.archive.files.volume import ArchivedVolume
from tests.world import libc
from tests.world.commands import ArchiveService, are_offline, init_archive, run_command, start_command
from tests.world.ingest_search import CHUNK, MIB, contents, read_file
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.test_archive import strike
from tests.world.test_failed_recalls import VOLUME, add_released
from tests.world.test_full_volume import write
from tests.world.world import World, simulated


def fields_of(world: World, host: Machine, action: str) -> dict[str, Any]:
    """Return the last object that an action prints for the volume."""
    world.take_new_lines()
    start_command(host, "archive", action, "--json", host.mount_point).result()
    line = [line for line in world.take_new_lines() if "scoutfs archive: {" in line][-1]
    return json.loads(line[line.index("{") :])


@simulated
def test_hosts_share_the_limit_and_follow_a_change_in_the_middle_of_an_upload(world: World) -> None:
    hosts = first, second = world.start(1, 1)
    init_archive(first, "bandwidth=64K")
    for host in hosts:
        host.run(write, f"file{host.nr}", 2 * CHUNK)
    begun = world.now
    for job in [start_command(host, "archive", "copy", host.mount_point / f"file{host.nr}") for host in hosts]:
        assert job.result() == 0
    assert 7.5 < world.now - begun < 10

    first.run(write, "large", MIB)
    copying = start_command(first, "archive", "copy", first.mount_point / "large")
    world.sleep(1)
    run_command(second, "archive", "pause", second.mount_point)
    run_command(second, "archive", "set", second.mount_point, "bandwidth=unlimited")
    world.sleep(3)
    assert not copying.has_ended
    run_command(second, "archive", "resume", second.mount_point)
    begun = world.now
    assert copying.result() == 0
    assert world.now - begun < 2


@simulated
def test_a_pause_holds_up_writers_and_says_so_but_makes_room_for_a_reader(world: World) -> None:
    (host,) = world.start(1, data_blocks=VOLUME // 4096)
    init_archive(host)
    data = add_released(host, "old", 2 * CHUNK)
    run_command(host, "archive", "pause", host.mount_point)
    ArchiveService(host)

    def write_files(calls: SystemCalls) -> None:
        for number in range(12):
            write(calls, f"new{number}", MIB // 2)

    writer = host.start(write_files)
    world.sleep(12)
    status = fields_of(world, host, "status")
    assert (writer.has_ended, status["files"]["copied"], status["files"]["offline"]) == (False, 0, 1)
    assert any("waiting for free space, because the archive is paused" in it for it in status["problems"])
    begun = world.now
    assert host.run(read_file, "old", len(data)) == data
    assert world.now - begun < 2
    run_command(host, "archive", "resume", host.mount_point)
    writer.result()


@simulated
def test_leaving_recalls_a_deleted_file_and_one_whose_release_is_not_committed(world: World) -> None:
    def release_and_die() -> None:
        with MountedVolume(second.mount_point / "late") as file:
            inode = file.own_inode()
            file.release(inode.ino, 0, CHUNK, inode.data_version)

    first, second = world.start(1, 1)
    init_archive(first)
    data = add_released(first, "deleted", CHUNK)
    shell = second.shell()
    file = shell.call("open", "deleted", os.O_RDONLY | os.O_DIRECT)
    first.run(SystemCalls.unlink, "deleted")
    second.run(write, "late", CHUNK)
    run_command(second, "archive", "copy", second.mount_point / "late")
    # The release comes as late as possible, just before the command takes its first lock for the proof.
    struck = strike(
        world, lambda: libc.start(second, "release", release_and_die).result(), ArchivedVolume, "locked", SPACE.__eq__
    )
    left = fields_of(world, first, "leave")
    assert (struck, left["has_left"], left["offline_files"]) == ([True], True, 1)
    assert not are_offline(first, "late")
    assert first.run(read_file, "late", CHUNK) == contents("late", CHUNK)
    assert shell.call("read", file, 0, CHUNK) == data
    world.check()
