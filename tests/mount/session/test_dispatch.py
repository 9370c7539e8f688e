"""Request handlers, called through the dispatcher: replies and errors."""

import errno
import os
import stat
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.metadata.forest import super_roots
from scoutfs.mount.control.tree import FIRST_INO, ControlTree, control_directory
from scoutfs.storage.volume import Volume
from tests import images
from tests.memory import MemoryIO
from tests.mount.fakes import FakeMember, FakeMount
from tests.mount.norecovery.operations import read_only_operations
from tests.mount.requests import SHORT_ENTRY, Requests, refused

CALLER = SimpleNamespace(pid=0, uid=0, gid=0, umask=0)


@dataclass
class Space:
    free_meta_blocks: int = 131000
    total_meta_blocks: int = 131072
    free_data_blocks: int = 5
    total_data_blocks: int = 2097152
    inode_count: int = 7
    writable_data_blocks: int = 4
    is_out_of_metadata: bool = False


async def answer():
    return Space()


class Source:
    """Roots from the super block of a volume that does not change."""

    unchanging = connected = True

    def __init__(self, volume: Volume) -> None:
        self._volume = volume

    async def roots(self):
        return super_roots(self._volume)


def make(statfs=answer, **how):
    mount = FakeMount("quorum_slot_nr=0", member=FakeMember())
    io = MemoryIO({role: images.load("v2-1slot", role) for role in ("meta", "data")})
    volume = Volume.open("data", "meta", io=io)
    tree = ControlTree(control_directory(mount))
    operations = read_only_operations(volume, Source(volume), tree, statfs, mount.log, **how)
    return mount, operations


async def control_ino(operations: Requests, *names: bytes) -> int:
    ino = (await operations.lookup(1, b".scoutfs", CALLER)).st_ino
    for name in names:
        ino = (await operations.lookup(ino, name, CALLER)).st_ino
    return ino


async def contents(operations: Requests, *names: bytes) -> bytes:
    info = await operations.open(await control_ino(operations, *names), os.O_RDONLY, CALLER)
    assert info.direct_io
    data = b""
    while chunk := await operations.read(info.fh, len(data), 7):
        data += chunk
    await operations.release(info.fh)
    return data


async def test_root_shows_the_attributes_of_its_inode():
    _, operations = make()
    entry = await operations.getattr(1, CALLER)
    # values that mkfs writes: spec 01 §6.4
    assert (entry.st_ino, entry.st_mode, entry.st_nlink, entry.st_uid, entry.st_gid) == (1, 0o40755, 2, 0, 0)
    assert entry.st_atime_ns == entry.st_mtime_ns == entry.st_ctime_ns > 0
    assert entry.st_blksize == 4096


async def test_the_control_directory_is_found_but_not_listed():
    _, operations = make()
    entry = await operations.lookup(1, b".scoutfs", CALLER)
    assert entry.st_ino == FIRST_INO
    assert entry.entry_timeout > 86400, "the kernel drops a dentry that has expired"
    assert stat.S_ISDIR(entry.st_mode)
    assert (entry.st_uid, entry.st_gid) == (0, 0)
    listed = await listing(operations, 1)
    assert [name for name, *_ in listed] == [b".", b".."]


async def listing(operations, ino, size: int = 1 << 16):
    """List a directory in replies of `size` bytes."""
    listed = []
    handle = await operations.opendir(ino, CALLER)
    while entries := await operations.readdir(ino, listed[-1][2] if listed else 0, size, handle):
        listed += [(entry.name, entry.st_ino, entry.next_pos) for entry in entries]
    await operations.releasedir(handle)
    return listed


@pytest.mark.parametrize("room", [1, 3, 10_000])
async def test_a_listing_in_parts_is_complete(room):
    mount, operations = make()
    expected = [b".", b"..", *sorted(os.fsencode(name) for name in control_directory(mount).entries())]
    listed = await listing(operations, await control_ino(operations), room * SHORT_ENTRY + 32)
    assert [name for name, *_ in listed] == expected
    for name, ino, _ in listed[2:]:
        assert (await operations.lookup(FIRST_INO, name, CALLER)).st_ino == ino


