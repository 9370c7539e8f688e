"""Volumes with the sizes that mkfs chooses for small devices, from empty to full."""

import itertools
from typing import Any

import pytest
import trio

from scoutfs.client.volume.transaction import NodeTransaction
from scoutfs.client.volume.transactions import RETRY_PAUSE
from scoutfs.files.acl import set_attribute
from scoutfs.files.caller import ROOT
from scoutfs.files.errors import NoSpace
from scoutfs.metadata.capacity import available_blocks, usable_blocks
from scoutfs.metadata.free_space import read_statfs
from scoutfs.metadata.shared_trees import client_space
from scoutfs.metadata.shared_trees.watermarks import AllocatorWatermarks
from scoutfs.storage.creation import single_device_split
from tests.budget import budget, soak
from tests.client.test_many_nodes import GIB, fill_volume
from tests.world import steps
from tests.world.commands import start_repair
from tests.world.machine import Machine
from tests.world.operations import AsyncOperations, Operations
from tests.world.storage import META
from tests.world.system_calls import SystemCalls
from tests.world.test_intent_log import REPLAYED, after_a_crash, area_of, commits, contents, fsync, records
from tests.world.world import World, simulated

LOG_BLOCKS = 32
"""Size of a complete intent log (spec 07 §13.1)."""


def start(world: World, device_size: int, members: int, clients: int = 0) -> list[Machine]:
    world.has_intent_log = True
    # The world has two devices, and each scenario runs in a process of its own.
    of_volume = AllocatorWatermarks.of_volume
    AllocatorWatermarks.of_volume = lambda *sizes, single_device: of_volume(*sizes, single_device=True)
    split = single_device_split(device_size)
    return world.start(members, clients, meta_blocks=split >> 16, data_blocks=(device_size - split) >> 12)


def next_log_blocks(host: Machine) -> int:
    """Commit, and return the size of the next transaction's log."""
    host.inside.call(host.inside.files.commit)
    host.inside.call(host.inside.files.transactions.wait_open)
    return len(area_of(host).blknos)


def percent_used(world: World) -> float:
    found = read_statfs(world.volume())
    total = found.total_meta_blocks
    return 100 - 100 * available_blocks(total, found.free_meta_blocks) / usable_blocks(total)


async def add_metadata(node: AsyncOperations, name: bytes, attributes: int) -> None:
    """Create a file with attributes that take at least one block each."""
    ino = await node.make(name)
    for number in range(attributes):
        await node.files.run(set_attribute, ino, b"user.%d" % number, bytes(60_000), ROOT)


def fill_metadata(world: World, host: Machine) -> None:
    """Create the files 0, 1 and so on, until no merge makes room for more."""
    for number in itertools.count():
        try:
            host.inside.call(add_metadata, Operations(host).asynchronous, b"%d" % number, 50)
        except NoSpace:
            world.sleep(30)
            if host.inside.files.transactions.current.low:
                return


@pytest.mark.parametrize("role", ["client", "leader"])
@simulated
def test_a_refused_node_causes_the_merge_that_frees_the_metadata_of_deleted_files(world: World, role: str) -> None:
    leader, client, late = world.create(1, 2, meta_blocks=4096)
    for host in leader, client:
        host.mount(steps.AUTO)
    needed = AllocatorWatermarks.of_volume(4096, world.volume().super.total_data_blocks).needed_to_join(3)
    writer = leader if role == "leader" else client
    names: list[str] = []
    numbers = itertools.count()
    while server_free(world) >= needed:  # again if a merge was due anyway, and has freed the deleted files
        while server_free(world) > needed - 50:
            names.append(str(next(numbers)))
            writer.inside.call(add_metadata, Operations(writer).asynchronous, names[-1].encode(), 50)
            writer.inside.call(writer.inside.files.commit)
            world.sleep(15)
        for _ in range(3):
            writer.run(SystemCalls.unlink, names.pop(0))
        world.sleep(60)
    late.cut()  # so that the mount command returns before the refusal, and the node keeps asking
    assert late.start_mount().wait()
    late.heal()
    transactions = late.inside.files.transactions
    world.wait_until(lambda: transactions.is_refused, "the refusal")
    world.wait_until(lambda: not transactions.is_refused, "the admission", 3 * RETRY_PAUSE)
    late.run(SystemCalls.write_file, "admitted", b"")
    steps.unmount(world, leader, client, late)
    world.check()


