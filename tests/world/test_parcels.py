"""Locks that move with a parcel instead of a commit (spec 07 §14)."""

import stat
from collections.abc import Callable

import pytest
import trio

from scoutfs.client.connection import client
from scoutfs.client.volume import parcels
from scoutfs.client.volume.item_cache import RootsNeeded
from scoutfs.files.caller import ROOT
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import read_inode_item
from scoutfs.files.store import inode_request
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.format.payloads import LockMode
from scoutfs.fsck.check import check_volume
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.metadata.shared_trees import replay_view
from scoutfs.server.key_keeper import KeyKeeper
from scoutfs.storage import Device
from scoutfs.storage.volume import Volume
from tests.client.cut_scripts import work_eagerly
from tests.client.power_cuts import cuts
from tests.client.recovery import replayed_volume
from tests.memory import MemoryIO
from tests.world.clients import add_client, crash_server, start_clients
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.steps import DEADLINE, count_in_logs, finish, read, unmount
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.test_intent_log import NOT_REPLAYED, after_a_crash, area_of, commits, contents, discard, records
from tests.world.world import World, simulated

FENCE = 90.0
"""Virtual seconds within which a lost node is fenced and replayed."""
RECLAIMED = "successfully reclaimed"


def started(world: World, count: int = 2) -> list[Machine]:
    """Return a leader that changes no files, and its clients."""
    world.has_intent_log = True
    world.options = "quorum_heartbeat_timeout_ms=2000,tcp_keepalive_timeout_ms=4000"
    return start_clients(world, count)


def sent(host: Machine) -> int:
    return host.inside.files.parcels.sent


def commit(*nodes: Operations) -> None:
    for node in nodes:
        node.inside.call(node.files.commit)


def install_roots(node: Operations) -> None:
    """Make a node install the roots of its last grant, and then the latest ones."""
    for _ in range(2):
        node.inside.call(node.files._roots.renew, RootsNeeded())


def shared_file(*hosts: Machine) -> tuple[int, list[Operations]]:
    """Return a committed file whose data version is open, and the nodes of the hosts."""
    nodes = [Operations(host) for host in hosts]
    ino = nodes[0].make(b"file", b"....")
    commit(nodes[0])
    nodes[0].write(ino, 0, b"----")
    commit(*nodes)
    return ino, nodes


def shared_log(*hosts: Machine) -> tuple[int, list[Operations]]:
    """Return a committed file of four bytes whose data version is closed, and the nodes of the hosts."""
    nodes = [Operations(host) for host in hosts]
    ino = nodes[0].make(b"file", b"....")
    commit(*nodes)
    return ino, nodes


def reported_version(node: Operations, ino: int) -> int:
    """Return the data version that an archiver would get."""

    async def report() -> int:
        inode = await node.asynchronous.ask(ino, read_inode_item, ino, node.files.fmt_vers)
        return (await node.files.with_durable_version(inode)).data_version

    return node.inside.call(report)


def check_without_logs(world: World) -> None:
    """Assert that the committed state is consistent, as readers without locks and a discarded log need it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replay_view, "replay", lambda *_, **__: 0)
        world.check()


def damage_record(world: World, host: Machine, number: int) -> str:
    """Cut a host's power, and destroy one of its records, each of which must fill one page.  Return its rid."""
    rid, area = host.rid, area_of(host)
    host.power_off()
    world.storage.images[META].write(area.page_nr(number) * 4096, b"\xdd" * 4096)
    return rid


