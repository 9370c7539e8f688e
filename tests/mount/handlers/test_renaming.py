"""Renames with flags that Linux lets through only if its caches are out of date, and their effect on those caches."""

import errno
import stat
from unittest import mock

import pytest

from scoutfs.files.namespace.links import Link
from scoutfs.files.namespace.rename import RenameFlag
from tests.mount.mounted_in_memory import CALLER, REGULAR, Mounted
from tests.mount.requests import caller, refused

EXCHANGE, WHITEOUT = RenameFlag.EXCHANGE, RenameFlag.WHITEOUT


@pytest.fixture
async def mounted() -> Mounted:
    found = Mounted()
    for name in (b"a", b"b", b"c"):
        await found.operations.mknod(1, name, REGULAR, 0, CALLER)
    return found


async def inos(mounted: Mounted, *names: bytes) -> list[int]:
    return [(await mounted.operations.lookup(1, name, CALLER)).st_ino for name in names]


async def test_an_exchange_needs_both_names(mounted: Mounted):
    await refused(errno.ENOENT, mounted.operations.rename(1, b"a", 1, b"gone", EXCHANGE, CALLER))
    await refused(errno.ENOENT, mounted.operations.rename(1, b"gone", 1, b"a", EXCHANGE, CALLER))


async def test_an_exchange_cannot_create_a_directory_loop(mounted: Mounted):
    top = (await mounted.operations.mkdir(1, b"top", 0o755, CALLER)).st_ino
    await mounted.operations.mkdir(top, b"below", 0o755, CALLER)
    await refused(errno.EINVAL, mounted.operations.rename(1, b"top", top, b"below", EXCHANGE, CALLER))
    await refused(errno.EINVAL, mounted.operations.rename(top, b"below", 1, b"top", EXCHANGE, CALLER))


@pytest.mark.parametrize("flags", [EXCHANGE, WHITEOUT])
async def test_two_links_of_one_inode_stay(mounted: Mounted, flags: RenameFlag):
    (ino,) = await inos(mounted, b"a")
    await mounted.operations.link(ino, 1, b"same", CALLER)
    await mounted.operations.rename(1, b"a", 1, b"same", flags, CALLER)
    assert await inos(mounted, b"a", b"same") == [ino, ino]


async def test_exchanged_names_keep_their_places_in_listings(mounted: Mounted):
    a, b, c = await inos(mounted, b"a", b"b", b"c")
    for _ in range(2):  # the second listing fills the cache
        before = await mounted.operations.readdir(1, 0)
    await mounted.operations.rename(1, b"a", 1, b"c", EXCHANGE, CALLER)
    after = await mounted.operations.readdir(1, 0)
    assert [(each.name, each.next_pos) for each in after] == [(each.name, each.next_pos) for each in before]
    assert [each.ino for each in after[2:]] == [c, b, a]
    mounted.world.check()


async def test_the_archiver_finds_both_exchanged_inodes_in_the_index(mounted: Mounted):
    exchanged = await inos(mounted, b"a", b"b")
    mounted.world.commit()
    await mounted.operations.rename(1, b"a", 1, b"b", EXCHANGE, CALLER)
    assert [mounted.world.inode(ino).meta_seq for ino in exchanged] == [mounted.world.seq] * 2


async def test_both_dentries_of_an_exchange_are_tracked(mounted: Mounted):
    with mock.patch.object(mounted.cache, "renamed") as renamed:
        await mounted.operations.rename(1, b"a", 1, b"b", EXCHANGE, CALLER)
    assert renamed.mock_calls == [mock.call([(1, b"a", 1, b"b"), (1, b"b", 1, b"a")], CALLER.pid)]


async def test_exchanged_files_keep_the_lost_changes_inherited_from_their_old_names(mounted: Mounted):
    lost, predecessors = mounted.operations.files.runner.lost_changes, {b"a": 7001, b"b": 7002}
    for name, ino in predecessors.items():
        lost.add_name(Link(ino=ino, dir_ino=1, pos=0, type=0, name=name))
    exchanged = await inos(mounted, b"a", b"b")
    await mounted.operations.rename(1, b"a", 1, b"b", EXCHANGE, CALLER)
    assert [lost.inherited_by(ino) for ino in exchanged] == [{7001}, {7002}]


async def test_a_whiteout_belongs_to_the_caller(mounted: Mounted):
    await mounted.operations.rename(1, b"a", 1, b"b", WHITEOUT, caller(uid=5, gid=6))
    found = await mounted.operations.lookup(1, b"a", CALLER)
    assert (found.st_mode, found.st_rdev, found.st_uid, found.st_gid) == (stat.S_IFCHR, 0, 5, 6)
    mounted.world.check()
