"""Nodes that change one volume through a server, and through other servers after a failover."""

import mmap
import os
import weakref
from collections.abc import Callable
from unittest import mock

import pytest
import trio

from scoutfs.client.background.worker import ORPHAN_SCAN_DEFAULT_MS
from scoutfs.client.volume.transactions import COMMIT_INTERVAL
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import remove_attribute, set_attribute
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extent_map import read_map
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.inode import read_inode
from scoutfs.files.namespace.linking import link, unlink
from scoutfs.files.namespace.rename import Names
from scoutfs.files.store import CommitNeeded, inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.member.orders import Order, Verb
from scoutfs.metadata.snapshot import Roots
from tests.client.renames import run_rename
from tests.world import steps
from tests.world.machine import Machine
from tests.world.operations import ROOT_INO, Operations
from tests.world.storage import DATA
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


def start(world: World, count: int) -> list[Operations]:
    """Start a leader and `count - 1` clients."""
    return [Operations(host) for host in world.start(1, count - 1)]


def sync(node: Operations) -> None:
    """Commit all changes, and wait for the next transaction."""
    node.inside.call(node.files.sync)
    node.inside.call(node.files.transactions.wait_open)


def append(calls: SystemCalls, path: str, data: bytes) -> None:
    with calls.opened(path, os.O_WRONLY | os.O_APPEND) as file:
        calls.write(file, 0, data)


@simulated
def test_a_node_reads_the_writes_of_another(world: World) -> None:
    one, other = world.start(1, 1)
    one.run(SystemCalls.write_file, "file", b"contents" * 2000)
    assert steps.read(other, "file") == b"contents" * 2000
    other.run(append, "file", b"more")
    assert steps.read(one, "file") == b"contents" * 2000 + b"more"
    assert one.run(SystemCalls.listdir, "") == other.run(SystemCalls.listdir, "") == ["file"]
    steps.finish(world)


@simulated
def test_write_back_during_a_revocation_is_visible_to_the_next_holder(world: World) -> None:
    """Linux does not report a store to a mapping until it writes back the page."""
    one, other = world.start(1, 1)
    one.run(SystemCalls.write_file, "file", b"old")
    shell = one.shell()
    file = shell.call("open", "file", os.O_RDWR)
    shell.call("access_mapping", file, 2, ord("e"))
    assert steps.read(other, "file") == b"ole"


@simulated
def test_items_from_before_a_revocation_do_not_hide_later_changes(world: World) -> None:
    """New roots replace committed items too, but not if the node commits while it fetches them."""
    one, other = start(world, 2)
    ino = one.make(b"file")
    other.run(set_attributes, ino, NewAttributes(mode=0o604), ROOT)
    fetch = one.files._roots._fetch

    async def fetch_beside_a_commit() -> Roots:
        await one.files.transactions.wait_open()
        await one.files.transactions.commit()
        return await fetch()

    one.files._roots._fetch = fetch_beside_a_commit
    assert one.inode(ino).mode & 0o777 == 0o604


@simulated
def test_operations_that_need_not_wait_do_not_suspend(world: World) -> None:
    one, other = start(world, 2)
    ino = one.make(b"file", b"contents")
    # A write may use so much of the node's share of a small volume that a commit is due.
    sync(one)
    lock = inode_request(ino >> 10, LockMode.READ)

    def try_get_mode(files: VolumeClient) -> int:
        """Return the mode without blocking.  Raises WouldBlock."""
        return files.try_ask(lock, read_inode, ino, 2).mode & 0o777

    def try_set_mode(files: VolumeClient, mode: int) -> int:
        """Change the mode without blocking, and return the new one.  Raises WouldBlock."""
        return files.try_run(set_attributes, ino, NewAttributes(mode=mode), ROOT).mode & 0o777

    def get_mode(node: Operations) -> int:
        return node.inside.call(try_get_mode, node.files)

    def set_mode(node: Operations, mode: int) -> int:
        return node.inside.call(try_set_mode, node.files, mode)

    async def check_mutex_and_commit(files: VolumeClient) -> None:
        async with files.transactions._mutex.lock():
            with pytest.raises(trio.WouldBlock):
                try_get_mode(files)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(files.sync)
            while files.transactions.is_open:
                await trio.sleep(0)
            with pytest.raises(trio.WouldBlock):
                try_set_mode(files, 0o600)

    assert set_mode(one, 0o600) == get_mode(one) == 0o600
    with pytest.raises(trio.WouldBlock):
        get_mode(other)
    with pytest.raises(trio.WouldBlock):
        set_mode(other, 0o644)
    other.inode(ino)
    assert get_mode(other) == get_mode(one) == 0o600
    with pytest.raises(trio.WouldBlock):
        set_mode(one, 0o644)
    assert one.run(set_attributes, ino, NewAttributes(mode=0o644), ROOT).mode & 0o777 == get_mode(one) == 0o644
    with pytest.raises(trio.WouldBlock):
        get_mode(other)
    one.inside.call(check_mutex_and_commit, one.files)
    assert get_mode(one) == 0o644
    steps.finish(world)