def hold_for_reading(node: Operations, ino: int) -> Callable[[], None]:
    """Use an inode's lock until the returned function is called."""
    done = trio.Event()

    async def hold() -> None:
        async with node.files.locked(inode_request(ino // LOCK_GROUP, LockMode.READ)):
            await done.wait()

    node.inside.start(hold)
    node.host.world.sleep(0.1)
    return lambda: node.inside.call(done.set)


# -- without faults ----------------------------------------------------------------------------------------------------


@simulated
def test_readers_see_new_and_removed_files_without_a_commit(world: World) -> None:
    _, writer, *readers = started(world, 3)
    writer.run(SystemCalls.mkdir, "d")
    writer.run(SystemCalls.write_file, "d/0", b"0")
    commit(Operations(writer))
    before = commits(writer)
    for number in range(1, 5):
        writer.run(SystemCalls.write_file, f"d/{number}", b"%d" % number)
        writer.run(SystemCalls.unlink, f"d/{number - 1}")
        for reader in readers:
            assert reader.run(SystemCalls.listdir, "d") == [str(number)]
            assert reader.run(SystemCalls.size, f"d/{number}") == 1
    assert commits(writer) == before
    assert read(readers[0], "d/4") == b"4"
    finish(world)


@simulated
def test_a_file_is_overwritten_here_and_read_there_without_a_commit(world: World) -> None:
    _, *hosts = started(world)
    ino, (writer, reader) = shared_file(*hosts)
    before = list(map(commits, hosts))
    for number in range(5):
        writer.write(ino, 0, b"%4d" % number)
        assert reader.contents(ino) == b"%4d" % number
    assert list(map(commits, hosts)) == before
    finish(world)


@pytest.mark.parametrize("reads", [False, True], ids=["writes", "reads and writes"])
@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 0, 2)], ids=str)
@simulated
def test_a_chain_of_writers_needs_no_commit_and_each_commit_is_consistent(
    world: World, reads: bool, order: tuple[int, ...]
) -> None:
    _, *hosts = started(world, 3)
    ino, nodes = shared_file(*hosts)
    before = list(map(commits, hosts))
    version = nodes[0].inode(ino).data_version
    for number in range(9):
        if reads:
            assert nodes[number % 3].inode(ino).data_version == version + number
        nodes[number % 3].write(ino, 0, b"%4d" % number)
    assert list(map(commits, hosts)) == before
    nodes[2].inside.call(nodes[2].files.fsync, ino)
    for at in order:
        commit(nodes[at])
        check_without_logs(world)
        assert after_a_crash(world).inode(ino).data_version == version + 9
    assert [node.inode(ino).data_version for node in nodes] == [version + 9] * 3
    finish(world)


@simulated
def test_hosts_append_in_turn_with_one_commit_for_each_block(world: World) -> None:
    _, *hosts = started(world, 3)
    ino, nodes = shared_log(*hosts)
    before = sum(map(commits, hosts))
    expected = b"...."
    for number in range(30):
        line = b"%299d\n" % number
        nodes[number % 3].write(ino, None, line)
        expected += line
    assert sum(map(commits, hosts)) - before == len(expected) // BLOCK_SIZE
    nodes[2].inside.call(nodes[2].files.fsync, ino)
    for node in nodes:
        commit(node)
        check_without_logs(world)
        assert contents(after_a_crash(world), ino) == expected
    assert [node.contents(ino) for node in nodes] == [expected] * 3


@pytest.mark.parametrize("has_write_lock", [False, True])
@simulated
def test_the_version_of_an_append_is_reported_only_after_a_commit(world: World, has_write_lock: bool) -> None:
    """If the record is lost, another append gives the same version to other contents."""
    _, *hosts = started(world)
    ino, (first, second) = shared_log(*hosts)
    first.write(ino, None, b"1")
    if has_write_lock:
        second.run(lambda batch: batch.open(ino))
    version = reported_version(second, ino)
    assert sent(hosts[0])
    assert Filesystem(world.volume()).inode(ino).data_version == version


@simulated
def test_the_loss_of_a_record_frees_no_block_that_another_writer_has_committed(world: World) -> None:
    """This is why a parcel for writers has no extents."""
    leader, *hosts = started(world)
    ino, (first, second) = shared_log(*hosts)
    first.write(ino, BLOCK_SIZE, b"1")
    second.write(ino, None, b"2")
    commit(second)
    damage_record(world, hosts[0], 0)
    world.wait_until(lambda: count_in_logs(RECLAIMED, leader), "the fence", FENCE)
    assert second.contents(ino)[BLOCK_SIZE:] == b"12"
    world.check()


@simulated
def test_a_change_that_has_moved_on_is_committed_by_its_first_node_too(world: World) -> None:
    _, *hosts = started(world)
    ino, (first, second) = shared_file(*hosts)
    first.write(ino, 0, b"1111")
    version = first.inode(ino).data_version
    second.write(ino, 0, b"2222")
    commit(first)
    assert Filesystem(world.volume()).inode(ino).data_version >= version
    hosts[1].power_off()
    assert first.inside.start(first.asynchronous.inode, ino).result(FENCE).data_version == version


