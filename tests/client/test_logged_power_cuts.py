"""Power cuts on volumes with intent logs: at every write of the nodes, and at every write of the recovery.

The rules are those of `test_power_cuts.py`.  Most syncs write a record, and operations continue while they do.
"""

import itertools
import stat
from contextlib import suppress
from functools import partial

import pytest

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.acl import set_attribute
from scoutfs.files.caller import ROOT
from scoutfs.files.data.truncate import finish_truncate
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.data.zeroing import zero
from scoutfs.files.errors import NoSpace
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.namespace.create import create, create_unlinked
from scoutfs.format import intent_log as log_format
from scoutfs.format.intent_log import LogArea
from scoutfs.metadata.block_lists import ListNode, read_node
from scoutfs.metadata.shared_trees.watermarks import AllocatorWatermarks
from tests.budget import SEED, SOAK, budget, only_soak, soak
from tests.client.archive_trees import ArchiveTree
from tests.client.cut_checks import Checker, History
from tests.client.cut_scripts import (
    Recording,
    Script,
    Worker,
    administered,
    another_server,
    assert_usable,
    mount_leader,
    on_the_leader,
    one_node,
    record,
    two_nodes,
    work_eagerly,
)
from tests.client.file_trees import Action, Node, Tree
from tests.client.power_cuts import Cut, Flush, cuts
from tests.client.recovery import LogReader
from tests.world.clients import add_client
from tests.world.inside import Inside
from tests.world.operations import Operations
from tests.world.storage import DATA
from tests.world.world import World

pytestmark = pytest.mark.long

META_BLOCKS = 1 << 15
"""Size of a volume whose nodes get 255 free metadata blocks, and so have a log in every transaction."""
TINY = 3072
"""Size of a volume with a few hundred metadata blocks to spare."""


class BusyTree(ArchiveTree):
    """Tree with few files, whose blocks are often freed soon after they were written."""

    def _actions(self) -> list[Action]:
        if sum(stat.S_ISREG(node.mode) for node in self.nodes.values()) < 2:
            return [self.create]
        actions: list[Action] = [self.append] * 12 + [self.truncate] * 5 + [self.zero] * 3 + [self.unlink, self.move]
        actions += [self.set_xattr, self.set_xattr, self.set_tagged, self.remove_xattr, self.symlink]
        return [*actions, self.write, self.rename, self.preallocate, self.make_unlinked, self.close]


def check_all_cuts(recording: Recording, seed: int, kind: type[Tree]) -> Checker:
    """Check every cut of a recording, and mount a selection of the recovered volumes."""
    checker = Checker(recording.histories, sample=100, only_replays=not SOAK)
    for cut in cuts(recording.base, recording.log, seed, random_cuts=3):
        replays = checker.replays
        after = checker.check(cut)
        if checker.replays > replays and checker.replays % 20 == 5:
            assert_usable(after, checker.count, kind)
    print(f"{checker.count} cuts, {checker.replays} replays")
    return checker


@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(1, 20)))
@pytest.mark.parametrize(
    ("script", "kind", "steps"),
    [
        pytest.param(one_node, BusyTree, budget(60, 200), id="one_node"),
        pytest.param(two_nodes, ArchiveTree, budget(40, 160), id="two_nodes"),
        pytest.param(on_the_leader, BusyTree, budget(30, 160), id="on_the_leader"),
        pytest.param(another_server, Tree, budget(20, 160), id="another_server"),
    ],
)
def test_power_cuts(monkeypatch: pytest.MonkeyPatch, script: Script, kind: type[Tree], steps: int, seed: int) -> None:
    monkeypatch.setattr(log_format, "BLOCKS_MAX", 1 + seed % 2)
    if seed % 4 == 0:
        work_eagerly(monkeypatch)
    recording = record(script, seed, steps, kind, has_intent_log=True, meta_blocks=META_BLOCKS)
    assert check_all_cuts(recording, seed, kind).replays >= 5


