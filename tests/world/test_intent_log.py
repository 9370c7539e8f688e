"""The intent log (spec 07 §13): when a node writes a record, and what the cluster finds after the node has failed.

`tests/client/test_logged_power_cuts.py` checks the state after a power cut at every write.
"""

import contextlib
import errno
import os
import stat
from functools import partial
from typing import Any

import pytest
import trio

from scoutfs.client.volume import intent_log
from scoutfs.files.caller import ROOT
from scoutfs.files.data import writing
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.errors import NoSpace
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format import intent_log as log_format
from scoutfs.format.intent_log import LogArea
from scoutfs.format.net import Command
from scoutfs.member.orders import Order, Verb
from scoutfs.metadata.shared_trees import replay as replay_module
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.shared_trees.log_trees import commit_transaction, newest
from scoutfs.metadata.shared_trees.replay import replay
from scoutfs.metadata.shared_trees.replay_view import replay_in_memory
from scoutfs.storage.volume import Volume, read_super_block
from tests.mount.requests import Failed
from tests.world.clients import grow
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.steps import AUTO, DEADLINE, carry_out, count_in_logs, finish, read, start, unmount, write
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

REPLAYED = "replayed the intent log"
NOT_REPLAYED = "cannot replay the intent log"


def started(world: World, members: int = 1, clients: int = 1) -> list[Machine]:
    world.has_intent_log = True
    return start(world, members, clients)


def commits(host: Machine) -> int:
    return host.inside.files.transactions.commits


def records(host: Machine) -> int:
    return host.inside.files.intent_log.records


def fsync(node: Operations, ino: int) -> None:
    node.inside.call(node.files.fsync, ino)


def area_of(host: Machine) -> LogArea:
    return host.inside.call(host.inside.files.transactions.current.find_log)


def append(calls: SystemCalls, path: str, data: bytes) -> None:
    with calls.opened(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT) as file:
        calls.write(file, 0, data)
        calls.fsync(file)


def discard(leader: Machine, rid: str) -> None:
    carry_out(leader.world, leader, Order(Verb.DISCARD_LOG, rid=int(rid, 16)))


def after_a_crash(world: World) -> Filesystem:
    """Return the files that a replay would leave now."""
    volume = world.volume()
    replayed = replay_in_memory(volume.meta)
    assert not replayed.losses
    return Filesystem(Volume(replayed.meta, volume.data, read_super_block(replayed.meta), single_device=False))


def contents(files: Filesystem, ino: int) -> bytes:
    with files.open_file(ino) as file:
        return file.read()


def crash_with_three_records(world: World, host: Machine, damaged: int | None = None) -> str:
    """Let a host append "a", "b" and "c" to the file "log", and lose power; return the rid of its node."""
    for letter in (b"a", b"b", b"c"):
        host.run(append, "log", letter)
    rid = host.rid
    area = area_of(host)
    assert records(host) == 3
    host.power_off()
    if damaged is not None:
        world.storage.images[META].write(area.page_nr(damaged) * 4096, b"\xdd" * 4096)
    return rid


# -- records -----------------------------------------------------------------------------------------------------------


@simulated
def test_fsync_writes_the_data_and_one_record_instead_of_a_commit(world: World) -> None:
    _, host = started(world)
    host.run(append, "log", b"first")
    before = commits(host)
    log = world.storage.start_log()
    host.run(append, "log", b"second")
    assert [(entry.device, len(entry.data), entry.durable) for entry in log] == [
        ("data", 4096, True),
        ("meta", 4096, True),
    ]
    host.run(SystemCalls.sync_directory, "")
    assert (commits(host), records(host)) == (before, 2)
    finish(world)


@simulated
def test_a_volume_without_the_option_has_no_records(world: World) -> None:
    _, host = start(world, 1, 1)
    host.run(append, "log", b"first")
    assert (commits(host), records(host)) == (1, 0)