@simulated
def test_an_index_item_that_another_node_has_deleted_does_not_return(world: World) -> None:
    _, *hosts = started(world, 3)
    ino, (first, second, third) = shared_file(*hosts)
    first.write(ino, 0, b"1111")
    second.write(ino, 0, b"2222")
    third.run(lambda batch: batch.open(ino))
    commit(second)  # as the latest sender, it spares the first one its commit

    def touch(batch) -> None:
        inode = batch.open(ino)
        inode.atime += 1
        batch.set(inode)

    first.run(touch)
    third.run(touch)
    assert sent(hosts[0]) == 2
    commit(first, third)
    world.check()


@pytest.mark.parametrize("change", ["new block", "append to an open version", "chmod", "create"])
@simulated
def test_other_changes_are_committed_for_a_writer(world: World, change: str) -> None:
    _, *hosts = started(world)
    ino, (first, second) = shared_file(*hosts)

    def chmod(batch) -> None:
        inode = batch.open(ino)
        inode.mode = stat.S_IFREG | 0o600
        batch.set(inode)

    if change == "new block":
        first.write(ino, BLOCK_SIZE, b"+")
    elif change == "append to an open version":
        first.write(ino, None, b"+")
    elif change == "chmod":
        first.run(chmod)
    else:
        first.make(b"neighbour", b"data")
    before = commits(hosts[0])
    second.inode(ino)
    assert commits(hosts[0]) == before
    second.run(set_size, ino, 0, ROOT)
    second.run(finish_truncate, ino)
    assert commits(hosts[0]) == before + 1
    commit(second)
    check_without_logs(world)


@simulated
def test_a_change_is_compared_with_the_latest_commit(world: World) -> None:
    _, *hosts = started(world)
    ino, (first, second) = shared_file(*hosts)
    second.write(ino, 0, b"2222")
    commit(second)

    def chown(batch, uid: int) -> None:
        inode = batch.open(ino)
        inode.uid = uid
        batch.set(inode)

    first.run(chown, 7)
    commit(first)
    first.run(chown, 0)
    second.write(ino, 0, b"3333")
    assert sent(hosts[0]) == 0


@simulated
def test_a_writer_that_changes_nothing_passes_the_parcel_on(world: World) -> None:
    """A node reads under the write lock if a program has the file open for writing."""
    _, *hosts = started(world, 3)
    ino, (first, second, third) = shared_file(*hosts)
    before = commits(hosts[0])
    for number in range(4):
        first.write(ino, 0, b"%4d" % number)
        written = first.inode(ino)
        assert second.run(lambda batch: batch.open(ino)).frozen() == written
        if number % 2:
            assert third.inode(ino) == written
    assert commits(hosts[0]) == before
    second.write(ino, 0, b"last")
    commit(second)
    check_without_logs(world)
    finish(world)