async def test_unknown_names():
    _, operations = make()
    nothing = await operations.lookup(1, b"anything", CALLER)
    assert (nothing.st_ino, nothing.entry_timeout) == (0, 3600)
    await refused(errno.ENOENT, operations.lookup(FIRST_INO, b"anything", CALLER))
    await refused(errno.ESTALE, operations.getattr(4711, CALLER))
    await refused(errno.ENOENT, operations.getattr(FIRST_INO + 4711, CALLER))


async def test_dot_and_dot_dot_are_looked_up():
    _, operations = make()
    quorum = await control_ino(operations, b"quorum")
    assert (await operations.lookup(1, b".", CALLER)).st_ino == 1
    assert (await operations.lookup(quorum, b".", CALLER)).st_ino == quorum
    assert (await operations.lookup(quorum, b"..", CALLER)).st_ino == FIRST_INO


async def test_the_size_of_a_control_file_matches_its_contents():
    _, operations = make()
    entry = await operations.getattr(await control_ino(operations, b"fsid"), CALLER)
    assert (entry.st_size, entry.st_mode) == (17, stat.S_IFREG | 0o444)
    assert await contents(operations, b"fsid") == b"e55dd113bcb49a2b\n"


async def test_a_reader_at_the_end_of_a_control_file_gets_new_lines():
    mount, operations = make()
    lines = mount.blocked_requests = ["one\n"]
    ino = await control_ino(operations, b"requests")
    info = await operations.open(ino, os.O_RDONLY, CALLER)
    assert await operations.read(info.fh, 0, 100) == b"one\n"
    assert await operations.read(info.fh, 4, 100) == b""
    lines.append("two\n")
    assert (await operations.getattr(ino, CALLER)).st_size == 8
    assert await operations.read(info.fh, 4, 100) == b"two\n"
    lines[:] = ["three\n"]
    assert await operations.read(info.fh, 8, 100) == b"", "the log does not continue what was read"


async def test_a_read_from_the_start_returns_new_contents():
    mount, operations = make()
    info = await operations.open(await control_ino(operations, b"quorum", b"is_leader"), os.O_RDONLY, CALLER)
    assert await operations.read(info.fh, 0, 100) == b"0"
    mount.member.is_leader = True
    assert await operations.read(info.fh, 0, 100) == b"1"
    mount.member.is_leader = False
    assert await operations.read(info.fh, 1, 100) == b""


async def test_writing_an_option():
    mount, operations = make()
    ino = await control_ino(operations, b"mount_options", b"quorum_heartbeat_timeout_ms")
    assert await operations.setattr(ino, CALLER, size=0)
    info = await operations.open(ino, os.O_WRONLY | os.O_TRUNC, CALLER)
    assert await operations.write(info.fh, 0, b"2000\n") == 5
    assert mount.changes == [("quorum_heartbeat_timeout_ms", 2000)]
    await refused(errno.EINVAL, operations.write(info.fh, 0, b"1999\n"))
    await refused(errno.EINVAL, operations.write(info.fh, 0, b"9" * 4097))
    assert await contents(operations, b"mount_options", b"quorum_heartbeat_timeout_ms") == b"2000"


async def test_read_only_control_files_cannot_be_opened_for_writing():
    _, operations = make()
    for flags in (os.O_WRONLY, os.O_RDWR):
        await refused(errno.EACCES, operations.open(await control_ino(operations, b"rid"), flags, CALLER))
    await refused(errno.EISDIR, operations.open(await control_ino(operations), os.O_RDONLY, CALLER))


async def test_changing_modes_below_scoutfs_is_refused():
    _, operations = make()
    ino = await control_ino(operations, b"mount_options", b"lock_idle_count")
    await refused(errno.EPERM, operations.setattr(ino, CALLER, mode=0o600))


CREATIONS = {
    "mknod": (b"new", 0o644, 0, CALLER),
    "mkdir": (b"new", 0o755, CALLER),
    "unlink": (b"old", CALLER),
    "rmdir": (b"old", CALLER),
    "symlink": (b"new", b"target", CALLER),
    "create": (b"new", 0o644, 0, CALLER),
    "setxattr": (b"user.a", b"b", CALLER),
}


