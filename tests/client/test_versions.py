"""Data versions and fdatasync, with a power cut at every write (docs/internals/design.md#data-versions)."""

import random
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest
import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.attributes import NewAttributes, has_privileges, set_attributes
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT, Caller, Capability
from scoutfs.files.data.archive import release, stage
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.errors import Stale
from scoutfs.files.inode import BLOCK_SIZE, Inode, read_inode
from scoutfs.files.versions import is_open
from scoutfs.files.xattr.writing import CAPABILITIES, remove_xattr, set_xattr
from scoutfs.format import intent_log
from scoutfs.format.inode import InodeFlag
from scoutfs.storage.volume import Volume
from tests.budget import SEED, budget, soak
from tests.client.cut_checks import SUPER_PAGE
from tests.client.power_cuts import Cut, Flush, Write, cuts
from tests.client.recovery import LogReader, replayed_volume
from tests.files.contents import read_data
from tests.memory import Image, MemoryIO
from tests.memory_volume import snapshot
from tests.world.clients import crash_server, start_clients
from tests.world.operations import Operations
from tests.world.world import World, simulate, simulated

pytestmark = pytest.mark.long

OLD, NEW = b"o" * BLOCK_SIZE, b"N" * BLOCK_SIZE
USER = Caller(1000, 1000, frozenset({1000}), Capability(0))
KINDS = ["overwrite"] * 6 + ["sync"] * 4 + ["write back"] * 2
KINDS += ["append", "size", "fill", "report", "set-id", "change a new block"]
"""Kinds of calls that a `Program` makes; likely ones appear more than once."""


def start(world: World) -> Operations:
    """Return the only read-write node of a new volume."""
    _, host = start_clients(world, 1)
    return Operations(host)


def sync(node: Operations) -> None:
    node.inside.call(node.files.sync)


def new_file(node: Operations, name: bytes = b"file") -> int:
    ino = node.make(name, OLD, mode=stat.S_IFREG | 0o666)
    sync(node)
    return ino


async def reported_version(files: VolumeClient, ino: int) -> int:
    """Return the version as the ioctls do."""
    return (await files.with_durable_version(await files.run(WriteBatch.open, ino))).data_version


def version_of(node: Operations, ino: int) -> int:
    return node.inside.call(reported_version, node.files, ino)


def committed(world: World, ino: int) -> Inode:
    inode = read_inode(snapshot(world.volume()), ino, 2)
    assert inode is not None
    return inode


@dataclass
class Program:
    """Random calls on one file.  Times are lengths of the log of the devices."""

    log: list[Write | Flush]
    ino: int
    rng: random.Random
    states: list[tuple[int, bytes]] = field(default_factory=lambda: [(0, OLD)])
    """Contents after each change, with the time at which it began."""
    synced: list[tuple[int, int]] = field(default_factory=lambda: [(-1, 0)])
    """Time at which a sync has returned, and the index of the state before it."""
    versions: dict[int, bytes] = field(default_factory=dict)
    planned: list[str] = field(default_factory=list)
    """Kinds of the next calls, if they are not random."""
    trusted: set[bytes] = field(default_factory=set)
    """Contents that root has made set-user-ID.  A user makes all changes of the contents."""

    async def step(self, files: VolumeClient) -> None:
        rng = self.rng
        ino = self.ino
        begun = len(self.log)
        _, contents = self.states[-1]
        kind = self.planned.pop(0) if self.planned else rng.choice(KINDS)
        if kind == "change a new block":
            self.planned = ["report", "new block", "sync", rng.choice(("last bytes", "size")), "write back"]
        elif kind in ("overwrite", "append", "new block", "last bytes"):
            at, data = self._next_write(kind, len(contents))
            await files.run(write, ino, at, data, USER)
            self.states.append((begun, contents[:at] + data + contents[at + len(data) :]))
        elif kind == "size":
            size = max(len(contents) + rng.choice((-3000, -300, -1, 300, 9000)), 0)
            await files.run(set_size, ino, size, USER)
            assert await files.run(finish_truncate, ino)
            self.states.append((begun, contents[:size].ljust(size, b"\0")))
        elif kind == "fill":
            await files.run(preallocate, ino, 0, len(contents) + 9000, ROOT, keep_size=True)
        elif kind == "set-id":
            await files.run(set_attributes, ino, NewAttributes(mode=0o4777), ROOT)
            self.trusted.add(contents)
        elif kind == "write back":
            await files.dirty_data.write_back()
        elif kind == "report":
            assert self.versions.setdefault(await reported_version(files, ino), contents) == contents
        else:
            await files.run(WriteBatch.open, ino)  # the other node may have the lock
            await files.sync_data(ino)
            self.synced.append((len(self.log), len(self.states) - 1))

    def _next_write(self, kind: str, size: int) -> tuple[int, bytes]:
        """Return the offset and the data for a write to a file of this size."""
        rng = self.rng
        if kind == "new block":
            return size, rng.randbytes(BLOCK_SIZE + 700)
        if kind == "last bytes":
            return size - 10, rng.randbytes(10)
        at = size if kind == "append" else rng.randrange(size + 1)
        return at, rng.choice((bytes, rng.randbytes))(rng.choice((1, 700, 700, BLOCK_SIZE)))

    def check(self, cut: Cut, inode: Inode, contents: bytes) -> None:
        """Check the file as a reader without locks finds it, or any node after a crash."""
        if not is_open(inode):
            assert self.versions.setdefault(inode.data_version, contents) == contents, "one version, two contents"
        assert not inode.mode & stat.S_ISUID or contents in self.trusted, "a user's data is set-user-ID"
        first = max(index for time, index in self.synced if time < cut.place)
        possible = [state for time, state in self.states[first:] if time <= cut.place]
        assert len(contents) in map(len, possible), "a synced size is lost"
        for at in range(0, len(contents), 512):
            sector = contents[at : at + 512]
            may_be = [state[at : at + len(sector)] for state in possible]
            assert any(sector.startswith(each) for each in may_be if each) or not any(sector), "synced data is lost"
            assert any(sector) or not all(map(any, may_be)), "synced data has become zeros"