@simulated
def test_a_parcel_outlasts_a_writer_that_returns_the_lock_unused(world: World) -> None:
    _, *hosts = started(world, 3)
    ino, (first, second, third) = shared_log(*hosts)
    first.write(ino, None, b"+")
    second.run(lambda batch: batch.open(ino))
    second.inside.call(second.files._locking.give_back, inode_request(ino // LOCK_GROUP).start)
    world.sleep(1.0)
    assert third.contents(ino) == b"....+"


@simulated
def test_a_parcel_is_not_used_again_after_the_next_writer(world: World) -> None:
    _, *hosts = started(world, 3)
    ino, (first, second, third) = shared_file(*hosts)
    first.write(ino, 0, b"1111")
    second.write(ino, None, b"+")
    commit(second)
    assert third.contents(ino) == b"1111+"
    assert first.contents(ino) == b"1111+"


@simulated
def test_a_reader_that_upgrades_keeps_its_own_changes(world: World) -> None:
    _, *hosts = started(world)
    ino, (first, second) = shared_file(*hosts)
    second.write(ino, 0, b"0000")  # a node's first write takes further locks, for which it installs roots
    commit(second)
    first.write(ino, 0, b"1111")
    second.inode(ino)
    second.write(ino, 0, b"2222")
    written = second.inode(ino)
    assert sent(hosts[0]) == 2
    install_roots(second)
    assert second.inode(ino) == written


@simulated
def test_newer_roots_leave_a_parcel_in_place(world: World) -> None:
    _, *hosts = started(world)
    ino, (writer, reader) = shared_file(*hosts)
    writer.write(ino, None, b"+")
    assert reader.inode(ino).size == 5
    commit(reader)
    install_roots(reader)
    assert reader.inode(ino).size == 5


@simulated
def test_a_file_that_its_next_writer_deletes_stays_deleted_through_a_merge(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    work_eagerly(monkeypatch)
    _, *hosts = started(world)
    ino, (first, second) = shared_file(*hosts)
    first.write(ino, 0, b"1111")
    second.write(ino, 0, b"2222")
    assert sent(hosts[0])
    second.remove(b"file")
    second.inside.call(second.files.finish_deletions)
    before = world.volume().read_super().raw.fs_root
    for number in range(6):
        second.make(b"%d" % number)
        commit(second)
        check_without_logs(world)
        world.sleep(1.0)
    assert world.volume().read_super().raw.fs_root != before
    assert first.inode(ino) is second.inode(ino) is None
    finish(world)


@simulated
def test_too_many_changes_are_committed(world: World) -> None:
    _, writer, reader = started(world)
    node = Operations(writer)
    for number in range(60):
        node.make(b"%0200d" % number)
    assert len(Operations(reader).names()) == 60
    assert (commits(writer), sent(writer)) == (1, 0)


@simulated
def test_a_node_returns_the_locks_of_old_parcels(world: World) -> None:
    parcels.RECEIVED_MAX = 1000  # the scenario runs in a process of its own
    _, writer, reader = started(world)
    for number in range(10):
        writer.run(SystemCalls.mkdir, str(number))
    for number in range(10):
        assert reader.run(SystemCalls.listdir, str(number)) == []
    world.sleep(1.0)
    assert len(reader.inside.files.parcels.read_only) < 5


@simulated
def test_a_version_from_a_parcel_is_reported_only_after_its_commit(world: World) -> None:
    _, *hosts = started(world)
    writer, reader = map(Operations, hosts)
    ino = writer.make(b"file", b"data")
    version = reported_version(reader, ino)
    assert commits(hosts[0]) == 1
    writer.write(ino, 0, b"DATA")
    writer.inside.call(writer.files.dirty_data.write_back)
    found = after_a_crash(world)
    assert found.inode(ino).data_version != version or contents(found, ino) == b"data"


@simulated
def test_a_moved_directory_is_committed_before_another_node_moves_one(world: World) -> None:
    _, first, second = started(world)
    for path in ("a", "b", "c", "d", "a/moved", "c/moved"):
        first.run(SystemCalls.mkdir, path)
    commit(Operations(first))
    first.run(SystemCalls.move, "a/moved", "b/moved")
    before = commits(first)
    second.run(SystemCalls.move, "c/moved", "d/moved")
    assert commits(first) == before + 1


@simulated
def test_moved_blocks_are_committed_for_a_reader(world: World) -> None:
    _, *hosts = started(world)
    writer, reader = map(Operations, hosts)
    source, target = writer.make(b"source", bytes(BLOCK_SIZE)), writer.make(b"target")
    commit(writer)
    writer.run(move_blocks, Move(source, 0, BLOCK_SIZE, target, 0))
    assert reader.inode(target).size == BLOCK_SIZE
    assert sent(hosts[0]) == 0


# -- beside older nodes, and without a log -----------------------------------------------------------------------------


@simulated
def test_a_node_without_the_extension_gets_commits(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    _, *hosts = started(world)
    ino, (writer, reader) = shared_file(*hosts)
    writer.write(ino, None, b"+")
    assert reader.inode(ino).size == 5
    monkeypatch.setattr(client, "EXTENSIONS", EXTENSIONS & ~(GreetingFlag.PARCELS | GreetingFlag.GRANT_ROOTS))
    old = add_client(world)
    assert Operations(old).contents(ino) == b"----+"
    writer.write(ino, None, b"+")
    assert reader.inode(ino).size == 6
    assert sent(hosts[0]) == 1
    unmount(world, old)
    writer.write(ino, None, b"+")
    assert reader.inode(ino).size == 7
    assert sent(hosts[0]) == 2


@simulated
def test_a_volume_that_earlier_versions_mount_has_no_parcels(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.has_key = False
    monkeypatch.setattr(KeyKeeper, "_may_adopt", lambda _: False)  # as with a key file
    _, *hosts = started(world)
    ino, (writer, reader) = shared_file(*hosts)
    writer.write(ino, None, b"+")
    assert reader.inode(ino).size == 5
    assert sent(hosts[0]) == 0


@simulated
def test_a_volume_without_intent_logs_has_no_parcels(world: World) -> None:
    _, *hosts = start_clients(world, 2)
    ino, (writer, reader) = shared_file(*hosts)
    writer.write(ino, None, b"+")
    assert reader.inode(ino).size == 5
    assert sent(hosts[0]) == 0


# -- faults ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["power_off", "cut"])
@simulated
def test_what_a_reader_has_seen_survives_the_loss_of_the_writer(world: World, fault: str) -> None:
    leader, *hosts = started(world, 3)
    writer, reader, third = map(Operations, hosts)
    ino = writer.make(b"file", b"data")
    assert reader.contents(ino) == b"data"
    assert commits(hosts[0]) == 0
    getattr(hosts[0], fault)()
    world.wait_until(lambda: count_in_logs(RECLAIMED, leader), "the fence", FENCE)
    assert third.contents(ino) == reader.contents(ino) == b"data"
    world.check()


@pytest.mark.parametrize("has_synced", [False, True])
@simulated
def test_the_loss_of_the_second_writer_keeps_the_changes_of_the_first(world: World, has_synced: bool) -> None:
    _, *hosts = started(world, 3)
    ino, (first, second, third) = shared_file(*hosts)
    version = first.inode(ino).data_version
    first.write(ino, 0, b"1111")
    second.write(ino, 0, b"2222")
    if has_synced:
        second.inside.call(second.files.fsync, ino)
    hosts[1].power_off()
    found = third.inside.start(third.asynchronous.inode, ino).result(FENCE)
    assert found.data_version == version + 1 + has_synced
    world.check()


@simulated
def test_a_late_replay_does_not_undo_the_next_writer(world: World) -> None:
    leader, *hosts = started(world)
    ino, (first, second) = shared_file(*hosts)
    first.write(ino, 0, b"1111")
    second.write(ino, 0, b"2222")
    hosts[0].power_off()
    second.write(ino, None, b"+")
    commit(second)
    world.wait_until(lambda: count_in_logs(RECLAIMED, leader), "the fence", FENCE)
    assert contents(after_a_crash(world), ino) == b"2222+"
    world.check()


@pytest.mark.parametrize("is_for_writers", [False, True])
@simulated
def test_a_failover_loses_no_parcel(world: World, is_for_writers: bool) -> None:
    leader, *hosts = started(world, 3)
    ino, (writer, second, third) = shared_file(*hosts)
    writer.write(ino, 0, b"1111")
    written = writer.inode(ino)
    if is_for_writers:
        second.run(lambda batch: batch.open(ino))
    assert second.inode(ino) == written
    assert sent(hosts[0]) == 1
    crash_server(world, leader, *hosts)
    assert third.inode(ino) == written


@simulated
def test_a_failover_during_the_record_leads_to_a_commit(world: World) -> None:
    leader, *hosts = started(world)
    ino, (writer, reader) = shared_file(*hosts)
    writer.write(ino, None, b"+")
    log_changes = writer.files.parcels._log_changes
    failed_over = trio.Event()

    async def log_slowly() -> bool:
        is_logged = await log_changes()
        await failed_over.wait()
        return is_logged

    writer.files.parcels._log_changes = log_slowly
    reading = reader.inside.start(reader.asynchronous.inode, ino)
    world.sleep(0.5)
    crash_server(world, leader, *hosts)
    world.sleep(1.0)
    writer.inside.call(failed_over.set)
    assert reading.result(DEADLINE).size == 5


@simulated
def test_a_commit_during_the_record_leaves_no_parcel(world: World) -> None:
    """The server would wait for a commit that it has already seen."""
    _, *hosts = started(world)
    ino, (writer, reader) = shared_file(*hosts)
    writer.write(ino, None, b"+")
    log_changes = writer.files.parcels._log_changes

    async def log_and_begin_a_commit() -> bool:
        is_logged = await log_changes()
        writer.files.transactions.want_commit()
        while writer.files.transactions.is_open:
            await trio.lowlevel.checkpoint()
        return is_logged

    writer.files.parcels._log_changes = log_and_begin_a_commit
    assert reader.inode(ino).size == 5
    assert sent(hosts[0]) == 0


@pytest.mark.parametrize("device", [DATA, META])
@simulated
def test_no_parcel_leaves_without_its_record(world: World, device: str) -> None:
    _, *hosts = started(world)
    writer, reader = map(Operations, hosts)
    ino = writer.make(b"file", b"data")
    hosts[0].adapter.failing.add((device, "write"))
    reading = reader.inside.start(reader.asynchronous.contents, ino)
    world.sleep(1.0)
    assert not reading.has_ended
    hosts[0].adapter.failing.clear()
    assert reading.result(DEADLINE) == b"data"


@pytest.mark.parametrize("fails_over", [False, True], ids=["same server", "failover"])
@simulated
def test_the_blocks_of_a_lost_record_are_not_reused_while_a_reader_has_its_parcel(
    world: World, fails_over: bool
) -> None:
    """The damage of a last record looks like a write that never happened."""
    leader, *hosts = started(world)
    writer, reader = map(Operations, hosts)
    ino = writer.make(b"file", b"data")
    assert reader.contents(ino) == b"data"
    assert records(hosts[0]) == 1
    let_go = hold_for_reading(reader, ino)
    damage_record(world, hosts[0], 0)
    if fails_over:
        crash_server(world, leader, hosts[1])
    world.sleep(FENCE / 2)
    assert count_in_logs("fenced rid", leader)
    assert not count_in_logs(RECLAIMED, leader)
    let_go()
    world.await_log(leader, RECLAIMED)
    assert reader.inode(ino) is None
    world.check()


@simulated
def test_a_reader_that_is_lost_too_does_not_hold_up_the_reclaim(world: World) -> None:
    leader, *hosts = started(world, 3)
    writer, reader, third = map(Operations, hosts)
    ino = writer.make(b"file", b"data")
    assert reader.contents(ino) == b"data"
    hosts[0].power_off()
    world.sleep(3.0)
    hosts[1].freeze()
    world.wait_until(lambda: count_in_logs(RECLAIMED, leader) == 2, "both fences", 3 * FENCE)
    assert third.contents(ino) == b"data"


@simulated
def test_a_damaged_log_blocks_the_readers_of_its_parcels_until_it_is_discarded(world: World) -> None:
    leader, *hosts = started(world)
    ino, (first, second) = shared_file(*hosts)
    for _ in range(3):
        first.write(ino, 0, b"1111")
        written = second.inode(ino)
    second.run(lambda batch: batch.open(ino))
    rid = damage_record(world, hosts[0], 1)
    world.wait_until(lambda: count_in_logs(NOT_REPLAYED, leader), "the failed replay", FENCE)
    third = Operations(add_client(world))
    reading = third.inside.start(third.asynchronous.inode, ino)
    world.sleep(DEADLINE)
    assert not reading.has_ended
    discard(leader, rid)
    assert reading.result(DEADLINE).data_version == written.data_version - 2
    world.check()


@pytest.mark.parametrize(
    ("shared", "actions"), [(shared_file, "wwwcwwnwnCwwawcww"), (shared_log, "aaacaanaaCaaawaaa")], ids=["file", "log"]
)
@simulated
def test_every_power_cut_keeps_what_another_node_has_seen(world: World, shared: Callable, actions: str) -> None:
    _, *hosts = started(world, 3)
    ino, nodes = shared(*hosts)
    base = world.storage.copy_volume()
    log = world.storage.start_log()
    seen = [(0, 0, 0, b"")]  # (length of the log, data version, number of files, appended bytes)
    for step, action in enumerate(actions):
        node, reader = nodes[step % 3], nodes[(step + 1) % 3]
        if action == "n":
            node.make(b"%d" % step, b"%d" % step)
        elif action in "cC":
            commit(node if action == "c" else reader)
        else:
            node.write(ino, 0 if action == "w" else None, b"%4d" % step)
        version, names = reader.inode(ino).data_version, reader.names()
        seen.append((len(log), version, len(names), reader.contents(ino)[4:]))
    assert sum(map(sent, hosts)) > 12
    for cut in cuts(base, list(log), seed=1, random_cuts=0):
        images = cut.built()
        report = check_volume(*(Device.open(name, io=MemoryIO(images)) for name in ("meta", "data"))).report
        assert not report.errors, [finding.text for finding in report.findings()]
        files = Filesystem(replayed_volume(Volume.open("data", "meta", io=MemoryIO(images))))
        _, version, count, appended = max(each for each in seen if each[0] < cut.place or not each[0])
        assert files.inode(ino).data_version >= version
        assert contents(files, ino)[4:].startswith(appended)
        names = [entry.name for entry in files.readdir(1, 2)]
        assert len(names) >= count
        assert all(contents(files, files.resolve(name).ino) == name for name in names if name != b"file")