@only_soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(1, 20)))
def test_power_cuts_while_the_volume_is_administered(seed: int) -> None:
    recording = record(administered, seed, 60, ArchiveTree, has_intent_log=True, meta_blocks=META_BLOCKS)
    assert check_all_cuts(recording, seed, ArchiveTree).replays >= 5


def start_worker(world: World, worker: Worker) -> Inside:
    """Mount a new client, let it create the worker's tree with one file, and return its node."""
    node = add_client(world).inside
    worker.do(node, worker.tree.begin)
    worker.do(node, partial(create_file, worker.tree))
    return node


async def create_file(tree: Tree, files: VolumeClient) -> None:
    ino = await files.new_ino(directory=False)
    name = b"%d" % ino
    await files.run(create, tree.root, name, ino, stat.S_IFREG | 0o644, ROOT)
    tree.nodes[ino] = Node(stat.S_IFREG | 0o644)
    tree.nodes[tree.root].names[name] = ino


async def set_xattr(tree: Tree, name: bytes, value: bytes, files: VolumeClient) -> None:
    """Set an attribute of a random inode."""
    ino = tree.random.choice(sorted(tree.nodes))
    await files.run(set_attribute, ino, name, value, ROOT)
    tree.nodes[ino].xattrs[name] = value


def sync_after(node: Inside, worker: Worker, *operations: Action) -> None:
    """Run operations, and sync after each."""
    for operation in operations:
        worker.do(node, operation)
        node.call(worker.sync, node)