@simulated
def test_an_operation_that_waits_keeps_no_memory_of_its_last_attempt(world: World) -> None:
    """A write from the spool loads its data in each attempt, and thousands of them may be waiting."""
    (one,) = start(world, 1)
    transactions = one.files.transactions
    commit = transactions.commit
    loaded: list[weakref.ref[memoryview]] = []
    kept = []

    def operation(batch: object) -> None:
        data = memoryview(bytes(100))
        loaded.append(weakref.ref(data))
        if len(loaded) == 1:
            raise CommitNeeded

    async def look_and_commit() -> None:
        kept.extend(each() is not None for each in loaded)
        await commit()

    with mock.patch.object(transactions, "commit", look_and_commit):
        one.run(operation)
    assert kept == [False]
    steps.finish(world)


@simulated
def test_a_sync_without_changes_does_not_commit(world: World) -> None:
    [node] = start(world, 1)
    transactions = node.files.transactions
    ino = node.make(b"file", b"x" * 8192)
    sync(node)
    commits = transactions.commits
    for _ in range(20):
        sync(node)
    # A commit may have been due in any case.
    assert transactions.commits <= commits + 1
    for _ in range(3):
        node.write(ino, 0, b"y" * 4096)
        before = transactions.commits
        node.inside.call(node.files.sync)
        assert transactions.commits > before
    steps.finish(world)


@pytest.mark.parametrize("has_changes", [False, True])
@simulated
def test_only_a_commit_with_changes_needs_its_response(
    world: World, monkeypatch: pytest.MonkeyPatch, has_changes: bool
) -> None:
    _, node = start(world, 2)
    transactions = node.files.transactions
    sent = trio.Event()

    async def never_answered(*_: object) -> None:
        sent.set()
        await trio.sleep_forever()

    node.inside.call(transactions.wait_open)
    if has_changes:
        node.make(b"file")
    monkeypatch.setattr(transactions._server, "ask", never_answered)
    node.inside.call(transactions.want_commit)
    node.inside.call(sent.wait)
    assert transactions.has_nothing_to_lose != has_changes


@simulated
def test_fsync_commits_only_changed_inodes(world: World) -> None:
    [node] = start(world, 1)
    files = node.files
    file, other = node.make(b"file", b"x"), node.make(b"other", b"x")
    sync(node)

    def commits(ino: int) -> bool:
        node.inside.call(files.transactions.wait_open)
        before = files.transactions.commits
        node.inside.call(files.sync, ino)
        return files.transactions.commits > before

    assert not commits(file)
    for change in (
        lambda: node.write(file, 0, b"y"),
        lambda: node.run(set_attributes, file, NewAttributes(mode=0o600), ROOT),
        lambda: node.run(set_attribute, file, b"user.a", b"v", ROOT),
        lambda: node.inside.call(run_rename, files, Names(ROOT_INO, b"file", ROOT_INO, b"renamed"), 0),
        lambda: node.run(link, file, ROOT_INO, b"second"),
        lambda: node.run(unlink, ROOT_INO, b"second"),
    ):
        change()
        assert not commits(other)
        assert commits(file)
    node.make(b"new", b"")
    assert commits(ROOT_INO)
    steps.finish(world)


@simulated
def test_blocks_are_not_reused_while_they_are_read(world: World) -> None:
    [node] = start(world, 1)
    ino = node.make(b"file", b"x" * 4096)
    sync(node)
    node.host.adapter.delay_next("read", DATA, 1.0, "mount.scoutfs")
    reading = node.inside.start(node.asynchronous.contents, ino)
    world.sleep(0.1)
    node.run(set_size, ino, 0, ROOT)
    assert node.run(finish_truncate, ino)
    syncing = node.inside.start(node.files.sync)
    world.sleep(0.5)
    assert not reading.has_ended
    assert not syncing.has_ended
    reading.result()
    syncing.result()


@simulated
def test_blocks_freed_during_a_read_are_not_returned(world: World) -> None:
    """Data that was only in memory is never written, and the device has other data in its blocks."""
    [node] = start(world, 1)
    files = node.files
    one, other = node.make(b"one", b"x" * 8192), node.make(b"other", b"y" * 8192)

    async def read_during_truncation(ino: int, truncated: int) -> bytes | None:
        """Read the file `ino`, and truncate the file `truncated` as soon as the extents are known."""
        buffer = mmap.mmap(-1, 8192)
        async with files.locked(inode_request(ino >> 10, LockMode.READ)) as held:
            found = await held.ask(read_map, ino, files.total_data_blocks, 0, 1)
            await files.run(set_size, truncated, 4096, ROOT)
            await files.run(finish_truncate, truncated)
            return buffer[:] if await held.read_blocks(found.pieces(0, 1), memoryview(buffer)) else None

    assert node.inside.call(read_during_truncation, other, one) == b"y" * 8192
    assert node.inside.call(read_during_truncation, other, other) is None
    steps.finish(world)


