"""The number of commits that syncs and idle nodes cost the server (spec 07 §3.9)."""

import itertools

import pytest

from scoutfs.client.volume.transactions import COMMIT_INTERVAL
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import preallocate
from scoutfs.files.errors import NoSpace
from scoutfs.files.inode import read_inode
from scoutfs.format.block import LARGE_BLOCK_SIZE, META_START_BLKNO
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.metadata.stable_seq import read_stable_seq
from scoutfs.server import service
from tests.client.power_cuts import Write
from tests.memory_volume import snapshot
from tests.world import steps
from tests.world.clients import crash_server, grow, start_clients
from tests.world.operations import Operations
from tests.world.world import World, simulated


def superblock_writes(world: World) -> int:
    return int(world.volume().super.raw.hdr.seq)


@simulated
def test_a_sync_on_a_follower_takes_one_server_commit(world: World) -> None:
    _, host = start_clients(world, 1)
    node = Operations(host)
    ino = node.make(b"file")
    node.inside.call(node.files.sync)
    before = superblock_writes(world)
    for _ in range(10):
        node.write(ino, None, bytes(4096))
        node.inside.call(node.files.sync, ino)
    node.inside.call(node.files.transactions.wait_open)
    # The server also advances the generation every two seconds.
    assert superblock_writes(world) - before in (10, 11)
    steps.finish(world)


def metadata_written_in(world: World, seconds: float) -> int:
    """Let time pass, and return the number of writes to metadata blocks.  Quorum blocks do not count."""
    log = world.storage.start_log()
    world.sleep(seconds)
    writes = [entry for entry in log if isinstance(entry, Write) and entry.device == "meta"]
    return sum(write.offset >= META_START_BLKNO * LARGE_BLOCK_SIZE for write in writes)


@pytest.mark.parametrize("server_asks", [True, False])
@simulated
def test_idle_nodes_write_no_metadata_unless_the_server_needs_it(
    world: World, monkeypatch: pytest.MonkeyPatch, server_asks: bool
) -> None:
    if not server_asks:
        monkeypatch.setattr(service, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.COMMITS)
    nodes = [Operations(host) for host in world.start(1, 1)]
    for number, node in enumerate(nodes):
        node.make(b"%d" % number, b"contents")
    world.sleep(2.5 * COMMIT_INTERVAL)
    assert (metadata_written_in(world, 2 * COMMIT_INTERVAL) == 0) == server_asks
    for node in nodes:
        assert world.now - node.files.transactions.committed_at < COMMIT_INTERVAL + 1, "monitoring would raise an alert"


@pytest.mark.parametrize("fails_over", [False, True])
@simulated
def test_an_idle_node_does_not_hide_the_changes_of_others(world: World, fails_over: bool) -> None:
    leader, idle, busy = start_clients(world, 2)
    idle.inside.call(idle.inside.files.transactions.wait_open)
    node = Operations(busy)
    node.inside.call(node.files.commit)  # the next transaction is newer than that of the idle node
    ino = node.make(b"file")
    seq = node.run(WriteBatch.open, ino).meta_seq
    node.inside.call(node.files.sync)
    assert read_stable_seq(world.volume()) < seq
    if fails_over:
        crash_server(world, leader, idle, busy)
    world.sleep(COMMIT_INTERVAL + 1)
    assert read_stable_seq(world.volume()) >= seq


@simulated
def test_idle_nodes_merge_the_log_tree_of_a_node_that_has_left(world: World) -> None:
    _, idle, leaving = start_clients(world, 2)
    Operations(leaving).make(b"file")
    leaving.inside.call(leaving.inside.files.sync)
    idle.inside.call(idle.inside.files.commit)
    before = world.volume().super.raw.fs_root
    leaving.unmount()
    world.wait_until(lambda: world.volume().super.raw.fs_root != before, "the merge", 4 * COMMIT_INTERVAL)


async def fill(files: VolumeClient, ino: int) -> None:
    for offset in itertools.count(0, 1 << 20):
        await files.run(preallocate, ino, offset, 1 << 20, ROOT, keep_size=False)


@simulated
def test_an_idle_node_on_a_full_volume_notices_new_space(world: World) -> None:
    leader, host = start_clients(world, 1, data_blocks=4096)
    transactions = host.inside.files.transactions
    node = Operations(host)
    with pytest.raises(NoSpace):
        node.inside.call(fill, node.files, node.make(b"file"))
    node.inside.call(node.files.sync)
    host.inside.call(transactions.wait_open)
    assert transactions.writable_data_blocks is not None
    grow(world, leader, data_factor=1024)
    world.wait_until(lambda: transactions.writable_data_blocks is None, "the new space", COMMIT_INTERVAL + 1)


@simulated
def test_changes_are_committed_in_time_without_a_sync(world: World) -> None:
    """The node is alone, so that only its own timer can cause the commit."""
    [host] = world.start(1)
    node = Operations(host)
    world.sleep(1.5 * COMMIT_INTERVAL)
    ino = node.make(b"file")
    world.sleep(COMMIT_INTERVAL)
    assert read_inode(snapshot(world.volume()), ino, 2) is not None


@pytest.mark.parametrize("delay", [1, 6])
@simulated
def test_an_unsynced_change_reaches_the_index_within_one_interval(world: World, delay: int) -> None:
    """The wait for the writer's commit and the wait for the renewal of the idle node's transaction must not add up."""
    _, idle, busy = start_clients(world, 2)
    idle.inside.call(idle.inside.files.transactions.wait_open)
    world.sleep(delay)
    node = Operations(busy)
    node.inside.call(node.files.commit)
    seq = node.run(WriteBatch.open, node.make(b"file")).meta_seq
    world.sleep(COMMIT_INTERVAL + 1)
    assert read_stable_seq(world.volume()) >= seq
