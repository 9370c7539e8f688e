"""Transient faults of the storage: no change is lost, and nothing counts as damage."""

import pytest

from scoutfs.client.volume import transactions
from scoutfs.files.filesystem import Filesystem
from scoutfs.format.payloads import NetStall
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import Volume
from tests.world import steps
from tests.world.clients import add_client, start_clients
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

CONTENTS = bytes(range(256)) * 100


def assert_kept(world: World) -> None:
    """Check that a new node reads the file from an intact volume."""
    assert steps.read(add_client(world), "file") == CONTENTS
    world.check()
    assert not steps.count_in_logs("damaged", *world.hosts)


def stalled_ms(host: Machine) -> int:
    """Return the stall that a node would report to the server."""
    return int(NetStall.parse(host.inside.call(host.inside.client._stall)).milliseconds)


@pytest.mark.parametrize("path", [META, DATA], ids=["meta", "data"])
@pytest.mark.parametrize("kind", ["write", "flush"])
@simulated
def test_a_commit_is_written_again_and_reported_as_stalled(world: World, path: str, kind: str) -> None:
    _, host = start_clients(world, 1)
    Operations(host).make(b"file", CONTENTS)
    host.adapter.failing = {(path, kind)}
    sync = host.inside.start(host.inside.files.sync)
    world.sleep(3.5 * transactions.RETRY_PAUSE)
    assert host.adapter.failures > 3
    assert stalled_ms(host) >= 3000 * transactions.RETRY_PAUSE
    host.adapter.failing = set()
    sync.result()
    assert host.inside.call(host.inside.files.failing_for) == 0
    assert_kept(world)


@simulated
def test_hanging_writes_are_reported_as_stalled(world: World) -> None:
    _, host = start_clients(world, 1)
    Operations(host).make(b"file", CONTENTS)
    host.hang_storage()
    sync = host.inside.start(host.inside.files.sync)
    world.sleep(1.1)
    assert stalled_ms(host) > 1000
    host.heal()
    sync.result()
    assert_kept(world)


@pytest.mark.parametrize("kind", ["write", "flush"])
@simulated
def test_a_server_that_cannot_write_stops_and_the_next_one_responds(world: World, kind: str) -> None:
    leader, host = start_clients(world, 1)
    leader.adapter.failing = {(META, kind)}
    writer = host.start(SystemCalls.write_file, "file", CONTENTS, syncs=True)
    world.await_log(leader, "server stopped")
    assert not writer.has_ended
    leader.adapter.failing = set()
    writer.result()
    assert_kept(world)


@pytest.mark.parametrize("is_leader", [False, True], ids=["own flush", "flush of the server"])
@simulated
def test_blocks_lost_in_a_flush_by_another_thread_are_rewritten(
    world: World, is_leader: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = world.start(1)[0] if is_leader else start_clients(world, 1)[1]
    files = host.inside.files
    writer = files.transactions._writer
    Operations(host).make(b"file", CONTENTS)
    write_out = writer.write_out

    def write_and_lose() -> None:
        monkeypatch.setattr(writer, "write_out", write_out)
        write_out()
        host.adapter.failing = {(META, "flush")}
        with pytest.raises(DeviceError):
            files.volume.meta.flush()
        host.adapter.failing = set()

    monkeypatch.setattr(writer, "write_out", write_and_lose)
    monkeypatch.setattr(transactions, "FEW_BLOCKS", -1)  # the server writes nothing meanwhile
    host.inside.call(files.sync)
    assert host.adapter.failures == 1
    assert_kept(world)


@simulated
def test_a_reader_that_skips_damage_does_not_remember_a_transient_read_error(world: World) -> None:
    [host] = world.start(1)
    ino = Operations(host).make(b"file", CONTENTS)
    host.inside.call(host.inside.files.sync)
    adapter = world.add_host().adapter
    reports = []
    files = Filesystem(Volume.open(DATA, META, io=adapter), report_damage=lambda *report: reports.append(report))
    files.forest._has_damage = True  # as after a damaged block elsewhere
    files.forest.refresh()
    adapter.failing = {(META, "read")}
    with pytest.raises(DeviceError):
        files.inode(ino)
    adapter.failing = set()
    assert files.inode(ino).size == len(CONTENTS)
    assert reports == []
