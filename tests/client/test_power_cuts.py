"""Power cuts at any point of the writes of a server and its clients cause no damage and lose no synced changes.

Unsynced operations are present up to some operation: all before it completely, none after it.  Only the contents of
existing blocks are overwritten in place: see `cut_checks.Checker`.
"""

from __future__ import annotations

import stat
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from zlib import crc32

import pytest
import trio

from scoutfs.client.background import worker as background
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extents import read_data
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.writing import write
from scoutfs.files.inode import read_inode
from scoutfs.files.namespace.create import create
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetResizeDevices
from scoutfs.format.superblock import VolumeOptions
from scoutfs.server.trees import get_log_trees
from scoutfs.server.trees.volume_options import ZONE_BLOCKS_MIN
from tests.budget import SEED, budget, soak
from tests.client.archive_trees import ArchiveTree
from tests.client.cut_checks import SUPER_PAGE, Checker, History, Opened, damage
from tests.client.file_trees import ROOT_INO, Tree, found_tree
from tests.client.memory_cluster import LEADER, MemoryCluster, MemoryMount, cluster_on, new_images, snapshot
from tests.client.power_cuts import Flush, Recorded, Write, cuts
from tests.memory import Image, MemoryIO

CUTS = budget(1, 15_000)
"""Minimum number of cuts for each script; one run has more than a thousand."""
FIRST_BLOCKS = 1 << 18
"""Data blocks that two mounts get first, and so write to."""
ROOM_TO_GROW = 1 << 30
"""Bytes of each device that the volume does not use initially."""

Script = Callable[[MemoryCluster, "list[Worker]", int], Awaitable[None]]


@dataclass
class Run:
    """Log of the writes to the devices, and the histories that caused them."""

    base: dict[str, Image]
    log: list[Write | Flush]
    histories: list[History]


class Worker:
    """Tree with the mounts that change it, and its history."""

    def __init__(self, io: Recorded, tree: Tree) -> None:
        self.io, self.tree, self.history = io, tree, History(tree.name)
        tree.between = self._between
        self.busy = trio.Lock()
        self.last: VolumeClient | None = None
        self.done: dict[VolumeClient, int] = {}

    async def step(self, files: VolumeClient) -> None:
        """Run an operation; operations on one tree do not overlap."""
        async with self.busy:
            if not self.tree.root:
                await self._do(self.tree.begin, files)
            elif self.last is not None and files is not self.last:
                # both mounts need the lock of the directory: the other one must commit its changes here first
                await self._do(self.tree.chmod_root, self.last)
                await self._do(self.tree.chmod_root, files)
            await self._do(self.tree.step, files)
            self.last = files
            self.done[files] = len(self.history.ended)

    async def without(self, files: VolumeClient) -> None:
        """Forget a mount before it leaves: the others need not wait for its changes any more."""
        async with self.busy:
            await files.sync()
            self.tree.left(files)
            if self.last is files:
                self.last = None

    async def _do(self, operation: Callable[[VolumeClient], Awaitable[None]], files: VolumeClient) -> None:
        self.history.begun.append(len(self.io.log))
        await operation(files)
        self._has_ended()

    def _has_ended(self) -> None:
        self.history.ended.append(len(self.io.log))
        self.history.states.append(self.tree.state())

    def _between(self) -> None:
        """Record the end of one step of an operation and the start of the next."""
        self._has_ended()
        self.history.begun.append(len(self.io.log))


async def one_mount(cluster: MemoryCluster, workers: list[Worker], steps: int) -> None:
    """One mount."""
    mount = await cluster.mount(0xA000)
    await _work(mount, workers[0], workers[0], steps)


