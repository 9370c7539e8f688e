"""Requests whose work a user can make as long as they like.  A stall is measured in items read during one turn."""

import errno
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from unittest import mock

import pytest
import trio
import trio.testing

from scoutfs.files.caller import ROOT
from scoutfs.files.data.archive import release
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.namespace.linking import link
from scoutfs.files.store import read_lock
from scoutfs.files.xattr.writing import set_xattr
from scoutfs.format.hashes import dirent_name_hash, xattr_name_hash
from scoutfs.mount.handlers.scans import find_links
from tests.files.world import BLOCK
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import refused
from tests.turns import Turns

MANY = 700


@contextmanager
def short_turns(mounted: Mounted) -> Iterator[Counter[int]]:
    """Count the items that are read in each turn, and check that no turn reads half of `MANY`."""
    reads = Counter[int]()
    unlocked = mounted.world.store.unlocked

    def counted(*keys: bytes) -> Iterator[tuple[bytes, bytes]]:
        for item in unlocked(*keys):
            reads[turns.count] += 1
            yield item

    with Turns() as turns, mock.patch.object(mounted.world.store, "unlocked", counted):
        yield reads
    assert max(reads.values()) < MANY / 2


async def test_seeks_and_fallocate_pass_extents_in_steps():
    mounted = Mounted()
    ino, _ = await mounted.new()
    for block in reversed(range(MANY)):
        mounted.world.run(preallocate, ino, block * BLOCK, BLOCK, ROOT)
        mounted.world.run(write, ino, (MANY + block) * BLOCK, b"x" * BLOCK, ROOT)
    assert len(mounted.world.extents(ino)) == 2 * MANY
    with short_turns(mounted):
        await mounted.operations.fallocate(ino, 0, 0, 3 * MANY * BLOCK, CALLER)
    assert mounted.world.inode(ino).size == 3 * MANY * BLOCK
    with short_turns(mounted):
        assert await mounted.operations.lseek(ino, 1, os.SEEK_DATA, CALLER) == MANY * BLOCK
    with short_turns(mounted):
        assert await mounted.operations.lseek(ino, MANY * BLOCK, os.SEEK_HOLE, CALLER) == 2 * MANY * BLOCK


async def test_an_open_for_appending_searches_for_offline_data_in_steps():
    mounted = Mounted()
    ino, _ = await mounted.new()
    for block in range(MANY + 1):
        mounted.world.run(preallocate, ino, 2 * block * BLOCK, BLOCK, ROOT)
    mounted.world.run(release, ino, 2 * MANY * BLOCK, BLOCK, mounted.world.inode(ino).data_version)
    with short_turns(mounted):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mounted.operations.open, ino, os.O_WRONLY | os.O_APPEND, CALLER)
            await trio.testing.wait_all_tasks_blocked()
            assert [waiter.block for waiter in mounted.operations.files._staging.waiters] == [2 * MANY]
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("length", [10, 250])
async def test_attributes_are_listed_in_steps_and_only_as_far_as_linux_accepts(length: int):
    mounted = Mounted()
    ino, _ = await mounted.new()
    names = [b"user.%0*d" % (length, number) for number in range(MANY)]
    for name in names:
        mounted.world.run(set_xattr, ino, name, b"", ROOT)
    with short_turns(mounted) as reads:
        if length * MANY > 65536:
            await refused(errno.ERANGE, mounted.operations.listxattr(ino, CALLER))  # Linux makes it E2BIG
            assert reads.total() < MANY
        else:
            assert sorted(await mounted.operations.listxattr(ino, CALLER)) == names


async def test_links_are_searched_in_steps():
    mounted = Mounted()
    ino, _ = await mounted.new()
    names = [b"%d" % number for number in range(MANY)]
    for name in names:
        mounted.world.run(link, ino, 1, name)
    with short_turns(mounted):
        found = await find_links(partial(mounted.client.ask, read_lock(ino)), ino, bytes.isdigit)
    assert [each.name for each in found] == names


def colliding(prefix: bytes, pairs: bytes) -> list[bytes]:
    """Return the names that consist of a prefix and one word from each of the `pairs`."""
    return [prefix + b"".join(words) for words in product(*(pair.split(b"|") for pair in pairs.split()))]


async def test_entries_with_one_hash_are_limited():
    pairs = b"34Bsv8|ZRO5cK ikgvSJ|lwFUEw WRhWoH|pIiP_n wZB2ef|cafyUj urLINX|FYNKMo 1SQRkV|cT5bdV pLjRd2|cLwDj4"
    names = colliding(b"x" * 22, pairs)
    assert len(set(map(dirent_name_hash, names))) == 1
    mounted = Mounted()
    for name in [b"other", *names[:64]]:
        await mounted.new(name)
    await refused(errno.EOVERFLOW, mounted.new(names[64]))
    await refused(errno.EOVERFLOW, mounted.operations.rename(1, b"other", 1, names[64], 0, CALLER))
    assert not (await mounted.operations.lookup(1, names[64], CALLER)).st_ino
    await mounted.operations.rename(1, names[0], 1, names[63], 0, CALLER)
    await mounted.new(names[64])


async def test_attributes_with_one_hash_are_limited():
    names = colliding(b"user.", b"vrqp98qx|UlJB7PQl " * 7)
    assert len(set(map(xattr_name_hash, names))) == 1
    mounted = Mounted()
    ino, _ = await mounted.new()
    for name in names[:64] * 2:
        await mounted.operations.setxattr(ino, name, b"", CALLER)
    await refused(errno.EOVERFLOW, mounted.operations.setxattr(ino, names[64], b"", CALLER))
