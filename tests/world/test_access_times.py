"""Access times in a cluster: what is stored, when, and at what cost (docs/internals/design.md#access-times)."""

import random
import time

import pytest
import trio

from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.store import inode_request
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.format.uses import FileUse
from scoutfs.mount.handlers import access_times, pending_reads
from tests.world import stdlib
from tests.world.clients import add_client, crash_server, start_clients
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.system_calls import SystemCalls
from tests.world.test_rejoining import fence
from tests.world.world import World, simulated

OLD = 10**12
HOUR = 3600
ROUND = 0.1


@pytest.fixture(autouse=True)
def frequent_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access_times, "INTERVAL", ROUND)


def skip(world: World, seconds: float) -> None:
    """Advance the time of day, without the cost of simulating so many heartbeats."""
    stdlib.EPOCH += seconds  # the process ends with the world
    world.sleep(2 * ROUND)


def old_file(host: Machine, name: str = "file") -> int:
    operations = Operations(host)
    ino = operations.make(name.encode(), b"data")
    operations.run(set_attributes, ino, NewAttributes(atime=OLD, mtime=OLD - 1), ROOT)
    return ino


def atime(host: Machine, ino: int) -> int:
    return Operations(host).inode(ino).atime


def open_all(calls: SystemCalls, names: list[str]) -> None:
    for name in names:
        calls.close(calls.open(name))


@simulated
def test_only_the_atime_changes_and_within_an_hour(world: World) -> None:
    _, writer, reader = start_clients(world, 2)
    ino = old_file(writer)
    before = Operations(writer).inode(ino)
    start = time.time_ns()
    with_fsync = reader.shell()
    file = with_fsync.call("open", "file")
    end = time.time_ns()
    with_fsync.call("fsync", file)
    with_fsync.call("close", file)
    skip(world, 600)
    assert atime(writer, ino) == OLD
    skip(world, HOUR - 660)
    after = Operations(writer).inode(ino)
    assert start <= after.atime <= end
    assert after._replace(atime=OLD) == before
    world.check()


@simulated
def test_a_file_that_stays_open_is_renewed_daily(world: World) -> None:
    _, host = start_clients(world, 1)
    ino = old_file(host)
    host.shell().call("open", "file")
    seen = set()
    for _ in range(60):
        skip(world, HOUR)
        seen.add(atime(host, ino))
    assert len(seen - {OLD}) == 3


@simulated
def test_a_later_utimes_on_another_node_wins(world: World) -> None:
    _, writer, reader = start_clients(world, 2)
    same, chmod = NewAttributes(atime=OLD), NewAttributes(mode=0o600)
    changes = {"same": [same], "older": [NewAttributes(atime=5)], "both": [same, chmod], "chmod": [chmod]}
    inos = {name: old_file(writer, name) for name in changes}
    reader.run(open_all, list(changes))
    skip(world, -100)
    for name, calls in changes.items():
        for new in calls:
            Operations(writer).run(set_attributes, inos[name], new, ROOT)
    reader.run(SystemCalls.syncfs)
    assert [atime(writer, inos[name]) for name in ("same", "older", "both")] == [OLD, 5, OLD]
    assert atime(writer, inos["chmod"]) > OLD


@simulated
def test_a_read_survives_a_local_rename_and_a_read_only_node_stores_none(world: World) -> None:
    read_only, host = start_clients(world, 1)
    ino = old_file(host)
    read_only.run(open_all, ["file"])
    skip(world, HOUR)
    assert atime(host, ino) == OLD
    host.run(open_all, ["file"])
    host.run(SystemCalls.rename, "file", "new")
    skip(world, 61)
    assert atime(host, ino) > OLD


@simulated
def test_a_fence_reports_no_loss(world: World) -> None:
    _, host = start_clients(world, 1)
    ino = old_file(host)
    host.run(SystemCalls.syncfs)
    host.run(open_all, ["file"])
    skip(world, 61)
    assert atime(host, ino) > OLD
    world.await_rejoin(host, fence(world, host))
    assert atime(host, ino) == OLD
    assert host.metrics["fenced"]["last"]["unsynced_files"] == 0
    host.run(SystemCalls.syncfs)


