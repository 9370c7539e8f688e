"""Data versions and fdatasync, with a power cut at every write (docs/design.md#data-versions)."""

from __future__ import annotations

import random
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest
import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.attributes import NewAttributes, has_privileges, set_attributes
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT, Caller, Capability
from scoutfs.files.data.archive import release, stage
from scoutfs.files.data.extents import DataExtent, read_data, read_extents
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.errors import Stale
from scoutfs.files.inode import BLOCK_SIZE, Inode, read_inode
from scoutfs.files.namespace.create import create
from scoutfs.files.versions import is_open
from scoutfs.files.xattr.writing import CAPABILITIES, remove_xattr, set_xattr
from scoutfs.format.inode import InodeFlag
from tests.budget import SEED, budget, soak
from tests.client.cut_checks import SUPER_PAGE
from tests.client.file_trees import ROOT_INO
from tests.client.memory_cluster import LEADER, MemoryMount, cluster_on, new_images, snapshot
from tests.client.power_cuts import Cut, Flush, Recorded, Write, cuts
from tests.memory import MemoryIO
from tests.server.mounts import Server

OLD, NEW = b"o" * BLOCK_SIZE, b"N" * BLOCK_SIZE
USER = Caller(1000, 1000, frozenset({1000}), Capability(0))


async def new_file(files: VolumeClient, name: bytes = b"file", mode: int = 0o666) -> int:
    ino = await files.new_ino(directory=False)
    await files.run(create, ROOT_INO, name, ino, stat.S_IFREG | mode, ROOT)
    await files.run(write, ino, 0, OLD, ROOT)
    await files.sync()
    return ino


async def told(files: VolumeClient, ino: int) -> int:
    """Return the version as the ioctls do."""
    return (await files.with_durable_version(await files.run(WriteBatch.open, ino))).data_version


def committed(mount: MemoryMount, ino: int) -> Inode:
    inode = read_inode(snapshot(mount.volume), ino, 2)
    assert inode is not None
    return inode


@dataclass
class Program:
    """Random calls on one file.  Times are lengths of the log of the devices."""

    io: Recorded
    ino: int
    rng: random.Random
    states: list[tuple[int, bytes]] = field(default_factory=lambda: [(0, OLD)])
    """Contents after each change, with the time at which it began."""
    synced: list[tuple[int, int]] = field(default_factory=lambda: [(-1, 0)])
    """Time at which a sync has returned, and the index of the state before it."""
    versions: dict[int, bytes] = field(default_factory=dict)

    async def step(self, files: VolumeClient) -> None:
        rng, ino, begun, contents = self.rng, self.ino, len(self.io.log), self.states[-1][1]
        kind = rng.choice(["overwrite"] * 6 + ["sync"] * 4 + ["write back"] * 2 + ["append", "size", "fill", "tell"])
        if kind in ("overwrite", "append"):
            at = len(contents) if kind == "append" else rng.randrange(len(contents) + 1)
            data = rng.choice((bytes, rng.randbytes))(rng.choice((1, 700, 700, BLOCK_SIZE)))
            await files.run(write, ino, at, data, ROOT)
            self.states.append((begun, contents[:at] + data + contents[at + len(data) :]))
        elif kind == "size":
            size = max(len(contents) + rng.choice((-3000, -300, -1, 300, 9000)), 0)
            await files.run(set_size, ino, size, ROOT)
            assert await files.run(finish_truncate, ino)
            self.states.append((begun, contents[:size].ljust(size, b"\0")))
        elif kind == "fill":
            await files.run(preallocate, ino, 0, len(contents) + 9000, ROOT, keep_size=True)
        elif kind == "write back":
            await files.dirty_data.write_back()
        elif kind == "tell":
            assert self.versions.setdefault(await told(files, ino), contents) == contents
        else:
            await files.run(WriteBatch.open, ino)  # the other mount may have the lock
            await files.sync_data(ino)
            self.synced.append((len(self.io.log), len(self.states) - 1))

    def check(self, cut: Cut, inode: Inode, contents: bytes) -> None:
        """Check the file as a reader without locks finds it, or any node after a crash."""
        if not is_open(inode):
            assert self.versions.setdefault(inode.data_version, contents) == contents, "one version, two contents"
        first = max(index for time, index in self.synced if time < cut.place)
        possible = [state for time, state in self.states[first:] if time <= cut.place]
        assert len(contents) in map(len, possible), "a synced size is lost"
        for at in range(0, len(contents), 512):
            sector = contents[at : at + 512]
            may_be = [state[at : at + len(sector)] for state in possible]
            assert any(sector.startswith(each) for each in may_be if each) or not any(sector), "synced data is lost"
            assert any(sector) or not all(map(any, may_be)), "synced data has become zeros"


