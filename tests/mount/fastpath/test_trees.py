"""Reads of the fast path from the log trees of several mounts, each with many leaves, compared with a dictionary."""

from __future__ import annotations

import errno
import random
import stat
import struct

import pytest

from scoutfs.client.volume.item_cache import RootsNeeded
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extents import BLOCK_MAX
from scoutfs.files.items import fs_key
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.linking import unlink
from scoutfs.files.store import inode_request
from scoutfs.format.keys import FsType
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fastpath import quick_reads
from tests.budget import SEED, budget, soak
from tests.client.memory_cluster import cluster_on, new_images
from tests.memory import MemoryIO
from tests.mount.fastpath.test_requests import CALLERS, Side
from tests.mount.requests import Failed


async def toggle(client: VolumeClient, dir_ino: int, names: list[bytes], inos: dict[bytes, int]) -> None:
    """Remove the names that are in `inos`, and create the others, with the general code."""
    for name in names:
        if inos.pop(name, None):
            await client.run(unlink, dir_ino, name)
        else:
            inos[name] = await client.new_ino(directory=False)
            await client.run(create, dir_ino, name, inos[name], stat.S_IFREG | 0o644, ROOT)


@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(1, 20)))
async def test_lookups_find_the_newest_entries(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quick_reads, "READ_TIMEOUT", 60.0)
    chance, inos = random.Random(seed), dict[bytes, int]()
    names = [chance.randbytes(127).hex().encode() for _ in range(700)]
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mounts = [await cluster.mount(number, works=False) for number in (1, 2, 3)]
        for mount in (*mounts, mounts[1], mounts[0]):
            await toggle(mount.files, 1, chance.sample(names, 400), inos)
        side = Side(mounts[0], fast=True)

        async def check() -> None:
            side.handled.clear()
            found = {name: (await side.operations.lookup(1, name, CALLERS[0])).st_ino for name in names}
            assert found == {name: inos.get(name, 0) for name in names}
            assert side.handled["lookup"] > len(names) - 10

        await check()  # with dirty items
        await side.client.sync()
        await side.client._roots.renew(RootsNeeded())
        await check()  # with the decoded leaves that this mount has written
        side.client._reader.forget()
        side.client._cache.outdated()
        await check()  # with encoded leaves, which the fast path reads from the device
        assert sum(tree.item_root.height > 1 for tree in side.client._cache._snapshot.log_trees) >= 3


@pytest.mark.parametrize("count", [250, 400], ids=["two leaves", "too many to skip"])
async def test_rmdir_finds_the_last_entry_behind_deleted_ones(count: int) -> None:
    names, inos = [b"%03d" % number * 85 for number in range(count)], dict[bytes, int]()
    async with cluster_on(MemoryIO(new_images())) as cluster:
        first, second = [await cluster.mount(number, works=False) for number in (1, 2)]
        ino = await first.files.new_ino(directory=True)
        await first.files.run(create, 1, b"directory", ino, stat.S_IFDIR | 0o755, ROOT)
        await toggle(first.files, ino, [*names, b"\xff" * 255], inos)
        await toggle(second.files, ino, names, inos)
        side = Side(second, fast=True)
        for _ in ("takes the locks", "is tried on the fast path"):
            with pytest.raises(Failed) as raised:
                await side.operations.rmdir(1, b"directory", CALLERS[0])
            assert raised.value.errno == errno.ENOTEMPTY


@pytest.mark.parametrize(
    ("extents", "is_valid"), [([(9, 2), (19, 10)], True), ([(9, 2), (9, 10)], False), ([(BLOCK_MAX + 1, 2)], False)]
)
async def test_files_with_invalid_extents_are_not_deleted(extents: list[tuple[int, int]], is_valid: bool) -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        side, inos = Side(await cluster.mount(1, works=False), fast=True), dict[bytes, int]()
        await toggle(side.client, 1, [b"file"], inos)
        ino = inos[b"file"]
        await toggle(side.client, 1, [b"file"], inos)
        for last, length in extents:
            key, value = fs_key(ino, FsType.DATA_EXTENT, last, length), struct.pack("<QQ", 1000 * length, 0)
            side.client._cache._items.put(inode_request(ino // LOCK_GROUP).start, key, value, 1)
        assert side.client.delete_at_once(ino) == is_valid