@simulated
def test_full_metadata_starts_a_merge_only_if_there_is_something_to_merge(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def server_commits() -> int:
        return leader.server.commits.stable.raw.hdr.seq

    interval = 2.0
    monkeypatch.setattr("scoutfs.client.volume.transactions.COMMIT_INTERVAL", interval)
    leader, client = world.start(1, 1)
    client.run(SystemCalls.write_file, "file", b"")
    merged = leader.server.commits.stable.raw.fs_root.ref.seq
    monkeypatch.setattr(client_space, "_has_only_repair_room", lambda volume: True)
    client.run(SystemCalls.unlink, "file")
    world.sleep(5 * interval)
    assert all(host.inside.files.transactions.is_out_of_metadata for host in world.hosts)
    assert leader.server.commits.stable.raw.fs_root.ref.seq != merged
    before = server_commits()
    world.sleep(2 * interval)
    assert server_commits() - before <= 2 * len(world.hosts)


def server_free(world: World) -> int:
    """Return the number of free metadata blocks that no node holds."""
    return sum(allocator.total_len for allocator in world.volume().read_super().raw.meta_alloc)


@simulated
def test_eight_nodes_on_1_gib_have_a_complete_log_in_every_transaction(world: World) -> None:
    hosts = start(world, GIB, 3, 5)
    for host in [*hosts, *[hosts[-1]] * 20]:
        host.run(SystemCalls.write_file, f"{host.nr}-{commits(host)}", b"data")
        assert next_log_blocks(host) == LOG_BLOCKS
    steps.finish(world)


@simulated
def test_a_log_with_more_allocations_than_the_free_list_has_blocks_is_replayed(world: World) -> None:
    leader, client = start(world, GIB, 1, 1)
    node = Operations(client)
    node.make(b"first")
    next_log_blocks(client)
    before = commits(client)
    files = {}
    for number in range(2 * node.files.transactions.current.allocator.room):
        name = b"%d" % number
        files[name] = node.make(name, name)
        fsync(node, files[name])
    assert commits(client) == before
    client.power_off()
    rescued = after_a_crash(world)
    assert all(contents(rescued, ino) == name for name, ino in files.items())
    assert len(leader.start(SystemCalls.listdir, "").result(60.0)) == len(files) + 1
    world.check()


@simulated
def test_transactions_stay_large_while_the_log_tree_grows(world: World) -> None:
    [host] = start(world, 10 * GIB, 1)
    node = Operations(host)
    host.inside.call(add_metadata, node.asynchronous, b"large", 150)
    next_log_blocks(host)
    before = commits(host)
    for number in range(100):
        node.make(b"%d" % number)
    assert commits(host) - before <= 1


@pytest.mark.long
@simulated
def test_three_writers_on_the_least_metadata_have_large_transactions(world: World) -> None:
    def create(calls: SystemCalls, directory: str) -> None:
        calls.mkdir(directory)
        for number in range(150):
            calls.write_file(f"{directory}/{number}", b"")
            calls.xattr(f"{directory}/{number}", "setxattr", b"user.a", bytes(30_000))

    world.has_intent_log = True
    hosts = world.start(3, meta_blocks=4096)
    for job in [host.start(create, f"d{host.nr}") for host in hosts]:
        job.result(600.0)
    assert sum(map(commits, hosts)) < 30


@pytest.mark.long
@simulated
def test_transactions_stay_large_if_the_list_does_not_cover_the_log_tree(world: World) -> None:
    async def burst(node: AsyncOperations) -> None:
        for number in range(600):
            await add_metadata(node, b"%d" % number, 1)

    def measured(transaction: NodeTransaction, cache: Any) -> None:
        room, estimate = transaction.allocator.room, transaction.blocks_needed(cache)
        prepare(transaction, cache)
        assert room - transaction.allocator.room <= estimate

    prepare = NodeTransaction.prepare
    NodeTransaction.prepare = measured
    world.has_intent_log = True
    [host] = world.start(1, meta_blocks=4096)
    host.inside.call(burst, Operations(host).asynchronous)
    assert commits(host) < 15


@simulated
def test_a_commit_that_splits_every_leaf_stays_within_its_estimate(world: World) -> None:
    """A commit or a replay that runs out of blocks can never succeed."""

    async def work(node: AsyncOperations) -> tuple[int, int]:
        files = node.files
        inos = [await node.make(b"%d" % number) for number in range(1000)]
        for ino in inos:
            await files.run(set_attribute, ino, b"user.first", bytes(3000), ROOT)
        await files.commit()
        for ino in inos[::16]:
            await files.run(set_attribute, ino, b"user.second", bytes(4000), ROOT)
        transaction = files.transactions.current
        room, estimate = transaction.allocator.room, transaction.blocks_needed(files._cache)
        await files.commit()
        return room - transaction.allocator.room, estimate

    [host] = start(world, 20 * GIB, 1)
    used, estimate = host.inside.call(work, Operations(host).asynchronous)
    assert 100 < used <= estimate


@simulated
def test_a_small_file_takes_about_the_metadata_that_mkfs_counts(world: World) -> None:
    async def create(node: AsyncOperations) -> None:
        for number in range(2000):
            await node.make(b"file-%07d.txt" % number, b"x")
        await node.files.sync()

    [host] = start(world, 20 * GIB, 1)
    steps.write(host, "first")
    next_log_blocks(host)
    before = read_statfs(world.volume()).free_files
    host.inside.call(create, Operations(host).asynchronous)
    assert 1400 < before - read_statfs(world.volume()).free_files <= 2000


@simulated
def test_a_writer_that_outruns_the_merges_leaves_room_for_them(world: World) -> None:
    async def fill(node: AsyncOperations) -> None:
        for number in itertools.count():
            await add_metadata(node, b"%d" % number, 50)

    world.has_intent_log = True
    [host] = world.start(1, meta_blocks=10_000)
    with pytest.raises(NoSpace):
        host.inside.call(fill, Operations(host).asynchronous)
    world.sleep(30)
    assert not steps.count_in_logs("merging log trees failed", host)
    assert host.server.commits.stable.raw.fs_root.height > 1


@simulated
def test_a_create_on_full_metadata_does_not_wait_for_a_backlog_of_deletions(world: World) -> None:
    """It holds the lock of its directory, so programs on all hosts would wait too."""
    [host] = start(world, GIB, 1)
    node = Operations(host)
    node.make(b"first")
    client_space._has_only_repair_room = lambda volume: True
    next_log_blocks(host)
    node.files.worker.finish_deletions = lambda timeout: trio.sleep(30)
    began = world.scheduler.now
    with pytest.raises(NoSpace):
        node.make(b"second")
    assert world.scheduler.now - began < 5


@soak
@pytest.mark.parametrize("full", budget(["data"], ["data", "metadata"]))
@simulated
def test_a_full_volume_is_replayed_repaired_and_emptied(world: World, full: str) -> None:
    leader, client = start(world, GIB, 1, 1)
    steps.write(client, "doomed", b"")
    if full == "data":
        leader.inside.call(fill_volume, Operations(leader).asynchronous, b"0")
    else:
        fill_metadata(world, leader)
        assert percent_used(world) > 95

    node = Operations(client)
    assert next_log_blocks(client) == LOG_BLOCKS
    before = records(client)
    node.remove(b"doomed")
    fsync(node, 1)
    assert records(client) == before + 1
    client.power_off()
    names = leader.run(SystemCalls.listdir, "")
    assert "doomed" not in names
    assert steps.count_in_logs(REPLAYED, leader) == 1

    steps.unmount(world, leader)
    world.storage.images[META].write(world.volume().super.raw.meta_alloc[0].root.ref.blkno << 16, b"damage")
    assert start_repair(world.add_host(), "--offline").result() == 1
    steps.mount_all(leader)
    assert leader.run(SystemCalls.listdir, "") == names

    for name in names[:8]:
        Operations(leader).remove(name.encode())
    world.sleep(60)
    steps.write(leader, "new", bytes(1 << 20))
    world.check()
