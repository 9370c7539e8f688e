"""fdatasync of overwritten blocks as one durable AIO write, on disks that are slow, hang or fail."""

import errno
import os
from collections.abc import Callable
from typing import Any

import pytest

from scoutfs.files.caller import ROOT
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.inode import BLOCK_SIZE, read_inode
from scoutfs.storage.device import DeviceError
from tests.client.power_cuts import Flush, Write
from tests.files.contents import read_data
from tests.memory_volume import snapshot
from tests.mount.requests import Failed
from tests.world import steps
from tests.world.inside import TaskCancelled
from tests.world.operations import Operations
from tests.world.storage import DATA
from tests.world.world import World, simulated

OLD, NEW, NEWER = (letter * BLOCK_SIZE for letter in (b"o", b"n", b"N"))
SLOW = 2.0
"""Seconds that a delayed write spends on its way."""


class Database:
    """Client with a file of two blocks, whose data version is open, so that fdatasync needs no commit."""

    def __init__(self, world: World, *, has_aio: bool = True) -> None:
        self.world = world
        self.leader, self.host = world.create(1, 1)
        self.host.adapter.has_aio = has_aio
        self.leader.mount(steps.AUTO)
        self.host.mount()
        self.node = Operations(self.host)
        self.files = self.node.files
        self.ino = self.node.make(b"file", 2 * OLD)
        self.node.inside.call(self.files.sync)
        self.write(0, OLD)
        self.node.inside.call(self.files.sync)
        self.log = world.storage.start_log()

    def write(self, block: int, data: bytes) -> None:
        self.node.write(self.ino, block * BLOCK_SIZE, data)

    def start_sync(self) -> Any:
        return self.node.inside.start(self.files.sync_data, self.ino)

    def start_slow_sync(self, seconds: float = SLOW) -> Any:
        """Overwrite the first block with NEW, and start a sync whose write is delayed."""
        self.write(0, NEW)
        self.host.adapter.delay_next("write", DATA, seconds, "mount.scoutfs")
        sync = self.start_sync()
        self.world.wait_until(lambda: not self.host.adapter.has_delays, "the write", interval=0.001)
        return sync

    def commands(self) -> list[object]:
        """Return the flushes of the data device, and the data and the durability of each write of file data."""
        entries = [entry for entry in self.log if entry.device == "data"]
        found = [entry[2:] if isinstance(entry, Write) else entry for entry in entries]
        return [entry for entry in found if isinstance(entry, Flush) or entry[0] in (OLD, NEW, NEWER)]

    def writes(self) -> list[object]:
        """Return `commands` without the flushes, since the server also flushes from time to time."""
        return [command for command in self.commands() if not isinstance(command, Flush)]

    def stored(self) -> bytes:
        """Return the contents of the file on the devices."""
        volume = self.world.volume()
        items = snapshot(volume)
        inode = read_inode(items, self.ino, 2)
        return read_data(volume, items, inode, 0, inode.size)


@pytest.mark.parametrize("has_aio", [True, False])
@simulated
def test_fdatasync_of_an_overwrite_is_one_write_without_a_commit(world: World, has_aio: bool) -> None:
    database = Database(world, has_aio=has_aio)
    commits = database.files.transactions.commits
    for data in (NEW, OLD):
        database.log.clear()
        database.write(0, data)
        database.start_sync().result()
        database.start_sync().result()
        assert database.commands() == ([(data, True)] if has_aio else [(data, False), Flush("data")])
    assert database.files.transactions.commits == commits


@simulated
def test_blocks_that_were_written_back_still_get_a_flush(world: World) -> None:
    database = Database(world)
    database.write(0, NEW)
    database.node.inside.call(database.files.dirty_data.write_back)
    database.write(1, NEWER)
    database.start_sync().result()
    assert database.commands() == [(NEW, False), (NEWER, False), Flush("data")]


@simulated
def test_a_block_that_is_rewritten_in_flight_is_written_afterwards(world: World) -> None:
    database = Database(world)
    first = database.start_slow_sync()
    database.write(0, NEWER)
    later = [database.start_sync() for _ in range(3)]
    world.sleep(SLOW / 2)
    assert not any(sync.has_ended for sync in (first, *later))
    for sync in (first, *later):
        sync.result()
    assert database.writes() == [(NEW, True), (NEWER, True)]


@simulated
def test_a_lock_moves_only_after_the_write_of_a_cancelled_sync_has_landed(world: World) -> None:
    database = Database(world)
    sync = database.start_slow_sync()
    sync.cancel()
    with pytest.raises(TaskCancelled):
        sync.result(SLOW / 2)
    other = Operations(database.leader)
    other.write(database.ino, 0, NEWER)
    other.inside.call(other.files.sync)
    world.sleep(2 * SLOW)
    assert database.stored() == NEWER + OLD