def found_after(cuts: Iterator[Cut], ino: int) -> Iterator[tuple[Cut, Inode, bytes]]:
    """Yield each cut with the committed inode and its contents."""
    known: dict[bytes, tuple[Inode, list[DataExtent]]] = {}
    for cut in cuts:
        if (super_page := cut.page("meta", SUPER_PAGE)) not in known:
            volume = Server(cut.built()).device_volume
            inode = read_inode(items := snapshot(volume), ino, 2)
            assert inode is not None
            known[super_page] = inode, list(read_extents(items, ino, volume.data.size // BLOCK_SIZE))
        inode, extents = known[super_page]
        blocks = {e.start + at: e.blkno + at for e in extents if e.written for at in range(e.length)}
        pages = (blocks.get(block) for block in range(-(-inode.size // BLOCK_SIZE)))
        contents = b"".join(bytes(BLOCK_SIZE) if page is None else cut.page("data", page) for page in pages)
        yield cut, inode, contents[: inode.size]


@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(6, 300)))
async def test_a_closed_version_has_one_content_and_synced_data_survives(seed: int) -> None:
    io, rng = Recorded(images := new_images()), random.Random(seed)
    async with cluster_on(io) as cluster:
        mounts = [(await cluster.mount(rid)).files for rid in (LEADER, 0xA000)]
        program = Program(io, await new_file(mounts[0]), rng)
        base = {name: image.copy() for name, image in images.items()}
        io.log.clear()
        for step in range(150):
            await program.step(mounts[step // 40 % 2])
        log = list(io.log)
    for cut, inode, contents in found_after(cuts(base, log, seed, random_cuts=2), program.ino):
        program.check(cut, inode, contents)


async def test_fdatasync_of_an_overwrite_is_one_write_and_one_flush() -> None:
    async with cluster_on(io := Recorded(new_images())) as cluster:
        files = (await cluster.mount(0xA000)).files
        ino = await new_file(files)
        await files.run(write, ino, 0, OLD, ROOT)
        commits = files.transactions.commits
        for data in (NEW, OLD):
            io.log.clear()
            await files.run(write, ino, 0, data, ROOT)
            await files.sync_data(ino)
            log = [entry.data if isinstance(entry, Write) else entry for entry in io.log if entry.device == "data"]
            assert log == [data, Flush("data")]
        assert files.transactions.commits == commits


async def test_a_file_that_is_not_committed_is_overwritten_without_a_commit() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        files = (await cluster.mount(0xA000)).files
        ino = await new_file(files)
        commits = files.transactions.commits
        for at in (BLOCK_SIZE, BLOCK_SIZE + 5):
            await files.run(write, ino, at, NEW, ROOT)
        assert files.transactions.commits == commits


async def test_a_version_is_committed_before_it_is_reported() -> None:
    """Otherwise a write after a crash would get the same number."""
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = await cluster.mount(0xA000)
        ino = await new_file(mount.files)
        await mount.files.run(write, ino, None, NEW, ROOT)
        assert await told(mount.files, ino) == committed(mount, ino).data_version


async def test_an_append_after_a_truncation_leaves_committed_zeros_alone() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = await cluster.mount(0xA000)
        ino = await new_file(files := mount.files)
        await files.run(write, ino, None, bytes(100), ROOT)
        await files.sync()
        await files.run(set_size, ino, BLOCK_SIZE + 50, ROOT)
        await files.run(finish_truncate, ino)
        await files.run(write, ino, None, b"new", ROOT)
        await files.dirty_data.write_back()
        assert read_data(mount.volume, snapshot(mount.volume), committed(mount, ino), BLOCK_SIZE, 100) == bytes(100)


async def test_a_version_seen_open_by_a_lockless_reader_is_never_accepted() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = await cluster.mount(0xA000)
        ino = await new_file(files := mount.files)
        await files.run(write, ino, 0, NEW, ROOT)
        await files.sync()
        seen = committed(mount, ino).data_version
        with pytest.raises(Stale):
            await files.run(release, ino, 0, BLOCK_SIZE, seen)
        version = await told(files, ino)
        assert version != seen
        await files.run(release, ino, 0, BLOCK_SIZE, version)


async def test_the_version_is_kept_if_the_kernel_module_released_blocks_under_it() -> None:
    def flagged(batch: WriteBatch) -> None:
        (inode := batch.open(ino)).flags = InodeFlag.OPEN_VERSION
        batch.set(inode)

    async with cluster_on(MemoryIO(new_images())) as cluster:
        files = (await cluster.mount(0xA000)).files
        version = await told(files, ino := await new_file(files))
        await files.run(release, ino, 0, BLOCK_SIZE, version)
        await files.run(flagged)
        assert await told(files, ino) == version
        await files.run(stage, ino, 0, OLD, version)


async def test_each_lock_grant_needs_a_new_version() -> None:
    """The kernel module tells a version although it is open."""
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount, other = [await cluster.mount(rid) for rid in (0xA000, 0xB000)]
        ino = await new_file(mount.files)
        await mount.files.run(write, ino, 0, NEW, ROOT)
        seen = await other.files.run(WriteBatch.open, ino)
        await mount.files.run(write, ino, 0, OLD, ROOT)
        found = committed(mount, ino)
        assert (found.data_version > seen.data_version, found.data_seq > seen.data_seq) == (True, True)


@pytest.mark.parametrize("by", ["write", "truncate", "chmod", "chown"])
async def test_set_id_bits_are_cleared_on_disk_before_a_user_overwrites(by: str) -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = await cluster.mount(0xA000)
        ino = await new_file(files := mount.files)
        await files.run(write, ino, 0, OLD, ROOT)
        await files.run(set_attributes, ino, NewAttributes(mode=0o4777), ROOT)
        await files.sync()
        if by == "truncate":
            await files.run(set_size, ino, 2 * BLOCK_SIZE, USER)
        elif by != "write":
            await files.run(set_attributes, ino, NewAttributes(0o777) if by == "chmod" else NewAttributes(uid=1), ROOT)
        await files.run(write, ino, 0, NEW, USER)
        assert stat.S_IMODE(committed(mount, ino).mode) == 0o777


async def test_capabilities_removed_by_the_kernel_are_cleared_on_disk_before_an_overwrite() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = await cluster.mount(0xA000)
        ino = await new_file(files := mount.files)
        await files.run(write, ino, 0, OLD, ROOT)
        await files.run(set_xattr, ino, CAPABILITIES, b"all", ROOT)
        await files.sync()
        await files.run(remove_xattr, ino, CAPABILITIES, ROOT)
        await files.run(write, ino, 0, NEW, USER)
        assert not has_privileges(snapshot(Server(cluster.io.images).device_volume), ino, 2)


async def test_versions_are_closed_when_idle_and_at_unmount() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount = await cluster.mount(0xA000)
        files = mount.files
        inos = [await new_file(files, name) for name in (b"busy", b"idle")]
        for written in (inos, inos[:1]):
            for ino in written:
                await files.run(write, ino, 0, NEW, ROOT)
            await files.close_idle_versions()
        await files.sync()
        assert [is_open(committed(mount, ino)) for ino in inos] == [True, False]
        await files.leave(lambda text: None)
        assert read_inode(snapshot(Server(cluster.io.images).device_volume), inos[0], 2).flags == 0


async def test_readers_of_the_version_do_not_starve_a_writer() -> None:
    async def ask_for_ever() -> None:
        while True:
            await told(files, ino)
            await trio.lowlevel.checkpoint()

    async with cluster_on(MemoryIO(new_images())) as cluster, trio.open_nursery() as nursery:
        files = (await cluster.mount(0xA000)).files
        ino = await new_file(files)
        for _ in range(20):
            nursery.start_soon(ask_for_ever)
        commits = files.transactions.commits
        for _ in range(5):
            await files.run(write, ino, 0, NEW, ROOT)
        assert files.transactions.commits - commits <= 5 * 4
        nursery.cancel_scope.cancel()


async def test_a_file_changed_only_by_upkeep_is_not_counted_as_unsynced() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        files = (await cluster.mount(0xA000)).files
        inos = before, after, _, closed = [await new_file(files, name) for name in (b"a", b"b", b"c", b"d")]
        versions = {ino: await told(files, ino) for ino in inos[:3]}
        await files.run(write, closed, 0, NEW, ROOT)
        await files.sync()
        await files.close_idle_versions(every=True)
        await files.run(set_xattr, before, b"user.x", b"", ROOT)
        for ino, version in versions.items():
            await files.run(files.upkeep.run, release, ino, 0, BLOCK_SIZE, version)
            await files.run(files.upkeep.run, stage, ino, 0, OLD, version)
        await files.run(set_xattr, after, b"user.x", b"", ROOT)
        assert files.unsynced_inodes() == {before, after}