@simulated
def test_a_node_says_that_it_has_no_room_for_a_log(world: World) -> None:
    log_format.BLOCKS_LEFT = 1 << 16
    _, host = started(world)
    host.run(append, "log", b"first")
    assert (commits(host), records(host)) == (1, 0)
    assert "too little free metadata" in host.metrics["commits"]["intent_log_problem"]


@simulated
def test_a_node_says_that_its_log_has_failed_until_it_works_again(world: World) -> None:
    _, host = started(world)
    node = Operations(host)
    ino = node.make(b"file")
    host.adapter.failing.add((META, "write"))
    assert not node.inside.call(node.files.intent_log.sync)
    host.adapter.failing.clear()
    fsync(node, ino)
    assert "check this host's storage" in host.metrics["commits"]["intent_log_problem"]
    fsync(node, node.make(b"next"))
    assert host.metrics["commits"]["intent_log_problem"] is None


@simulated
def test_concurrent_syncs_share_a_record(world: World) -> None:
    _, host = started(world)
    node = Operations(host)
    inos = [node.make(b"%d" % number, b"data") for number in range(8)]

    async def sync_all() -> None:
        async with trio.open_nursery() as nursery:
            for ino in inos:
                nursery.start_soon(node.files.fsync, ino)

    node.inside.call(sync_all)
    assert records(host) <= 2
    assert [contents(after_a_crash(world), ino) for ino in inos] == [b"data"] * 8


@simulated
def test_a_full_log_leads_to_a_commit_and_a_new_log(world: World) -> None:
    log_format.BLOCKS_MAX = 1  # the scenario runs in a process of its own
    leader, host = started(world)
    for _ in range(20):
        host.run(append, "log", b"x")
    assert (commits(host), records(host)) == (1, 19)
    host.power_off()
    assert read(leader, "log", 60.0) == b"x" * 20


@simulated
def test_many_changes_are_committed(world: World) -> None:
    intent_log.ITEMS_MAX = 20
    _, host = started(world)
    node = Operations(host)
    inos = [node.make(b"%d" % number) for number in range(10)]
    fsync(node, inos[0])
    assert (commits(host), records(host)) == (1, 0)


@simulated
def test_records_do_not_postpone_the_periodic_commit(world: World) -> None:
    _, host = started(world)
    for _ in range(12):
        host.run(append, "log", b"x")
        world.sleep(1.0)
    assert commits(host) >= 1


@simulated
def test_the_commit_never_allocates_a_block_of_the_log(world: World) -> None:
    _, host = started(world)
    host.run(append, "log", b"x")
    area = area_of(host)
    allocator = host.inside.files.transactions.current.allocator
    allocated = host.inside.call(lambda: allocator.exchange(allocator.remaining_avail))
    assert len(area.blknos) == 32
    assert set(allocated).isdisjoint(area.blknos)


@pytest.mark.parametrize("device", [DATA, META])
@simulated
def test_no_record_follows_a_failed_write(world: World, device: str) -> None:
    """A later record would build on changes that the log lacks."""
    _, host = started(world)
    node = Operations(host)
    fsync(node, node.make(b"first", b"1"))
    node.make(b"second", b"2")
    host.adapter.failing.add((device, "write"))
    assert not node.inside.call(node.files.intent_log.sync)
    host.adapter.failing.clear()
    third = node.make(b"third", b"3")
    fsync(node, third)
    assert (commits(host), records(host)) == (1, 1)
    assert contents(after_a_crash(world), third) == b"3"


@simulated
def test_a_commit_waits_for_a_record_in_flight(world: World) -> None:
    _, host = started(world)
    node = Operations(host)
    fsync(node, node.make(b"first"))
    ino = node.make(b"second")
    host.adapter.delay_next("write", META, 1.0, "mount.scoutfs")
    syncing = node.inside.start(node.files.fsync, ino)
    world.wait_until(lambda: not host.adapter.has_delays, "the write of the record", interval=0.001)
    committing = node.inside.start(node.files.commit)
    world.sleep(0.9)
    assert not committing.has_ended
    committing.result()
    syncing.result()