@simulated
def test_blocks_that_are_freed_in_flight_are_committed_only_after_the_write(world: World) -> None:
    database = Database(world)
    sync = database.start_slow_sync()
    database.node.run(set_size, database.ino, 0, ROOT)
    assert database.node.run(finish_truncate, database.ino)
    database.node.inside.call(database.files.sync)
    assert (NEW, True) in database.commands()
    sync.result()
    steps.finish(world)


@pytest.mark.parametrize("kind", ["write", "flush"])
@simulated
def test_a_sync_waits_while_the_disk_fails(world: World, kind: str) -> None:
    database = Database(world)
    health = database.files.volume.data.health
    database.write(0, NEW)
    database.host.adapter.failing = {(DATA, kind)}
    first = database.start_sync()
    world.sleep(1.0)
    second = database.start_sync()
    world.sleep(2.0)
    assert not first.has_ended
    assert not second.has_ended
    assert health.failed_flushes, "without FUA, a durable write includes a flush"
    database.host.adapter.failing = set()
    first.result()
    second.result()
    world.storage.lose_cache()
    assert database.stored() == NEW + OLD


@simulated
def test_a_write_is_repeated_if_another_flush_fails_meanwhile(world: World) -> None:
    database = Database(world)
    sync = database.start_slow_sync()
    database.host.adapter.failing = {(DATA, "flush")}
    with pytest.raises(DeviceError):
        database.node.inside.call(database.files.volume.data.flush)
    database.host.adapter.failing = set()
    sync.result()
    assert database.writes() == [(NEW, True), (NEW, False)]
    assert database.commands()[-1] == Flush("data")


@simulated
def test_a_rejected_request_is_no_failed_flush(world: World) -> None:
    database = Database(world)
    database.host.adapter.aio_refusal_rate = 0.5
    for data in (NEW, NEWER) * 10:
        database.write(0, 2 * data)
        database.start_sync().result()
        world.storage.lose_cache()
        assert database.stored() == 2 * data
    assert not database.files.volume.data.health.failed_flushes


def start_fdatasync(database: Database, seconds: float) -> Callable[[], object]:
    """Start an fdatasync(2) of a program, whose write is delayed; return a function that waits for its result."""
    program = database.host.shell()
    file = program.call("open", "file", os.O_WRONLY)
    program.call("write", file, 0, NEW)
    database.host.adapter.delay_next("write", DATA, seconds, "mount.scoutfs")
    result = program.start("fsync", file, data_only=True)
    database.world.wait_until(lambda: database.files.dirty_data._durable_write, "the write", interval=0.001)
    return result


@simulated
def test_a_hung_write_stops_neither_the_control_files_nor_the_lease(world: World) -> None:
    database = Database(world)
    result = start_fdatasync(database, 6.0)
    world.sleep(5.0)
    assert database.host.metrics
    assert database.node.inside.call(database.files.is_leased)
    assert database.node.inside.call(lambda: database.files.volume.data.health.blocked_for) > 4.0
    result()
    assert database.writes() == [(NEW, True)]


@simulated
def test_a_forced_unmount_detaches_but_the_node_outlasts_its_write(world: World) -> None:
    database = Database(world)
    host = database.host
    database.start_slow_sync(3.0)
    host.start_unmount(force=True)
    world.wait_until(lambda: not host.linux.is_attached, "the detach", 1.0)
    world.sleep(0.5)
    assert not database.writes()
    assert host.command.process.exit_code is None, "a node that has ended may be reclaimed without a fence"
    world.wait_until(lambda: not host.has_mount, "the exit")


@simulated
def test_a_fenced_node_fails_the_sync_and_rejoins_after_the_write(world: World) -> None:
    """The storage fails the test if the write lands under the key of the successor."""
    database = Database(world)
    host = database.host
    rid = host.rid
    result = start_fdatasync(database, 60.0)
    other = Operations(database.leader)
    other.write(database.ino, 0, NEWER)
    other.inside.call(other.files.sync)
    assert steps.fenced(world) == [host]
    with pytest.raises(Failed) as failure:
        result()
    assert failure.value.errno == errno.EIO
    world.await_rejoin(host, rid)
    assert database.stored() == NEWER + OLD


@simulated
def test_a_sync_without_a_lease_writes_nothing_until_it_is_renewed(world: World) -> None:
    database = Database(world)
    database.write(0, NEW)
    database.host.cut()
    world.await_log(database.host, "the lease has expired")
    sync = database.start_sync()
    world.sleep(0.2)
    assert not sync.has_ended
    assert not database.writes()
    database.host.heal()
    sync.result()
    assert database.stored() == NEW + OLD
