"""Reads of single items from the log trees of several nodes, each with many leaves, compared with a dictionary."""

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
from tests.world.inside import Inside
from tests.world.operations import ROOT_INO
from tests.world.world import World, simulated


async def toggle(client: VolumeClient, dir_ino: int, names: list[bytes], inos: dict[bytes, int]) -> None:
    """Remove the names that are in `inos`, and create the others."""
    for name in names:
        if inos.pop(name, None):
            await client.run(unlink, dir_ino, name)
        else:
            inos[name] = await client.new_ino(directory=False)
            await client.run(create, dir_ino, name, inos[name], stat.S_IFREG | 0o644, ROOT)


def start(world: World, count: int) -> list[Inside]:
    """Return nodes that do not merge their log trees."""
    nodes = [host.inside for host in world.start(1, count - 1)]
    for node in nodes:
        node.call(node.background.stop)
    return nodes


@simulated
def test_lookups_find_the_newest_entries(world: World) -> None:
    chance = random.Random(world.scheduler.random.random())
    inos: dict[bytes, int] = {}
    names = [chance.randbytes(127).hex().encode() for _ in range(700)]
    first, second, third = start(world, 3)
    for node in (first, second, third, second, first):
        node.call(toggle, node.files, ROOT_INO, chance.sample(names, 400), inos)
    client = first.files

    async def check() -> None:
        lock = inode_request(0, LockMode.READ)
        entries = {name: await client.ask(lock, find_entry, ROOT_INO, name) for name in names}
        assert {name: entry.ino for name, entry in entries.items() if entry is not None} == inos

    first.call(check)  # with dirty items
    first.call(client.sync)
    first.call(client._roots.renew, RootsNeeded())
    first.call(check)  # with the decoded leaves that this node has written
    first.call(client._reader.cache.forget)
    first.call(client._cache.outdated)
    first.call(check)  # with encoded leaves from the device
    assert sum(tree.item_root.height > 1 for tree in client._cache._snapshot.log_trees) >= 3


@pytest.mark.parametrize("count", [250, 400], ids=["two leaves", "too many to skip"])
@simulated
def test_rmdir_finds_the_last_entry_after_deleted_ones(world: World, count: int) -> None:
    names = [b"%03d" % number * 85 for number in range(count)]
    inos: dict[bytes, int] = {}
    first, second = start(world, 2)
    ino = first.call(lambda: first.files.new_ino(directory=True))
    first.call(first.files.run, create, ROOT_INO, b"directory", ino, stat.S_IFDIR | 0o755, ROOT)
    first.call(toggle, first.files, ino, [*names, b"\xff" * 255], inos)
    second.call(toggle, second.files, ino, names, inos)
    for _ in ("takes the locks", "runs immediately"):
        with pytest.raises(NotEmpty):
            second.call(second.files.run, rmdir, ROOT_INO, b"directory")