def test_power_cuts_with_long_records_in_a_log_that_fills_up(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(world: World, workers: list[Worker], steps: int) -> None:
        mount_leader(world)
        worker = workers[0]
        node = start_worker(world, worker)
        for number in range(steps):
            sync_after(node, worker, partial(set_xattr, worker.tree, b"user.long", b"%d" % number * 24_000))
        assert node.files.transactions.commits == 1
        assert node.files.intent_log.records == steps - 1

    monkeypatch.setattr(log_format, "BLOCKS_MAX", 2)
    check_all_cuts(record(script, SEED, 7, Tree, has_intent_log=True), SEED, Tree)


def test_power_cuts_when_blocks_are_freed_while_their_record_waits_for_them() -> None:
    def script(world: World, workers: list[Worker], steps: int) -> None:
        mount_leader(world)
        worker = workers[0]
        tree = worker.tree
        node = start_worker(world, worker)
        [ino] = tree.nodes[tree.root].names.values()
        for size in (5000, 4096, 0):
            worker.do(node, tree.append)
            world.hosts[-1].adapter.delay_next("write", DATA, 0.1, "mount.scoutfs")
            writing = node.start(node.files.dirty_data.write_back)
            world.sleep(0.01)
            for _ in range(steps):
                worker.do(node, tree.append)
            syncing = node.start(worker.sync, node)
            world.sleep(0.01)
            worker.do(node, partial(tree.resize, ino=ino, size=size))
            node.call(node.files.run, finish_truncate, ino)
            writing.result()
            syncing.result()

    check_all_cuts(record(script, SEED, 6, Tree, has_intent_log=True), SEED, Tree)


# -- power cuts during the recovery ------------------------------------------------------------------------------------


def last_cuts_of_logs(recording: Recording, nodes: int = 1) -> list[Cut]:
    """Return a late cut of each period in which the same logs of `nodes` nodes have records.

    The logs are then at their longest.  If a commit follows, some of its blocks are on the device, whole or torn.
    """
    logs = LogReader()
    found: dict[frozenset[LogArea], Cut] = {}
    for cut in cuts(recording.base, recording.log, SEED, random_cuts=1):
        is_at_end = cut.place == len(recording.log)
        if is_at_end or (cut.kind == "random" and recording.log[cut.place] == Flush("meta")):
            areas = frozenset(area for area, count in zip(logs.areas(cut), logs.records(cut)) if count)
            if len(areas) == nodes:
                found[areas] = Cut(cut.place, cut.kind, cut.built())
    return list(found.values())


def check_recovery(recording: Recording, crash: Cut, sample: int) -> None:
    """Cut the power at every write of the recovery from a crash; the next recovery must always give the same trees.

    sample: see `Checker`
    """
    first = Checker(recording.histories, sample=1).check(crash)
    assert first.records
    unchanging = [History(name, [found.state]) for name, found in first.found.items()]
    checker = Checker(unchanging, sample, seed=1)
    for cut in cuts(crash.images, first.log, SEED, random_cuts=2):
        checker.check(cut)
    print(f"{checker.count} cuts, {checker.replays} replays")


@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(1, 20)))
def test_power_cuts_during_the_recovery_of_two_nodes(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Each log has data blocks that were allocated and freed, new inodes, search entries and totals."""

    def script(world: World, workers: list[Worker], steps: int) -> None:
        mount_leader(world)
        nodes = [start_worker(world, worker) for worker in workers[:2]]
        for node, worker in zip(nodes, workers):
            for _ in range(steps):
                worker.do(node, worker.tree.step)
            worker.do(node, partial(create_file, worker.tree))
            node.call(node.files.sync)
        for node, worker in zip(nodes, workers):
            tree = worker.tree
            tagged = partial(set_xattr, tree, b"scoutfs.srch.totl.t.1.2.3", b"7")
            append = partial(append_blocks, tree, 2)
            sync_after(node, worker, append, partial(create_file, tree), tagged, partial(write_and_delete, tree))
        commits = [node.start(node.files.sync) for node in nodes]
        for commit in commits:
            commit.result()

    monkeypatch.setattr(log_format, "BLOCKS_MAX", 2)
    recording = record(script, seed, budget(0, 40), Tree, has_intent_log=True, meta_blocks=META_BLOCKS)
    check_recovery(recording, last_cuts_of_logs(recording, nodes=2)[-1], sample=budget(10, 2))


async def write_and_delete(tree: Tree, files: VolumeClient) -> None:
    """Write a file that is no part of the tree, sync it, and delete it."""
    ino = await files.new_ino(directory=False)
    await files.run(create_unlinked, tree.root, ino, 0o600, ROOT)
    files.keep_inode(ino)
    await files.run(write, ino, 0, b"data" * 3000, ROOT)
    await files.fsync(ino)
    files.drop_inode(ino, unlinked=True)
    await files.finish_deletions()


def test_an_interrupted_commit_or_replay_leaves_the_log_intact(monkeypatch: pytest.MonkeyPatch) -> None:
    """The allocator takes the lowest blocks of its list first.  On a fragmented volume, those may be the log's."""

    def script(world: World, workers: list[Worker], steps: int) -> None:
        mount_leader(world)
        node = start_worker(world, workers[0])
        node.call(workers[0].sync, node)
        transaction = node.files.transactions.current
        entries = node.call(read_node, transaction.allocator.writer, transaction.allocator.avail.ref).blknos
        assert node.call(transaction.find_log).blknos == (min(entries),)
        node.call(node.files.sync)

    add = ListNode.add
    monkeypatch.setattr(ListNode, "add", lambda node, blknos: add(node, blknos[::-1]))
    monkeypatch.setattr(log_format, "BLOCKS_MAX", 1)
    recording = record(script, SEED, 0, Tree, has_intent_log=True)
    check_all_cuts(recording, SEED, Tree)
    check_recovery(recording, last_cuts_of_logs(recording)[-1], sample=20)


def test_power_cuts_during_the_recovery_of_a_full_and_fragmented_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(world: World, workers: list[Worker], steps: int) -> None:
        mount_leader(world)
        worker = workers[0]
        node = start_worker(world, worker)
        filler = Operations(world.hosts[-1])
        ino = filler.make(b"filler")
        with suppress(NoSpace):
            while True:
                filler.run(preallocate, ino, 0, 1 << 30, ROOT)
        for hole in range(steps):
            filler.run(zero, ino, 2 * hole * BLOCK_SIZE, BLOCK_SIZE, ROOT)
        node.call(node.files.sync)
        for _ in range(steps // 20):
            sync_after(node, worker, partial(append_blocks, worker.tree, 20))
        with pytest.raises(NoSpace):
            filler.write(ino, 0, b"x")
        for hole in range(steps):
            filler.run(zero, ino, (2 * hole + 1) * BLOCK_SIZE, BLOCK_SIZE, ROOT)
            if hole % 100 == 0:
                sync_after(node, worker, worker.tree.chmod_root)

    monkeypatch.setattr(log_format, "BLOCKS_MAX", 2)
    steps = budget(200, 2000) // 20 * 20
    recording = record(script, SEED, steps, Tree, has_intent_log=True, meta_blocks=META_BLOCKS, data_blocks=1 << 13)
    for crash in last_cuts_of_logs(recording):
        check_recovery(recording, crash, sample=20)


async def append_blocks(tree: Tree, count: int, files: VolumeClient) -> None:
    """Append blocks to the newest file of a tree."""
    ino = max(ino for ino, node in tree.nodes.items() if stat.S_ISREG(node.mode))
    data = tree.random.randbytes(count * BLOCK_SIZE)
    while data:
        written = await files.run(write, ino, None, data, ROOT)
        tree.nodes[ino].contents += data[: written.length]
        data = data[written.length :]
        tree.between()


@soak
def test_a_replay_has_enough_blocks_for_a_transaction_at_its_limit() -> None:
    """The node has the shortest free list that has room for a log, and it changes all leaves of a large log tree."""

    def script(world: World, workers: list[Worker], steps: int) -> None:
        # Like a server of 0.3.0, this one does not lengthen the list as the log tree grows.
        AllocatorWatermarks.client_refill = lambda self, leaves: (self.client_low, self.client)
        mount_leader(world)
        worker = workers[0]
        tree = worker.tree
        node = start_worker(world, worker)
        transactions = node.files.transactions
        for _ in range(60):
            worker.do(node, partial(create_file, tree))
        has_records = False
        while steps:
            commits = transactions.commits
            worker.do(node, partial(set_xattr, tree, b"user.long", tree.random.randbytes(60_000)))
            if has_records and transactions.commits > commits:
                steps -= 1  # the operation found too few blocks left in the transaction
            commits = transactions.commits
            node.call(worker.sync, node)
            has_records = transactions.commits == commits
            assert len(worker.history.ended) < 1000, "no transaction with records reaches its limit"

    recording = record(script, SEED, budget(1, 5), Tree, has_intent_log=True)
    crashes = last_cuts_of_logs(recording)
    for crash in budget(crashes[-2:-1], crashes):
        check_recovery(recording, crash, sample=1000)


@only_soak
def test_a_replay_works_on_a_volume_that_is_out_of_metadata_blocks() -> None:
    def script(world: World, workers: list[Worker], steps: int) -> None:
        mount_leader(world)
        node = start_worker(world, workers[0])
        filler = Operations(world.hosts[-1])
        names = (b"%d" % number for number in itertools.count())
        for number in range(steps):
            # Merges return blocks, so the volume does not stay full by itself.
            with suppress(NoSpace):
                for name in names:
                    filler.run(set_attribute, filler.make(name), b"user.long", bytes(60_000), ROOT)
            records = node.files.intent_log.records
            filler.remove(b"%d" % number)
            node.call(node.files.finish_deletions)
            node.call(workers[0].sync, node)
            if node.files.intent_log.records > records and node.files.transactions.current.low:
                return
        raise AssertionError("no record was written while the volume was full")

    recording = record(script, SEED, 30, Tree, has_intent_log=True, meta_blocks=TINY)
    check_recovery(recording, last_cuts_of_logs(recording)[-1], sample=1000)