def found_after(cuts: Iterator[Cut], ino: int) -> Iterator[tuple[Cut, Inode, bytes]]:
    """Yield each cut with the inode and its contents after the replay of any intent logs."""
    known: dict[tuple[bytes, tuple[int, ...]], tuple[Inode, list[DataExtent]]] = {}
    logs = LogReader()
    for cut in cuts:
        key = cut.page("meta", SUPER_PAGE), logs.records(cut)
        if key not in known:
            volume = replayed_volume(Volume.open("data", "meta", io=MemoryIO(cut.built())))
            inode = read_inode(items := snapshot(volume), ino, 2)
            assert inode is not None
            known[key] = inode, list(read_extents(items, ino, volume.data.size // BLOCK_SIZE))
        inode, extents = known[key]
        blocks = {e.start + at: e.blkno + at for e in extents if e.written for at in range(e.length)}
        pages = (blocks.get(block) for block in range(-(-inode.size // BLOCK_SIZE)))
        contents = b"".join(bytes(BLOCK_SIZE) if page is None else cut.page("data", page) for page in pages)
        yield cut, inode, contents[: inode.size]


@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(6, 300)))
def test_a_closed_version_has_one_content_and_synced_data_survives(seed: int) -> None:
    check_program(seed, has_intent_log=False)


@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(2, 300)))
def test_a_replay_keeps_versions_and_synced_data(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(intent_log, "BLOCKS_MAX", 1)  # a small log is read faster
    check_program(seed, has_intent_log=True)


def check_program(seed: int, *, has_intent_log: bool) -> None:
    """Run a `Program` on two nodes by turns, and check its file after each power cut."""

    def scenario(world: World) -> tuple[dict[str, Image], Program]:
        world.has_intent_log = has_intent_log
        nodes = [Operations(host) for host in world.start(1, 1)]
        ino = new_file(nodes[0])
        base = world.storage.copy_volume()
        program = Program(world.storage.start_log(), ino, random.Random(seed))
        for step in range(150):
            node = nodes[step // 40 % 2]
            node.inside.call(program.step, node.files)
        assert any(node.files.intent_log.records for node in nodes) == has_intent_log
        return base, program

    run = simulate(scenario, seed)
    assert not run.failure, run.report()
    base, program = run.value
    for cut, inode, contents in found_after(cuts(base, program.log, seed, random_cuts=2), program.ino):
        program.check(cut, inode, contents)


@pytest.mark.parametrize(
    ("calls", "commits"),
    [
        pytest.param([], 0, id="plain"),
        pytest.param(["report"], 2, id="reported"),
        pytest.param(["set-id", "sync"], 1, id="set-id"),
        pytest.param(["set-id", "sync", "append", "sync"], 1, id="once-set-id"),
    ],
)
def test_power_cuts_while_a_new_file_is_overwritten(
    monkeypatch: pytest.MonkeyPatch, calls: list[str], commits: int
) -> None:
    """At first the file is only in the intent log.  A replay may end at any record, so an earlier one counts too."""

    def scenario(world: World) -> tuple[dict[str, Image], Program, int]:
        world.has_intent_log = True
        node = start(world)
        ino = node.make(b"file", OLD, mode=stat.S_IFREG | 0o666)
        before = node.files.transactions.commits
        node.inside.call(node.files.fsync, ino)
        base = world.storage.copy_volume()
        overwrites = ["last bytes", "write back", "new block", "sync", "overwrite", "last bytes", "sync"]
        program = Program(world.storage.start_log(), ino, random.Random(SEED), planned=overwrites + calls + overwrites)
        while program.planned:
            node.inside.call(program.step, node.files)
        counted = node.files.transactions.commits - before
        sync(node)
        return base, program, counted

    monkeypatch.setattr(intent_log, "BLOCKS_MAX", 1)
    run = simulate(scenario, SEED)
    assert not run.failure, run.report()
    base, program, counted = run.value
    for cut, inode, contents in found_after(cuts(base, program.log, SEED, random_cuts=2), program.ino):
        program.check(cut, inode, contents)
    assert counted == commits


@simulated
def test_logged_capabilities_of_a_new_file_are_cleared_on_disk_before_an_overwrite(world: World) -> None:
    world.has_intent_log = True
    node = start(world)
    ino = node.make(b"file", OLD, mode=stat.S_IFREG | 0o666)
    node.run(set_xattr, ino, CAPABILITIES, b"all", ROOT)
    node.inside.call(node.files.fsync, ino)
    assert node.files.intent_log.records == 1
    node.run(write, ino, 0, NEW, USER)
    assert is_open(committed(world, ino))
    assert not has_privileges(snapshot(world.volume()), ino, 2)


@simulated
def test_a_file_that_is_not_committed_is_overwritten_without_a_commit(world: World) -> None:
    node = start(world)
    ino = new_file(node)
    commits = node.files.transactions.commits
    for at in (BLOCK_SIZE, BLOCK_SIZE + 5):
        node.write(ino, at, NEW)
    assert node.files.transactions.commits == commits


@simulated
def test_a_version_is_committed_before_it_is_reported(world: World) -> None:
    """Otherwise a write after a crash would get the same number."""
    node = start(world)
    ino = new_file(node)
    node.write(ino, None, NEW)
    assert version_of(node, ino) == committed(world, ino).data_version


@simulated
def test_an_append_after_a_truncation_leaves_committed_zeros_alone(world: World) -> None:
    node = start(world)
    ino = new_file(node)
    node.write(ino, None, bytes(100))
    sync(node)
    node.run(set_size, ino, BLOCK_SIZE + 50, ROOT)
    node.run(finish_truncate, ino)
    node.write(ino, None, b"new")
    node.inside.call(node.files.dirty_data.write_back)
    volume = world.volume()
    assert read_data(volume, snapshot(volume), committed(world, ino), BLOCK_SIZE, 100) == bytes(100)


@simulated
def test_a_version_seen_open_by_a_lockless_reader_is_never_accepted(world: World) -> None:
    node = start(world)
    ino = new_file(node)
    node.write(ino, 0, NEW)
    sync(node)
    seen = committed(world, ino).data_version
    with pytest.raises(Stale):
        node.run(release, ino, 0, BLOCK_SIZE, seen)
    version = version_of(node, ino)
    assert version != seen
    node.run(release, ino, 0, BLOCK_SIZE, version)


def mark_as_open(batch: WriteBatch, ino: int) -> None:
    inode = batch.open(ino)
    inode.flags = InodeFlag.OPEN_VERSION
    batch.set(inode)


@simulated
def test_the_version_is_kept_if_the_kernel_module_released_blocks_under_it(world: World) -> None:
    node = start(world)
    ino = new_file(node)
    version = version_of(node, ino)
    node.run(release, ino, 0, BLOCK_SIZE, version)
    node.run(mark_as_open, ino)
    assert version_of(node, ino) == version
    node.run(stage, ino, 0, OLD, version)


@simulated
def test_a_hand_over_costs_the_writer_one_transaction(world: World) -> None:
    nodes = [Operations(host) for host in world.start(1, 1)]
    ino = new_file(nodes[0])
    nodes[0].write(ino, 0, NEW)
    assert nodes[1].contents(ino) == NEW
    before = sum(node.files.transactions.commits for node in nodes)
    for turn in range(6):
        writer, reader = nodes if turn % 3 else reversed(nodes)
        writer.write(ino, 0, bytes([turn]) * BLOCK_SIZE)
        assert reader.contents(ino) == bytes([turn]) * BLOCK_SIZE
    assert sum(node.files.transactions.commits for node in nodes) - before == 6


@pytest.mark.parametrize("fails_over", [False, True])
@simulated
def test_each_lock_grant_needs_a_new_version_once_the_kernel_module_has_joined(
    world: World, monkeypatch: pytest.MonkeyPatch, fails_over: bool
) -> None:
    """The kernel module reports a version even if it is open."""
    world.has_key = False
    leader, host = start_clients(world, 1, can_fence=False)
    node = Operations(host)
    ino = new_file(node)
    node.write(ino, 0, NEW)
    with monkeypatch.context() as patch:
        kernel_host = world.add_host()
        greeting_flags = Client._flags
        patch.setattr(Client, "_flags", lambda self: greeting_flags(self) & (-1 if self is node.inside.client else 3))
        kernel_host.mount()
    seen = Operations(kernel_host).run(WriteBatch.open, ino)
    if fails_over:
        kernel_host.unmount()
        crash_server(world, leader, host)
    node.write(ino, 0, OLD)
    found = committed(world, ino)
    assert found.data_version > seen.data_version
    assert found.data_seq > seen.data_seq


@simulated
def test_a_version_that_is_closed_on_disk_is_not_adopted(world: World) -> None:
    """A file with offline blocks counts as closed, whatever its flag says.  Staging them does not commit at once."""
    node = start(world)
    ino = new_file(node)
    node.write(ino, BLOCK_SIZE, OLD)
    version = version_of(node, ino)
    node.run(release, ino, BLOCK_SIZE, BLOCK_SIZE, version)
    node.run(mark_as_open, ino)
    sync(node)
    node.run(stage, ino, BLOCK_SIZE, OLD, version)
    node.write(ino, 0, NEW)
    assert committed(world, ino).data_version > version


@pytest.mark.parametrize("by", ["write", "truncate", "chmod", "chown"])
@simulated
def test_set_id_bits_are_cleared_on_disk_before_a_user_overwrites(world: World, by: str) -> None:
    node = start(world)
    ino = new_file(node)
    node.write(ino, 0, OLD)
    node.run(set_attributes, ino, NewAttributes(mode=0o4777), ROOT)
    sync(node)
    if by == "truncate":
        node.run(set_size, ino, 2 * BLOCK_SIZE, USER)
    elif by != "write":
        node.run(set_attributes, ino, NewAttributes(0o777) if by == "chmod" else NewAttributes(uid=1), ROOT)
    node.run(write, ino, 0, NEW, USER)
    assert stat.S_IMODE(committed(world, ino).mode) == 0o777


@simulated
def test_capabilities_removed_by_the_kernel_are_cleared_on_disk_before_an_overwrite(world: World) -> None:
    node = start(world)
    ino = new_file(node)
    node.write(ino, 0, OLD)
    node.run(set_xattr, ino, CAPABILITIES, b"all", ROOT)
    sync(node)
    node.run(remove_xattr, ino, CAPABILITIES, ROOT)
    node.run(write, ino, 0, NEW, USER)
    assert not has_privileges(snapshot(world.volume()), ino, 2)


@simulated
def test_versions_are_closed_when_idle_and_at_unmount(world: World) -> None:
    node = start(world)
    busy = new_file(node, b"busy")
    idle = new_file(node, b"idle")
    for written in ([busy, idle], [busy]):
        for ino in written:
            node.write(ino, 0, NEW)
        node.inside.call(node.files.close_idle_versions)
    sync(node)
    assert is_open(committed(world, busy))
    assert not is_open(committed(world, idle))
    node.host.unmount()
    assert committed(world, busy).flags == 0


@simulated
def test_readers_of_the_version_do_not_starve_a_writer(world: World) -> None:
    async def read_forever() -> None:
        while True:
            await reported_version(node.files, ino)
            await trio.lowlevel.checkpoint()

    node = start(world)
    ino = new_file(node)
    for _ in range(20):
        node.inside.start(read_forever)
    commits = node.files.transactions.commits
    for _ in range(5):
        node.write(ino, 0, NEW)
    assert node.files.transactions.commits - commits <= 5 * 4


@simulated
def test_a_file_changed_only_by_upkeep_is_not_counted_as_unsynced(world: World) -> None:
    node = start(world)
    files = node.files
    before, after, only_staged, closed = [new_file(node, name) for name in (b"a", b"b", b"c", b"d")]
    versions = {ino: version_of(node, ino) for ino in (before, after, only_staged)}
    node.write(closed, 0, NEW)
    sync(node)
    node.inside.call(lambda: files.close_idle_versions(every=True))
    node.run(set_xattr, before, b"user.x", b"", ROOT)
    for ino, version in versions.items():
        node.run(files.upkeep.run, release, ino, 0, BLOCK_SIZE, version)
        node.run(files.upkeep.run, stage, ino, 0, OLD, version)
    node.run(set_xattr, after, b"user.x", b"", ROOT)
    assert files.unsynced_inodes() == {before, after}