@simulated
def test_a_frozen_node_does_not_make_readers_wait(world: World) -> None:
    leader, reader, frozen = start_clients(world, 2)
    old_file(frozen)
    for host in (leader, reader):
        host.run(open_all, ["file"])
    frozen.freeze()
    skip(world, HOUR)
    start = world.now
    for host in (leader, reader):
        host.run(open_all, ["file"])
    assert world.now - start < 0.1


@simulated
def test_three_hosts_that_read_all_day_move_a_lock_once_a_day(world: World) -> None:
    observer, *hosts = start_clients(world, 3)
    names = [str(nr) for nr in range(12)]
    inos = [old_file(hosts[0], name) for name in names]
    # At first, the files come due at different times of day.
    skip(world, 24 * HOUR)
    for name in names:
        hosts[0].run(open_all, [name])
        skip(world, 2 * HOUR)
    choice = random.Random(1)
    generations = set()
    days = 4
    for _ in range(days * 24 * 4):
        for host in hosts:
            host.run(open_all, choice.sample(names, 4))
        skip(world, HOUR / 4)
        assert time.time() - atime(observer, choice.choice(inos)) / 1e9 < 27 * HOUR
        generations.add(observer.inside.files.locks.granted_gen(inode_request(inos[0] >> 10).start))
    assert days <= len(generations) - 1 <= days + 2


@simulated
def test_a_scan_is_stored_early_instead_of_filling_the_memory(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_reads, "READS_MAX", 8)
    _, host = start_clients(world, 1)
    inos = [old_file(host, str(nr)) for nr in range(30)]
    for nr in range(30):
        host.run(open_all, [str(nr)])
        world.sleep(0.01)
    assert sum(atime(host, ino) == OLD for ino in inos) <= 8


@simulated
def test_a_query_waits_for_a_paused_node_and_a_failover(world: World) -> None:
    leader, asker, reader = start_clients(world, 2)
    ino = old_file(asker)
    reader.shell().call("open", "file")
    reader.pause()
    query = asker.inside.start(asker.inside.files.uses.ask, [ino])
    world.sleep(0.5)
    crash_server(world, leader, asker)
    assert not query.has_ended
    reader.heal()
    assert query.result()[0].is_open


@pytest.mark.parametrize("older", ["scoutfs.server.service", "scoutfs.client.connection.client"])
@simulated
def test_older_versions_are_not_asked(world: World, monkeypatch: pytest.MonkeyPatch, older: str) -> None:
    leader, asker = start_clients(world, 1)
    inos = [old_file(asker, name) for name in ("own", "other")]
    monkeypatch.setattr(f"{older}.EXTENSIONS", EXTENSIONS ^ GreetingFlag.USES)
    if "server" in older:
        crash_server(world, leader, asker)
    asker.shell().call("open", "own")
    add_client(world).shell().call("open", "other")
    own, other = asker.inside.call(asker.inside.files.uses.ask, inos)
    assert (own.is_open, other) == (True, FileUse())


@simulated
def test_store_waits_for_a_busy_node(world: World) -> None:
    _, host = start_clients(world, 1)
    ino = old_file(host)
    host.run(open_all, ["file"])

    async def be_busy() -> None:
        async with host.inside.files._mutex.lock():
            stdlib.EPOCH += HOUR
            await trio.sleep(3 * ROUND)

    host.inside.call(be_busy)
    world.sleep(ROUND)
    assert atime(host, ino) > OLD


@simulated
def test_nightly_backups_on_another_host_are_no_uses(world: World) -> None:
    asker, backup = world.start(1, 1)
    names = [f"f{number}" for number in range(20)]
    inos = [old_file(asker, name) for name in names]
    for opened in names[:1], names[:1], names, names, names:
        skip(world, 24 * HOUR)
        backup.run(open_all, opened)
        world.sleep(ROUND)
    working, *others = asker.inside.call(asker.inside.files.uses.ask, inos)
    assert [round((working.scanned - at) / HOUR) for at in (working.began, working.previous)] == [72, 96]
    assert others == [FileUse(scanned=working.scanned)] * 19