@simulated
def test_no_record_is_written_once_the_commit_has_begun(world: World) -> None:
    _, host = started(world)
    node = Operations(host)
    ino = node.make(b"file", b"data")
    host.adapter.delay_next("write", DATA, 1.0, "mount.scoutfs")
    syncing = node.inside.start(node.files.fsync, ino)
    world.wait_until(lambda: not host.adapter.has_delays, "the write of the data", interval=0.001)
    node.inside.call(node.files.commit)
    syncing.result()
    assert records(host) == 0


@simulated
def test_a_record_that_completes_without_a_lease_does_not_count(world: World) -> None:
    leader, host = started(world)
    node = Operations(host)
    fsync(node, node.make(b"first"))
    ino = node.make(b"second")
    host.adapter.delay_next("write", META, 6.0, "mount.scoutfs")
    syncing = node.inside.start(node.files.fsync, ino)
    world.wait_until(lambda: not host.adapter.has_delays, "the write of the record", interval=0.001)
    leader.power_off()
    world.sleep(6.5)
    assert not syncing.has_ended


# -- the state that a replay gives -------------------------------------------------------------------------------------


@simulated
def test_a_block_that_is_freed_before_it_is_written_stays_out_of_the_log(world: World) -> None:
    _, host = started(world)
    node = Operations(host)
    other = node.make(b"other", b"other")
    host.adapter.delay_next("write", DATA, 1.0, "mount.scoutfs")
    node.inside.start(node.files.dirty_data.write_back)
    world.wait_until(lambda: not host.adapter.has_delays, "the write-back", interval=0.001)
    ino = node.make(b"file", b"data")
    syncing = node.inside.start(node.files.fsync, other)
    world.sleep(0.1)
    node.run(set_size, ino, 0, ROOT)
    node.run(finish_truncate, ino)
    syncing.result()
    assert contents(after_a_crash(world), ino) in (b"", b"data")


@simulated
def test_an_unsynced_truncation_leaves_logged_data_intact(world: World) -> None:
    _, host = started(world)
    node = Operations(host)
    ino = node.make(b"file", b"synced data")
    fsync(node, ino)
    node.run(set_size, ino, 3, ROOT)
    node.inside.call(node.files.dirty_data.write_back)
    assert contents(after_a_crash(world), ino) == b"synced data"


@simulated
def test_new_data_never_shows_in_a_logged_set_id_file(world: World) -> None:
    _, host = started(world)
    node = Operations(host)
    ino = node.make(b"program", b"harmless", mode=stat.S_IFREG | stat.S_ISUID | 0o777)
    fsync(node, ino)
    node.run(writing.write, ino, 0, b"hostile!", ROOT._replace(uid=1000, capabilities=frozenset()))
    node.inside.call(node.files.dirty_data.write_back)
    files = after_a_crash(world)
    assert contents(files, ino) == b"harmless" or not files.inode(ino).mode & stat.S_ISUID


@simulated
def test_fdatasync_covers_a_change_that_undoes_a_logged_one(world: World) -> None:
    _, host = started(world)
    write(host, "file", bytes(BLOCK_SIZE))
    host.inside.call(host.inside.files.commit)  # a new file would be overwritten without opening a version

    def program(calls: SystemCalls) -> None:
        with calls.opened("file", os.O_WRONLY) as file:
            calls.write(file, 0, b"opens the version")
            calls.chown(file, 7)
            calls.fsync(file)
            calls.chown(file, 0)
            calls.write(file, 0, b"only for root")
            calls.fsync(file, data_only=True)

    host.run(program)
    assert after_a_crash(world).resolve("file").uid == 0


@simulated
def test_a_logged_file_stays_deleted(world: World) -> None:
    leader, host = started(world)
    host.run(append, "file", b"data")
    host.run(SystemCalls.unlink, "file")
    host.inside.call(host.inside.files.finish_deletions)
    host.run(SystemCalls.sync_directory, "")
    assert commits(host) == 0
    host.power_off()
    assert leader.start(SystemCalls.listdir, "").result(60.0) == []
    finish(world)


