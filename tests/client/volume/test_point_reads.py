"""Reads of single items from the log trees of several mounts, each with many leaves, compared with a dictionary."""

from __future__ import annotations

import random
import stat

import pytest

from scoutfs.client.volume.item_cache import RootsNeeded
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.caller import ROOT
from scoutfs.files.errors import NotEmpty
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.directory import find_entry
from scoutfs.files.namespace.linking import rmdir, unlink
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from tests.budget import SEED, budget, soak
from tests.client.memory_cluster import cluster_on, new_images
from tests.memory import MemoryIO


async def toggle(client: VolumeClient, dir_ino: int, names: list[bytes], inos: dict[bytes, int]) -> None:
    """Remove the names that are in `inos`, and create the others."""
    for name in names:
        if inos.pop(name, None):
            await client.run(unlink, dir_ino, name)
        else:
            inos[name] = await client.new_ino(directory=False)
            await client.run(create, dir_ino, name, inos[name], stat.S_IFREG | 0o644, ROOT)


@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(1, 20)))
async def test_lookups_find_the_newest_entries(seed: int) -> None:
    chance, inos = random.Random(seed), dict[bytes, int]()
    names = [chance.randbytes(127).hex().encode() for _ in range(700)]
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mounts = [await cluster.mount(number, works=False) for number in (1, 2, 3)]
        for mount in (*mounts, mounts[1], mounts[0]):
            await toggle(mount.files, 1, chance.sample(names, 400), inos)
        client = mounts[0].files

        async def check() -> None:
            entries = {name: await client.ask(inode_request(0, LockMode.READ), find_entry, 1, name) for name in names}
            assert {name: entry.ino for name, entry in entries.items() if entry is not None} == inos

        await check()  # with dirty items
        await client.sync()
        await client._roots.renew(RootsNeeded())
        await check()  # with the decoded leaves that this mount has written
        client._reader.forget()
        client._cache.outdated()
        await check()  # with encoded leaves from the device
        assert sum(tree.item_root.height > 1 for tree in client._cache._snapshot.log_trees) >= 3


@pytest.mark.parametrize("count", [250, 400], ids=["two leaves", "too many to skip"])
async def test_rmdir_finds_the_last_entry_after_deleted_ones(count: int) -> None:
    names, inos = [b"%03d" % number * 85 for number in range(count)], dict[bytes, int]()
    async with cluster_on(MemoryIO(new_images())) as cluster:
        first, second = [await cluster.mount(number, works=False) for number in (1, 2)]
        ino = await first.files.new_ino(directory=True)
        await first.files.run(create, 1, b"directory", ino, stat.S_IFDIR | 0o755, ROOT)
        await toggle(first.files, ino, [*names, b"\xff" * 255], inos)
        await toggle(second.files, ino, names, inos)
        for _ in ("takes the locks", "runs at once"):
            with pytest.raises(NotEmpty):
                await second.files.run(rmdir, 1, b"directory")
