"""Request handlers for files of a volume that a kernel mount wrote, called through the dispatcher."""

import errno
import json
import os
import stat
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.namespace import directory as directories
from scoutfs.metadata.btree import Root
from scoutfs.metadata.forest import super_roots
from scoutfs.mount.control.tree import FIRST_INO, ControlTree, control_directory
from scoutfs.mount.fuse.protocol import attributes_of
from scoutfs.mount.volume_reader import LOOK_INTERVAL, UNCHANGING_TIMEOUT
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import Volume
from tests import kernel_images
from tests.files.manifests import manifest
from tests.memory import MemoryIO
from tests.mount.fakes import FakeMount
from tests.mount.norecovery.operations import read_only_operations
from tests.mount.requests import SHORT_ENTRY, Requests, refused

NAME = "rich-v2-merged"
CALLER = SimpleNamespace(pid=0, uid=0, gid=0, umask=0)


@pytest.fixture(scope="module")
def volume():
    io = MemoryIO({role: kernel_images.load(NAME, role) for role in ("meta", "data")})
    return Volume.open("data", "meta", io=io)


class Source:
    def __init__(self, volume: Volume, *, unchanging: bool) -> None:
        self.unchanging, self.connected, self.answer = unchanging, True, super_roots(volume)

    async def roots(self):
        return self.answer


def make(volume: Volume, *, unchanging: bool = True, **how):
    mount = FakeMount()
    source = Source(volume, unchanging=unchanging)
    tree = ControlTree(control_directory(mount))
    operations = read_only_operations(volume, source, tree, no_statfs, mount.log, **how)
    return SimpleNamespace(operations=operations, source=source, log=mount.logged)


async def no_statfs():
    raise AssertionError("must not be called")


async def found(operations: Requests, path: str) -> int:
    ino = 1
    for name in path.split("/"):
        ino = (await operations.lookup(ino, name.encode(), CALLER)).st_ino
    return ino


@pytest.mark.parametrize(("unchanging", "timeout"), [(True, UNCHANGING_TIMEOUT), (False, LOOK_INTERVAL)])
async def test_replies_have_a_timeout(volume, unchanging, timeout):
    operations = make(volume, unchanging=unchanging).operations
    entry = await operations.lookup(1, b"files", CALLER)
    assert (entry.entry_timeout, entry.attr_timeout, entry.generation) == (timeout, timeout, 0)
    assert (await operations.getattr(entry.st_ino, CALLER)).attr_timeout == timeout
    nothing = await operations.lookup(1, b"nothing", CALLER)
    assert (nothing.st_ino, nothing.entry_timeout) == (0, timeout)


async def test_a_path_walk_from_an_unverified_name_gets_the_error_of_the_device_or_restarts(volume):
    operations = make(volume).operations
    ino = await found(operations, "files")
    failure = DeviceError("meta", "reading failed", errno.EIO)
    with mock.patch.object(Filesystem, "lookup", side_effect=failure):
        await operations.lookup(1, b"files", CALLER)
        await refused(errno.EIO, operations.getattr(ino, CALLER))
        await operations.lookup(1, b"files", CALLER)
    await refused(errno.ESTALE, operations.getattr(ino, CALLER))
    assert (await operations.getattr(ino, CALLER)).st_ino == ino


async def test_overlong_names_and_missing_inodes(volume):
    operations = make(volume).operations
    await refused(errno.ENAMETOOLONG, operations.lookup(1, b"n" * 256, CALLER))
    await refused(errno.ESTALE, operations.getattr(1 << 40, CALLER))
    await refused(errno.ESTALE, operations.open(1 << 40, os.O_RDONLY, CALLER))
    await refused(errno.ESTALE, operations.opendir(1 << 40, CALLER))
    await refused(errno.EINVAL, operations.readlink(1, CALLER))


@pytest.mark.long
@pytest.mark.parametrize("room", [1, 3, 31, 10_000])
async def test_a_listing_in_several_replies_matches_the_kernel_module(volume, room):
    operations = make(volume).operations
    lines = map(json.loads, kernel_images.recording(NAME, "readdir.jsonl").splitlines())
    largest = max(lines, key=lambda line: len(line["ents"]))
    expected = [(ino, next_id, type) for ino, next_id, type, _ in largest["ents"]]
    ino, listed = await found(operations, largest["dir"].removeprefix("./")), []
    handle = await operations.opendir(ino, CALLER)
    # a complete listing with small replies would take long
    while len(listed) < min(len(expected), 200 * room):
        entries = await operations.readdir(ino, listed[-1][1] if listed else 0, room * SHORT_ENTRY + 248, handle)
        assert entries
        assert all(entry.attr_timeout == UNCHANGING_TIMEOUT for entry in entries if entry.name not in (b".", b".."))
        listed += [(entry.ino, entry.next_pos, entry.d_type) for entry in entries]
    assert listed == expected[: len(listed)]


async def test_invalid_entries_do_not_hide_the_others(volume, monkeypatch):
    """The kernel refuses a whole reply for one name with a slash, and `ls` retries forever after EOVERFLOW."""
    world = make(volume)
    files = world.operations.files._reader.files
    directory = await found(world.operations, "dirs/three")
    real_inode = files.inode

    def list_directory(items, ino, pos):
        for entry in directories.list_directory(items, ino, pos):
            yield entry._replace(name=b"a/a") if entry.name == b"a" else entry

    monkeypatch.setattr("scoutfs.mount.norecovery.files.list_directory", list_directory)
    monkeypatch.setattr(files, "inode", lambda ino: real_inode(ino)._replace(size=1 << 63))
    handle = await world.operations.opendir(directory, CALLER)
    listed = [(entry.name, entry.attr_timeout) for entry in await world.operations.readdir(directory, 0, fh=handle)]
    assert listed == [(b".", 0), (b"..", 0), (b"b", 0), (b"c", 0)]
    assert "entry b'a/a' of directory" in world.operations.errors.text()