async def two_mounts(cluster: MemoryCluster, workers: list[Worker], steps: int) -> None:
    """Two mounts, each with its own tree, and a third tree that both change."""
    async with trio.open_nursery() as nursery:
        for number in range(2):
            mount = await cluster.mount(0xA000 + number)
            nursery.start_soon(_work, mount, workers[number], workers[2], steps // 2)


async def on_the_leader(cluster: MemoryCluster, workers: list[Worker], steps: int) -> None:
    """The mount of the server and another one, with a crash of the server but not of its mount."""
    async with trio.open_nursery() as nursery:
        for number, rid in enumerate((LEADER, 0xA000)):
            mount = await cluster.mount(rid)
            nursery.start_soon(_work, mount, workers[number], workers[2], steps // 2)
        while sum(len(worker.history.ended) for worker in workers) < steps // 2:
            await trio.sleep(0.001)
        await cluster.kill_server()
        await cluster.serve()


async def another_server(cluster: MemoryCluster, workers: list[Worker], steps: int) -> None:
    """Two mounts, with two crashes of the server."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two_mounts, cluster, workers, steps)
        for fraction in (3, 2):
            while sum(len(worker.history.ended) for worker in workers) < steps // fraction:
                await trio.sleep(0.001)
            await cluster.kill_server()
            await cluster.serve()


async def administered(cluster: MemoryCluster, workers: list[Worker], steps: int) -> None:
    """Two mounts, while a third one mounts and unmounts, the volume grows, and its data is divided into zones."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two_mounts, cluster, workers, steps)
        for number in range(4):
            while sum(len(worker.history.ended) for worker in workers) < steps * number // 5:
                await trio.sleep(0.001)
            guest = await cluster.mount(0xB000 + number)
            for worker in workers * 2:
                await worker.step(guest.files)
            volume = guest.volume.read_super()
            blocks = volume.total_meta_blocks + 100, volume.total_data_blocks + 10_000
            sizes = dict(zip(("new_total_meta_blocks", "new_total_data_blocks"), blocks))
            await guest.client.ask(Command.RESIZE_DEVICES, NetResizeDevices.build(sizes))
            command = (Command.SET_VOLOPT, Command.CLEAR_VOLOPT)[number % 2]
            options = {"set_bits": 1, "data_alloc_zone_blocks": ZONE_BLOCKS_MIN, "future_expansion": [0] * 63}
            await guest.client.ask(command, VolumeOptions.build(options))
            for worker in workers:
                await worker.without(guest.files)
            await guest.files.leave(lambda text: None)


async def _work(mount: MemoryMount, own: Worker, shared: Worker, steps: int) -> None:
    rng = own.tree.random
    mount.background.orphan_scan_delay_ms = 20
    for _ in range(steps):
        worker = shared if rng.random() < 0.3 else own
        await worker.step(mount.files)
        if rng.random() < 0.25:
            done = {worker: worker.done.get(mount.files, 0) for worker in (own, shared)}
            await mount.files.sync()
            for worker, count in done.items():
                worker.history.synced.append((len(worker.io.log), count))
        if rng.random() < 0.08:
            await mount.files.trim(0, FIRST_BLOCKS, 0)


async def recorded(script: Script, seed: int, steps: int, kind: type[Tree]) -> Run:
    """Run a script and return its log."""
    images = new_images()
    images["meta"].size += ROOM_TO_GROW
    images["data"].size += ROOM_TO_GROW
    io = Recorded(images)
    async with cluster_on(io) as cluster:
        base = {name: image.copy() for name, image in images.items()}
        io.log.clear()
        workers = [Worker(io, kind(name, seed + number)) for number, name in enumerate((b"a", b"b", b"s"))]
        await script(cluster, workers, steps)
        assert cluster.errors() == []
        log = list(io.log)
    return Run(base, log, [worker.history for worker in workers])


@pytest.fixture(autouse=True)
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run log merges and compactions continuously."""
    monkeypatch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", 0)
    monkeypatch.setattr(background, "MERGE_INTERVAL", 0.01)
    monkeypatch.setattr(background, "COMPACTION_INTERVAL", 0.02)


@soak
@pytest.mark.parametrize(
    ("script", "steps"),
    [
        (one_mount, budget(30, 160)),
        (two_mounts, budget(16, 80)),
        (on_the_leader, budget(16, 80)),
        (another_server, budget(16, 80)),
    ],
    ids=["one_mount", "two_mounts", "on_the_leader", "another_server"],
)
async def test_power_cuts(script: Script, steps: int) -> None:
    count, seed = 0, SEED - 1
    while count < CUTS:  # the number of commits, and so of possible cuts, is random
        seed += 1
        run = await recorded(script, seed, steps, Tree)
        checker = Checker(run.histories, sample=200)
        for cut in cuts(run.base, run.log, seed=seed, random_cuts=5):
            await checker.check(cut)
            if checker.count % 200 == 0:
                await goes_on(await checker.reopened(cut), checker.count, Tree)
        count += checker.count


@pytest.mark.slow
async def test_power_cuts_with_archive_operations() -> None:
    """Opening volumes is slow: each run opens another selection of the super blocks."""
    run = await recorded(administered, 1, 10, ArchiveTree)
    checker = Checker(run.histories, sample=1000)
    for cut in cuts(run.base, run.log, seed=1, random_cuts=5):
        if crc32(cut.page("meta", SUPER_PAGE)) % 8 == 0 or cut.place == len(run.log):
            last = await checker.check(cut)
    await goes_on(last, 1, ArchiveTree)


async def test_writes_to_moved_blocks_do_not_change_the_old_file() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = await cluster.mount(0xA000)
        files = mount.files
        source, target = [await files.new_ino(directory=False) for _ in range(2)]
        for name, ino in ((b"from", source), (b"to", target)):
            await files.run(create, ROOT_INO, name, ino, stat.S_IFREG | 0o600, ROOT)
        old = b"old" * 4096
        await files.run(write, source, 0, old, ROOT)
        await files.sync()
        await files.run(move_blocks, Move(source, 0, 8192, target, 0))
        await files.run(write, target, 0, b"new", ROOT)
        await files.dirty_data.write_back()  # as the write-back in the background does
        items = snapshot(mount.volume)
        inode = read_inode(items, source, 2)
        assert inode is not None
        assert read_data(mount.volume, items, inode, 0, inode.size) in (
            b"old" * 4096,
            bytes(8192) + (b"old" * 4096)[8192:],
        )


async def goes_on(after: Opened, seed: int, kind: type[Tree]) -> None:
    """A recovered volume can be used again."""
    async with cluster_on(MemoryIO(after.images)) as cluster:
        mount = await cluster.mount(0xC000)
        trees = [kind.of(name, seed, found.root, found.state) for name, found in after.found.items() if found.root]
        for tree in trees:
            await tree.grow(mount.files)
            for _ in range(5):
                await tree.step(mount.files)
        await mount.files.sync()
        for tree in trees:
            assert found_tree(mount.volume, snapshot(mount.volume), tree.name).state == tree.state()
        assert cluster.errors() == []
    assert damage(after.images) == []