@simulated
def test_blocks_moved_during_a_read_are_not_returned(world: World) -> None:
    """The other file may have overwritten them by the time that the device is read."""
    [node] = start(world, 1)
    files = node.files
    source, target = node.make(b"source", b"x" * 4096), node.make(b"target", b"")

    async def read_during_move() -> bool:
        async with files.locked(inode_request(source >> 10, LockMode.READ)) as held:
            found = await held.ask(read_map, source, files.total_data_blocks, 0, 0)
            await files.run(move_blocks, Move(source, 0, 4096, target, 0))
            return await held.read_blocks(found.pieces(0, 0), memoryview(mmap.mmap(-1, 4096)))

    assert not node.inside.call(read_during_move)
    steps.finish(world)


@simulated
def test_concurrent_writes_of_the_same_files(world: World) -> None:
    """Spec 05 §9.2: appends do not overlap, and each name exists once."""
    hosts = world.start(1, 2)
    hosts[0].run(SystemCalls.write_file, "shared", b"")

    def work(calls: SystemCalls, nr: int) -> None:
        for number in range(15):
            append(calls, "shared", bytes([nr + 1]) * 1000)
            calls.write_file(f"{number} of {nr}", b"x" * 10)

    for job in [host.start(work, host.nr) for host in hosts]:
        job.result()
    names = ["shared", *(f"{number} of {nr}" for number in range(15) for nr in range(3))]
    for host in hosts:
        contents = steps.read(host, "shared")
        blocks = [contents[offset : offset + 1000] for offset in range(0, len(contents), 1000)]
        assert sorted(block[0] for block in blocks) == sorted([1, 2, 3] * 15)
        assert all(len(set(block)) == 1 for block in blocks)
        assert host.run(SystemCalls.listdir, "") == sorted(names)
    steps.finish(world)


@simulated
def test_operations_continue_during_a_failover(world: World) -> None:
    hosts = steps.start(world, 3)
    # Slow storage limits the number of operations, and keeps some in flight at all times.
    world.storage.latency = 0.01
    done = dict.fromkeys(hosts, 0)
    is_working = True

    def work(calls: SystemCalls, host: Machine, other: Machine) -> None:
        while is_working:
            name = f"{done[host]} of {host}"
            calls.write_file(name, b"x" * 6000)
            assert steps.read(other, name) == b"x" * 6000
            done[host] += 1

    def await_progress() -> None:
        before = dict(done)
        world.wait_until(lambda: all(done[host] >= before[host] + 2 for host in hosts), "progress", steps.DEADLINE)

    successors = [*hosts[1:], hosts[0]]
    jobs = [host.start(work, host, other) for host, other in zip(hosts, successors)]
    await_progress()
    for leader in successors:
        steps.carry_out(world, leader, Order(Verb.LEAD, leader.nr))
        await_progress()
    is_working = False
    for job in jobs:
        job.result()
    names = sorted(f"{number} of {host}" for host, count in done.items() for number in range(count))
    for host in hosts:
        assert host.run(SystemCalls.listdir, "") == names
    steps.finish(world)


def keep(node: Operations, ino: int) -> None:
    node.inside.call(node.files.keep_inode, ino)


def drop(node: Operations, ino: int, *, unlinked: bool) -> None:
    node.inside.call(lambda: node.files.drop_inode(ino, unlinked=unlinked))


def try_delete(node: Operations, ino: int) -> bool:
    return node.inside.call(node.inside.background.deletions.delete, ino)


def await_deletion(world: World, node: Operations, ino: int, timeout: float = steps.DEADLINE) -> None:
    world.wait_until(lambda: node.inode(ino) is None, f"the deletion of inode {ino}", timeout)


@simulated
def test_a_file_is_deleted_by_its_last_user(world: World) -> None:
    """Spec 05 §9.2, 14 to 17."""
    one, other = start(world, 2)
    ino = one.make(b"file", b"contents")
    keep(other, ino)
    one.remove(b"file")
    assert other.lookup(b"file") is None
    assert not try_delete(one, ino)
    assert other.contents(ino) == b"contents"
    drop(other, ino, unlinked=True)
    await_deletion(world, one, ino)

    ino = one.make(b"another")
    keep(one, ino)
    one.remove(b"another")
    assert not try_delete(other, ino)
    assert not try_delete(one, ino)
    drop(one, ino, unlinked=True)
    await_deletion(world, other, ino)
    steps.finish(world)


