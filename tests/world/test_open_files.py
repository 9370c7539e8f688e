"""Open files and nested mounts while their node leaves, or cannot read its devices."""

import contextlib
import errno
import os

import pytest

from scoutfs.files.data.archive import release
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.mount.host.daemonize import ExitCode
from tests.mount.requests import Failed
from tests.world.operations import Operations
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


@simulated
def test_file_that_is_open_during_an_unmount_is_never_read_stale(world: World) -> None:
    """SIGTERM detaches a busy mount lazily.  Here the node cannot commit, so it stays for a while."""
    leader, client = world.start(1, 1)
    leader.run(SystemCalls.mkdir, "directory")
    leader.run(SystemCalls.mkdir, "other")
    leader.run(SystemCalls.write_file, "directory/file", b"old", syncs=True)
    reader = client.shell()
    # With an atime to store, the node would hold the write lock of the file until its commit is done.
    file, other = (reader.call("open", "directory/file", os.O_NOATIME) for _ in range(2))
    assert reader.call("read", file) == b"old"
    client.run(SystemCalls.write_file, "other/unsynced", b"data")
    client.adapter.delay_next("write", "/dev/meta", 3.0, "mount.scoutfs")
    client.start_unmount()
    world.await_log(client, "detaching it lazily")
    leader.run(SystemCalls.write_file, "directory/file", b"new")
    assert client.has_mount
    with contextlib.suppress(Failed):
        assert reader.call("read", file) == b"new"
    reader.call("close", other)
    world.wait_until(lambda: not client.has_mount, "the unmount")
    assert not [line for line in client.log if "internal error" in line]


@simulated
def test_store_to_a_mapping_survives_an_unmount_of_a_busy_mount(world: World) -> None:
    leader, client = world.start(1, 1)
    leader.run(SystemCalls.write_file, "file", b"old", syncs=True)
    program = client.shell()
    file = program.call("open", "file", os.O_RDWR)
    program.call("access_mapping", file, 0, ord("O"))
    client.unmount()
    assert leader.run(SystemCalls.read_file, "file") == b"Old"
    assert client.command.exit_status == ExitCode.SUCCESS


@simulated
def test_mount_process_fails_if_it_cannot_write_back_a_mapping(world: World) -> None:
    """A write would change the data version, after which the offline block could never be staged."""
    leader, client = world.start(1, 1)
    leader.run(SystemCalls.write_file, "file", b"o" * 2 * BLOCK_SIZE, syncs=True)
    archiver = Operations(leader)
    ino = archiver.lookup(b"file")
    archiver.run(release, ino, BLOCK_SIZE, BLOCK_SIZE, archiver.inode(ino).data_version)
    program = client.shell()
    file = program.call("open", "file", os.O_RDWR)
    assert program.call("access_mapping", file, 0, ord("O")) == b"O"
    client.unmount()
    assert client.command.exit_status == ExitCode.FAILURE
    assert f"inode {ino}" in client.command.refusal
    assert client.node.has_left


@pytest.mark.parametrize("is_root_changed", [False, True])
@simulated
def test_read_error_does_not_detach_a_mount_below_the_volume(world: World, is_root_changed: bool) -> None:
    """The model of Linux fails the test if it has to drop the dentry of the mount point."""
    leader, client = world.start(1, 1)
    leader.run(SystemCalls.mkdir, "top")
    leader.run(SystemCalls.mkdir, "top/secrets")
    client.run(SystemCalls.mount_on, "top/secrets")
    leader.run(SystemCalls.write_file, "top/secrets/file", b"data", syncs=True)
    world.sleep(3.0)
    if is_root_changed:
        leader.run(SystemCalls.mkdir, "new")
    client.fail_storage()
    with pytest.raises(Failed) as failure:
        client.run(SystemCalls.open, "top/secrets/file", os.O_RDONLY)
    assert failure.value.errno == errno.EIO
    client.heal()
    assert client.run(SystemCalls.read_file, "top/secrets/file") == b"data"