@simulated
def test_a_logged_delta_can_return_to_zero(world: World) -> None:
    _, host = started(world)
    node = Operations(host)
    for amount in (5, -5):
        node.run(lambda batch, amount=amount: batch.add_total((1, 2, 3), amount, amount))
        assert node.inside.call(node.files.intent_log.sync)
        assert [total.total for total in after_a_crash(world).totals()] == ([5] if amount > 0 else [])


# -- the replay --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fails", ["a follower", "the leader"])
@simulated
def test_a_waiting_reader_gets_what_a_lost_node_had_synced(world: World, fails: str) -> None:
    leader, follower, reader = started(world, 3, 0)
    crash_with_three_records(world, leader if fails == "the leader" else follower)
    assert read(reader, "log", 60.0) == b"abc"
    assert count_in_logs(REPLAYED, *world.hosts) == 1
    world.check()


@simulated
def test_the_commit_of_a_replayed_transaction_is_refused(world: World) -> None:
    """The node could resend it to the next server, which must not take it for a repetition."""
    leader, host = started(world)
    host.run(append, "log", b"a")
    rid = host.inside.client.rid
    host.freeze()
    server = leader.server
    resent = server.call(server.commits.change, partial(newest, rid=rid))
    for expected in (1, 0):
        assert server.call(server.commits.change, partial(replay, rid=rid)) == expected
    with pytest.raises(Declined):
        server.call(server.commits.change, partial(commit_transaction, rid=rid, committed=resent))


@simulated
def test_a_leader_that_cannot_read_the_log_leaves_it_to_another(world: World) -> None:
    leader, follower, reader, host = started(world, 3, 1)
    crash_with_three_records(world, host)
    read_log = replay_module.read_log

    def fail_on_the_leader(*arguments: Any, **keywords: Any) -> Any:
        if world.scheduler.current.process.machine is leader:
            leader.adapter.failing.add((META, "read"))
        return read_log(*arguments, **keywords)

    replay_module.read_log = fail_on_the_leader
    assert read(reader, "log", 120.0) == b"abc"
    assert count_in_logs(REPLAYED, follower, reader) == 1


@simulated
def test_a_log_is_discarded_if_not_even_its_start_can_be_replayed(world: World) -> None:
    leader, host = started(world)
    avail = host.inside.files.transactions.current._parsed.data_avail.root.ref.blkno
    rid = crash_with_three_records(world, host)
    world.storage.images[META].write(avail << 16, bytes(4096))
    leader.server.call(leader.server.commits.change, lambda volume: volume.writer.reader.cache.drop(avail))
    reader = leader.start(SystemCalls.listdir, "")
    world.await_log(leader, NOT_REPLAYED)
    discard(leader, rid)
    assert reader.result(DEADLINE) == []
    assert count_in_logs("from record 0 on", leader) == 1


@simulated
def test_a_replay_works_on_a_full_volume(world: World) -> None:
    world.has_intent_log = True
    leader, host = world.start(1, 1, data_blocks=1 << 12)
    node = Operations(host)
    ino = node.make(b"file")
    with contextlib.suppress(NoSpace):
        while True:
            node.write(ino, None, b"x" * (1 << 18))
            fsync(node, ino)
    size = node.inode(ino).size
    fsync(node, node.make(b"last"))
    host.power_off()
    assert leader.start(SystemCalls.listdir, "").result(60.0) == ["file", "last"]
    assert leader.run(SystemCalls.size, "file") == size
    assert count_in_logs(REPLAYED, leader) == 1
    world.check()


@simulated
def test_space_that_a_synced_truncation_frees_on_a_full_volume_reaches_other_nodes(world: World) -> None:
    world.has_intent_log = True
    first, second = map(Operations, world.start(1, 1, data_blocks=1 << 12))
    freed = first.make(b"freed", bytes(1 << 22))
    filler = second.make(b"filler")
    with contextlib.suppress(NoSpace):
        while True:
            second.write(filler, None, bytes(1 << 18))
    first.run(set_size, freed, 0, ROOT)
    first.run(finish_truncate, freed)
    fsync(first, freed)
    second.write(filler, None, bytes(1 << 18))