async def test_pages_stay_cached_until_the_volume_changes(volume, autojump_clock):
    world = make(volume)
    operations = world.operations
    ino = await found(operations, "files/sz1048589")

    async def kept() -> bool:
        info = await operations.open(ino, os.O_RDONLY, CALLER)
        await operations.release(info.fh)
        assert info.direct_io != info.keep_cache
        return info.keep_cache

    assert await kept()
    world.source.answer = world.source.answer._replace(srch_root=world.source.answer.fs_root)
    await trio.sleep(LOOK_INTERVAL)
    assert not await kept()


async def test_offline_data_cannot_be_read_without_a_cluster(volume):
    operations = make(volume).operations
    info = await operations.open(await found(operations, "archive/rel_mid"), os.O_RDONLY, CALLER)
    assert (info.direct_io, info.keep_cache) == (False, True)
    await refused(errno.ENODATA, operations.read(info.fh, 0, 65536))


async def test_reading_an_open_file_that_was_deleted(volume, autojump_clock):
    world = make(volume, unchanging=False)
    info = await world.operations.open(await found(world.operations, "files/sz1048589"), os.O_RDONLY, CALLER)
    assert len(await world.operations.read(info.fh, 1 << 20, 1 << 20)) == 13
    assert await world.operations.read(info.fh, 1 << 21, 10) == b""
    world.source.answer = world.source.answer._replace(fs_root=Root(), logs_root=Root())
    await trio.sleep(LOOK_INTERVAL)
    await refused(errno.ESTALE, world.operations.read(info.fh, 0, 10))


async def test_changes_to_files_are_refused(volume):
    world = make(volume)
    ino = await found(world.operations, "files/sz1048589")
    for flags in (os.O_WRONLY, os.O_RDWR, os.O_RDONLY | os.O_TRUNC):
        await refused(errno.EROFS, world.operations.open(ino, flags, CALLER))
    await refused(errno.EROFS, world.operations.removexattr(ino, b"user.a", CALLER))
    assert len(world.log) == 1


async def test_names_of_xattrs(volume):
    operations = make(volume).operations
    for path, entry in manifest(NAME).items():
        if len(entry.get("xattrs", {})) > 1:
            ino = await found(operations, path.decode().removeprefix("./"))
            names = await operations.listxattr(ino, CALLER)
            assert [os.fsdecode(name) for name in sorted(names)] == sorted(entry["xattrs"], key=os.fsencode)
    await refused(errno.ENODATA, operations.getxattr(ino, b"user.nothing", CALLER))
    await refused(errno.ENODATA, operations.getxattr(1, b"system.posix_acl_access", CALLER))
    for name in (b"system.other", b"foo", b"", b"System.posix_acl_access"):
        await refused(errno.EOPNOTSUPP, operations.getxattr(ino, name, CALLER))


async def test_without_acl_support_acls_are_not_xattrs(volume):
    operations = make(volume, acl=False).operations
    ino = await found(operations, "xattrs/acl")
    assert b"system.posix_acl_access" in await operations.listxattr(ino, CALLER)
    await refused(errno.EOPNOTSUPP, operations.getxattr(ino, b"system.posix_acl_access", CALLER))


async def test_damage_is_reported_once_for_each_block(volume):
    world = make(volume)
    root = world.source.answer.fs_root
    world.source.answer = world.source.answer._replace(fs_root=root._replace(ref=root.ref._replace(seq=99)))
    for name in (b"a", b"b", b"b"):
        await refused(errno.EIO, world.operations.lookup(1, name, CALLER))
    [(_, text)] = world.log
    assert text.startswith("lookup(1, b'a') failed: meta: btree block ")
    [line] = world.operations.errors.text().splitlines()
    assert line == f"damage: {text.partition('failed: ')[2]}: 3"


ORDINARY = Inode(5, 10, 1, 1, 1, 1, 0, 2, 0, 1, 1, 0, 0, 0o100644, 0, 0, 1, -1, 2, 3, 0)


async def looked_up(volume: Volume, inode: Inode):
    operations = make(volume).operations
    operations.files._reader.files.lookup = lambda parent, name: inode
    return await operations.lookup(1, b"a", CALLER)


async def test_attributes_out_of_the_range_of_stat(volume):
    entry = await looked_up(volume, ORDINARY)
    assert (entry.st_atime_ns, entry.st_ctime_ns, entry.st_mtime_ns) == (1, -1, 2)
    for wrong in ({"size": 1 << 63}, {"atime": 1 << 100}, {"offline_blocks": 1 << 63}):
        with pytest.raises(OSError, match=os.strerror(errno.EOVERFLOW)):
            attributes_of(ORDINARY._replace(**wrong), 1.0)


async def test_devices_are_numbered_as_in_user_space(volume):
    inode = ORDINARY._replace(mode=stat.S_IFBLK | 0o600, rdev=259 << 20 | 70000)
    entry = await looked_up(volume, inode)
    assert (os.major(entry.st_rdev), os.minor(entry.st_rdev)) == (259, 70000)


async def test_numbers_of_control_files_are_refused_in_a_volume(volume, monkeypatch):
    world = make(volume)
    inode = ORDINARY._replace(ino=FIRST_INO)
    monkeypatch.setattr(world.operations.files._reader.files, "lookup", lambda parent, name: inode)
    await refused(errno.EIO, world.operations.lookup(1, b"a", CALLER))
    assert "control files" in world.log[0][1]