@simulated
def test_a_paused_node_does_not_block_access_to_neighbours_of_a_deleted_file(world: World) -> None:
    """The paused node has none of the locks, but a deletion needs to know which inodes it uses."""
    one, other, paused = map(Operations, world.start(1, 2, can_fence=False))
    ino = one.make(b"file")
    neighbour = one.make(b"neighbour")
    paused.host.pause()
    one.remove(b"file")
    world.sleep(0.5)
    assert other.inode(neighbour) is not None
    assert one.inode(ino) is not None
    paused.host.heal()
    await_deletion(world, one, ino)


@simulated
def test_the_last_unlinked_files_are_deleted_before_a_node_leaves(world: World) -> None:
    other, leaving = start(world, 2)
    inos = [leaving.make(b"file%d" % number) for number in range(3)]
    for number, ino in enumerate(inos):
        keep(leaving, ino)
        leaving.remove(b"file%d" % number)

    leave = leaving.files.leave

    async def drop_and_leave(report_delay: Callable[[str], None]) -> None:
        for ino in inos:
            leaving.files.drop_inode(ino, unlinked=True)
        await leave(report_delay)

    leaving.files.leave = drop_and_leave
    steps.unmount(world, leaving.host)
    assert [other.inode(ino) for ino in inos] == [None] * 3
    steps.finish(world)


@simulated
def test_blocks_of_a_file_that_another_node_unlinked_are_freed_within_seconds(world: World) -> None:
    """On a quiet volume, there may be no merge for days."""
    one, other = start(world, 2)
    ino = one.make(b"file", b"contents")
    keep(other, ino)
    one.remove(b"file")
    assert not try_delete(one, ino)
    drop(other, ino, unlinked=False)
    # Only the unlinking node is asked, so that no lock moves, as on a quiet volume.
    await_deletion(world, one, ino, 2 * ORPHAN_SCAN_DEFAULT_MS / 1000)
    steps.finish(world)


@simulated
def test_orphans_of_a_dead_node_are_found_after_a_merge(world: World) -> None:
    one, other, third = start(world, 3)
    ino = one.make(b"file", b"contents")
    keep(other, ino)
    third.remove(b"file")
    third.make(b"in the log of the third", b"x")
    steps.unmount(world, third.host)
    drop(other, ino, unlinked=False)  # as if the node did not know of the unlink
    one.inside.call(one.files.transactions.want_commit)  # the next transaction begins the merge of the third log tree
    await_deletion(world, other, ino, 6 * ORPHAN_SCAN_DEFAULT_MS / 1000)
    assert one.lookup(b"in the log of the third") is not None
    steps.finish(world)


@simulated
def test_other_nodes_continue_when_the_leader_dies(world: World) -> None:
    """Spec 05 §8: committed changes stay, and no other node has seen the rest."""
    dead, one, other = map(Operations, steps.start(world, 3))
    kept = dead.make(b"kept", b"committed")
    for _ in range(5):
        # The node gets its share of the data blocks first.  Otherwise it would commit early to get more.
        dead.inside.call(dead.files.transactions.commit)
        dead.inside.call(dead.files.transactions.wait_open)
    dead.make(b"lost", b"not committed")
    dead.host.freeze()
    assert one.lookup(b"lost") is None
    assert steps.fenced(world) == [dead.host]
    assert other.contents(kept) == b"committed"
    other.make(b"new", b"x")
    assert sorted(one.names()) == [b"kept", b"new"]
    late = dead.inside.start(dead.asynchronous.make, b"more")
    dead.host.heal()
    with pytest.raises(ScoutfsError):
        late.result()
    steps.unmount(world, one.host, other.host)
    assert one.host.errors == other.host.errors == []
    world.check()


@simulated
def test_an_attribute_removed_by_another_node_leaves_the_index(world: World) -> None:
    """The deletion must be newer than the item, even if the node's transaction and index lock are old."""
    name = b"scoutfs.indx.1.7"
    one, other = start(world, 2)
    mine = other.make(b"mine")
    other.run(set_attribute, mine, name, b"", ROOT)
    for number in range(3):
        # Each commit opens a newer transaction.
        one.make(b"%d" % number)
        sync(one)
    theirs = one.make(b"theirs")
    one.run(set_attribute, theirs, name, b"", ROOT)
    other.run(remove_attribute, theirs, name, ROOT)
    steps.finish(world)


@simulated
def test_many_changes_are_committed_early(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scoutfs.client.volume.attempts.MANY_ITEMS", 100)
    [node] = start(world, 1)
    begun = world.now
    before = node.files.transactions.commits
    for number in range(100):
        node.make(b"%d" % number)
    commits = node.files.transactions.commits - before
    # A file needs about seven items.
    assert 4 <= commits - (world.now - begun) // COMMIT_INTERVAL <= 10
    steps.finish(world)