@simulated
def test_a_fence_reports_only_the_changes_that_are_not_in_the_log(world: World) -> None:
    leader, host = started(world)
    shell = host.shell()
    shell.call("write_file", "logged", b"data", syncs=True)
    shell.call("write_file", "lost", b"data")
    rid = host.rid
    host.cut()
    assert leader.start(SystemCalls.listdir, "").result(60.0) == ["logged"]
    world.heal()
    world.await_rejoin(host, rid)
    shell.call("fsync", shell.call("open", "logged"))
    shell.call("write_file", "lost", b"again")
    with pytest.raises(Failed) as failed:
        shell.call("fsync", shell.call("open", "lost"))
    assert failed.value.errno == errno.EIO


@simulated
def test_a_damaged_last_record_is_the_end_of_the_log(world: World) -> None:
    leader, host = started(world)
    crash_with_three_records(world, host, damaged=2)
    assert read(leader, "log", 60.0) == b"ab"


@simulated
def test_a_damaged_log_blocks_only_its_locks_until_it_is_discarded(world: World) -> None:
    leader, host = started(world)
    leader.run(SystemCalls.mkdir, "shared")
    shell = leader.shell()
    unrelated = shell.call("open", "shared/unrelated", os.O_RDWR | os.O_CREAT)
    host.run(SystemCalls.size, "shared/unrelated")
    rid = crash_with_three_records(world, host, damaged=1)
    reader = leader.start(SystemCalls.read_file, "log")
    world.await_log(leader, NOT_REPLAYED)
    assert "record 1, at byte" in leader.control(f"fence/{rid}/intent_log")
    shell.call("write", unrelated, 0, b"the lost node had a read lock on this")
    shell.call("fsync", unrelated)
    assert "no replay" in world.order(leader, Order(Verb.DISCARD_LOG, rid=7))
    world.sleep(60.0)
    assert not reader.has_ended
    assert count_in_logs(NOT_REPLAYED, leader) == 1
    discard(leader, rid)
    assert reader.result(DEADLINE) == b"a"
    world.await_log(leader, "successfully reclaimed")
    world.check()


@simulated
def test_a_damaged_log_can_be_discarded_after_a_blackout(world: World) -> None:
    [host] = started(world, 1, 0)
    client = world.add_host()
    rid = crash_with_three_records(world, host, damaged=1)
    host.heal()
    host.mount(f"ro,{AUTO}")  # the control files of such a leader cannot be written
    client.mount()
    reader = client.start(SystemCalls.read_file, "log")
    world.await_log(host, NOT_REPLAYED)
    world.sleep(60.0)
    assert not reader.has_ended
    discard(host, rid)
    assert reader.result(DEADLINE) == b"a"


@simulated
def test_a_replay_is_retried_until_the_log_can_be_read(world: World) -> None:
    leader, host = started(world)
    area = area_of(host)
    crash_with_three_records(world, host)
    image = world.storage.images[META]
    page = image.read(area.page_nr(0) * 4096, 4096)
    image.write(area.page_nr(0) * 4096, bytes(4096))
    reader = leader.start(SystemCalls.read_file, "log")
    world.await_log(leader, NOT_REPLAYED)
    image.write(area.page_nr(0) * 4096, page)
    assert reader.result(DEADLINE) == b"abc"


def crash_with_records_in_three_directories(host: Machine) -> tuple[str, LogArea]:
    """Log an append in each of the directories a, b and c, and lose power.  The host also holds the lock of "idle"."""
    for name in ("a", "b", "c", "idle"):
        host.run(SystemCalls.mkdir, name)
        host.run(SystemCalls.write_file, f"{name}/log", b"old")
    host.run(SystemCalls.syncfs)
    for name in "abc":
        host.run(append, f"{name}/log", b"+")
    found = host.rid, area_of(host)
    host.power_off()
    return found


def await_failed_replay(world: World, *hosts: Machine) -> Machine:
    world.wait_until(lambda: count_in_logs(NOT_REPLAYED, *hosts), "a failed replay", 120.0)
    return next(host for host in hosts if count_in_logs(NOT_REPLAYED, host))