@pytest.mark.parametrize("name", CREATIONS)
async def test_changes_are_refused_and_logged_once(name):
    mount, operations = make()
    for _ in range(3):
        await refused(errno.EROFS, getattr(operations, name)(1, *CREATIONS[name]))
    assert len(mount.logged) == 1
    await refused(errno.EPERM, getattr(operations, name)(FIRST_INO, *CREATIONS[name]))


async def test_renames_and_links_are_refused():
    _, operations = make()
    await refused(errno.EROFS, operations.rename(1, b"a", 1, b"b", 0, CALLER))
    await refused(errno.EPERM, operations.rename(1, b".scoutfs", 1, b"b", 0, CALLER))
    await refused(errno.EPERM, operations.link(FIRST_INO + 1, 1, b"b", CALLER))
    await refused(errno.EROFS, operations.setattr(1, CALLER))


async def test_no_extended_attributes():
    _, operations = make()
    assert await operations.listxattr(1, CALLER) == []
    await refused(errno.ENODATA, operations.getxattr(1, b"user.x", CALLER))


async def test_statfs_shows_data_as_blocks_and_metadata_as_inodes():
    # spec 01 §8.8: 45% of the metadata is for files, 64 of them in each block
    _, operations = make()
    data = await operations.statfs(CALLER)
    assert (data.f_bsize, data.f_frsize, data.f_namemax) == (4096, 4096, 255)
    assert data.f_blocks == 2097152
    assert (data.f_bfree, data.f_bavail) == (5, 4)
    assert data.f_files == data.f_ffree + 7
    assert data.f_ffree == (58982 - 72) * 64


async def test_statfs_ends_when_the_connection_is_lost(autojump_clock):
    lost = []
    _, operations = make(trio.sleep_forever, connection_lost=lambda: bool(lost))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(operations.inflight.watch)
        asked = trio.Event()

        async def ask() -> None:
            await refused(errno.EINTR, operations.statfs(CALLER))
            asked.set()

        nursery.start_soon(ask)
        await trio.sleep(60)
        lost.append(True)
        with trio.fail_after(1):
            await asked.wait()
        nursery.cancel_scope.cancel()


async def test_a_server_error_is_passed_on():
    async def fail():
        raise ScoutfsError("no", errno.EIO)

    _, operations = make(fail)
    await refused(errno.EIO, operations.statfs(CALLER))


async def test_an_unexpected_exception_becomes_eio_and_is_logged_once():
    async def fail():
        raise ZeroDivisionError("oops")

    mount, operations = make(fail)
    for _ in range(3):
        with trio.fail_after(1):
            await refused(errno.EIO, operations.statfs(CALLER))
    assert len(mount.logged) == 1
    assert "statfs(" in mount.logged[0][1]
    assert "oops" in mount.logged[0][1]
    [line] = operations.errors.text().splitlines()
    assert line.startswith("statfs ")
    assert line.endswith(" 3")


async def test_a_closed_handle_returns_an_error():
    _, operations = make()
    await refused(errno.EIO, operations.read(4711, 0, 10))


async def test_forgetting_never_fails():
    _, operations = make()
    await operations.forget([(1, 1), (FIRST_INO, 5), (FIRST_INO + 99, 1), (77, 3)])
    assert (await operations.lookup(1, b".scoutfs", CALLER)).st_ino == FIRST_INO


async def test_an_ioctl_goes_to_the_handler_of_its_number():
    async def handler(file, address, argument, request):
        return address, argument[::-1]

    _, operations = make()
    operations.ioctls[0xC003E8FF] = handler
    assert await operations.ioctl(1, 0xC003E8FF, b"abc", address=77) == (77, b"cba")
    await refused(errno.ENOTTY, operations.ioctl(1, 0xC004E8FF, b"abcd"))
    await refused(errno.ENOTTY, operations.ioctl(FIRST_INO, 0xC003E8FF, b"abc"))