@pytest.mark.parametrize("victim", [0, 2], ids=["leader", "follower"])
@pytest.mark.parametrize("damage", ["checksum", "bad sector"])
@simulated
def test_a_damaged_log_stops_only_the_files_that_it_has_changed(world: World, victim: int, damage: str) -> None:
    hosts = started(world, 3, 1)
    rid, area = crash_with_records_in_three_directories(hosts.pop(victim))
    if damage == "checksum":
        world.storage.images[META].write(area.page_nr(1) * 4096, b"\xdd" * 4096)
    else:
        for host in hosts:
            host.adapter.bad_sectors.add((META, area.page_nr(1) * 4096))
    leader = await_failed_replay(world, *hosts)
    readers = [hosts[0].start(SystemCalls.read_file, f"{name}/log") for name in "abc"]
    for host in hosts:
        host.start(append, "idle/log", b"+").result(DEADLINE)
        write(host, "idle/new")
        host.start(SystemCalls.unlink, "idle/new").result(DEADLINE)
        host.inside.call(host.inside.client.ask, Command.OPEN_INO_MAP, bytes(16))
    unmount(world, hosts[-1])
    hosts[-1].mount()
    assert read(hosts[-1], "idle/log") == b"old+++"
    world.sleep(25.0)
    assert not any(reader.has_ended for reader in readers)
    discard(leader, rid)
    for host in hosts:
        host.adapter.bad_sectors.clear()
    assert [reader.result(DEADLINE) for reader in readers] == [b"old+", b"old", b"old"]
    world.await_log(leader, "successfully reclaimed")
    world.check()


@simulated
def test_all_locks_wait_after_a_failover_if_the_end_of_the_log_is_unreadable(world: World) -> None:
    victim, *hosts = started(world, 3, 0)
    _, area = crash_with_records_in_three_directories(victim)
    for host in hosts:
        host.adapter.bad_sectors.add((META, area.page_nr(2) * 4096))
    reader = await_failed_replay(world, *hosts).start(SystemCalls.read_file, "c/log")
    world.sleep(15.0)
    assert count_in_logs("blocks all locks", *hosts) == 1
    for host in hosts:
        host.adapter.bad_sectors.clear()
    assert reader.result(30.0) == b"old+"


@simulated
def test_a_bad_sector_in_the_unused_part_of_a_log_stops_nothing(world: World) -> None:
    leader, host = started(world)
    _, area = crash_with_records_in_three_directories(host)
    leader.adapter.bad_sectors.add((META, area.page_nr(100) * 4096))
    assert read(leader, "c/log", 60.0) == b"old+"


@simulated
def test_no_record_is_replayed_under_a_lock_that_was_released(world: World) -> None:
    """The first and the last record are misread for a while.  The last one looks as if it was never written."""
    leader, host = started(world)
    _, area = crash_with_records_in_three_directories(host)
    first, last = area.page_nr(0), area.page_nr(2)
    image = world.storage.images[META]
    misread = {number: image.pages.pop(number) for number in (first, last)}
    log = world.storage.start_log()
    assert read(leader, "c/log", 60.0) == b"old"
    for number in misread.keys() - {getattr(entry, "offset", 0) // 4096 for entry in log}:
        image.pages[number] = misread[number]
    assert read(leader, "a/log", 30.0) == b"old+"
    host.heal()
    host.mount()
    assert read(host, "c/log") == b"old"
    world.check()


@pytest.mark.parametrize("victim", [0, 2], ids=["leader", "follower"])
@simulated
def test_a_log_from_before_a_resize_is_replayed(world: World, victim: int) -> None:
    hosts = started(world, 3, 0)
    hosts[victim].run(append, "log", b"a")
    grow(world, hosts[1], meta_factor=2, data_factor=2)
    hosts[victim].run(append, "log", b"b")
    hosts[victim].power_off()
    assert read(hosts[1], "log", 120.0) == b"ab"
    assert count_in_logs(REPLAYED, *hosts) == 1
    world.check()
