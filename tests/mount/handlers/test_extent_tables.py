"""Small direct reads in the lane, which holds no lock, and the rules by which they count.  The real lane runs here."""

import os
import random
from collections.abc import Callable
from unittest import mock

import pytest

from scoutfs.files.caller import ROOT
from scoutfs.files.data.archive import release
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.store import inode_request
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse import dispatcher
from scoutfs.mount.handlers import extent_tables
from tests.mount.requests import Failed
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.storage import DATA
from tests.world.system_calls import SystemCalls
from tests.world.test_rejoining import assert_fails, fence
from tests.world.world import World, simulated

OLD, SECRET = b"o" * BLOCK_SIZE, b"S" * BLOCK_SIZE
SLOW = 2.0
"""Seconds that a delayed read spends on its way."""


@pytest.fixture
def patient_lane(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep slow reads in the lane, as if the whole process had been stopped meanwhile."""
    monkeypatch.setattr(dispatcher, "OVERDUE", 1000.0)


class Reader:
    """A program that has a file open for direct reads."""

    def __init__(self, host: Machine, name: str = "file") -> None:
        self.host = host
        self.shell = host.shell()
        self.file = self.shell.call("open", name, os.O_RDONLY | os.O_DIRECT)
        self.lane = host.inside.node.access.lane
        self.tables = self.lane.tables
        self.served = self.tables.served = mock.Mock(wraps=self.tables.served)

    def read(self, offset: int = 0, size: int = BLOCK_SIZE) -> bytes:
        return self.shell.call("read", self.file, offset, size)

    def read_in_lane(self, offset: int = 0, size: int = BLOCK_SIZE) -> bytes:
        before = self.served.call_count
        data = self.read(offset, size)
        assert self.served.call_count == before + 1
        return data

    def start_slow_read(self, seconds: float = SLOW) -> Callable[[], bytes]:
        """Start a read that the device executes only later; return a function that waits for its result."""
        assert self.read(5, 100) == OLD[:100]
        self.host.adapter.delay_next("read", DATA, seconds, "mount.scoutfs")
        result = self.shell.start("read", self.file, 0, BLOCK_SIZE)
        self.host.world.wait_until(lambda: self.lane.unanswered, "the read", interval=0.001)
        return result


def new_file(node: Operations, contents: bytes = OLD, name: bytes = b"file") -> int:
    ino = node.make(name, contents)
    node.inside.call(node.files.sync)
    return ino


def give_block_to_another_file(node: Operations, ino: int) -> None:
    """Move the file's block to a new file, and overwrite it there.  A hole remains."""
    target = node.make(b"target")
    node.run(move_blocks, Move(ino, 0, BLOCK_SIZE, target, 0))
    node.write(target, 0, SECRET)
    node.inside.call(node.files.sync)


@pytest.mark.parametrize("has_new_table", [False, True])
@simulated
def test_a_read_is_repeated_if_another_node_had_the_lock_meanwhile(
    world: World, patient_lane: None, has_new_table: bool
) -> None:
    node, other = map(Operations, world.start(1, 1))
    ino = new_file(node)
    reader = Reader(node.host)
    result = reader.start_slow_read()
    give_block_to_another_file(other, ino)
    node.inode(ino)  # the node has the lock again, with another grant
    if has_new_table:
        assert Reader(node.host).read_in_lane() == bytes(BLOCK_SIZE)
    assert reader.lane.unanswered, "nothing waits for the read"
    assert result() == bytes(BLOCK_SIZE)


@pytest.mark.parametrize("is_withdrawn", [False, True])
@simulated
def test_a_read_is_repeated_if_this_node_has_moved_its_blocks(
    world: World, patient_lane: None, is_withdrawn: bool
) -> None:
    [node] = map(Operations, world.start(1))
    ino = new_file(node, OLD * 2)
    reader = Reader(node.host)
    result = reader.start_slow_read()
    if is_withdrawn:
        reader.tables.withdraw(ino)
    give_block_to_another_file(node, ino)
    assert reader.lane.unanswered, "nothing waits for the read"
    assert result() == bytes(BLOCK_SIZE)


@simulated
def test_a_read_does_not_return_blocks_that_were_freed_and_discarded(world: World, patient_lane: None) -> None:
    [node] = map(Operations, world.start(1))
    ino = new_file(node)
    reader = Reader(node.host)
    result = reader.start_slow_read()
    node.run(set_size, ino, 0, ROOT)
    assert not reader.tables.published
    assert node.run(finish_truncate, ino)
    node.inside.call(node.files.sync)
    node.inside.call(node.files.trim, 0, node.files.total_data_blocks, 0)
    assert result() == b""


@simulated
def test_a_read_does_not_count_after_the_lease_has_expired(world: World, patient_lane: None) -> None:
    other, node = map(Operations, world.start(1, 1))
    ino = new_file(node)
    reader = Reader(node.host)
    result = reader.start_slow_read(20)
    node.host.cut()
    give_block_to_another_file(other, ino)
    assert reader.lane.unanswered
    served = reader.served.call_count
    world.wait_until(lambda: not reader.lane.unanswered, "the answer of the device", 100)
    assert reader.served.call_count == served
    node.host.heal()
    with pytest.raises(Failed):
        result()


@simulated
def test_a_fenced_node_rejoins_only_after_its_reads_and_gets_a_new_lane(world: World) -> None:
    _, host = world.start(1, 1)
    new_file(Operations(host))
    reader = Reader(host)
    result = reader.start_slow_read(15)
    begun = world.now
    assert result() == OLD
    assert world.now < begun + 1, "the read was repeated"
    world.await_rejoin(host, fence(world, host))
    assert world.now > begun + 14
    assert_fails(reader.shell, "read", reader.file, 0, BLOCK_SIZE)
    later = Reader(host)
    assert later.read() == later.read_in_lane() == OLD


@simulated
def test_writes_keep_the_table_and_the_reads_in_flight(world: World, patient_lane: None) -> None:
    [node] = map(Operations, world.start(1))
    ino = new_file(node, OLD * 2)
    reader = Reader(node.host)
    result = reader.start_slow_read()
    table = reader.tables.published[ino]
    second = Reader(node.host)
    with mock.patch.object(reader.tables, "publish") as publish:
        for block in 1, 2, 9, 5:  # an overwrite, an append, and sparse writes
            node.write(ino, block * BLOCK_SIZE, SECRET)
            assert second.read_in_lane(block * BLOCK_SIZE) == SECRET
    publish.assert_not_called()
    assert reader.tables.published == {ino: table}
    served = second.served.call_count
    assert result() == OLD
    assert second.served.call_count == served + 1


@simulated
def test_the_lane_returns_what_was_written_last(world: World) -> None:
    """Two nodes change a file in all ways.  Its data is dirty, unflushed or durable."""
    hosts = world.start(1, 1)
    new_file(Operations(hosts[0]), b"")
    reader = Reader(hosts[0])
    shells = [host.shell() for host in hosts]
    files = [shell.call("open", "file", os.O_WRONLY) for shell in shells]
    model = bytearray()
    choices = random.Random(world.scheduler.random.random())
    for _ in range(150):
        shell, file = choices.choices(list(zip(shells, files)), (15, 1))[0]
        start = choices.randrange(40) * BLOCK_SIZE + choices.choice((0, 0, 100))
        end = start + choices.choice((1, 1, 5)) * BLOCK_SIZE
        match choices.choice(["write"] * 6 + ["punch_hole"] * 2 + ["preallocate", "truncate", "fsync", "write_back"]):
            case "write":
                model[:] = model.ljust(end, b"\0")
                model[start:end] = choices.randbytes(end - start)
                shell.call("write", file, start, bytes(model[start:end]))
            case "punch_hole":
                shell.call("punch_hole", file, start, end)
                model[start:end] = bytes(len(model[start:end]))
            case "preallocate":
                shell.call("preallocate", file, start, end - start)
                model[:] = model.ljust(shell.call("size", "file"), b"\0")
            case "truncate":
                shell.call("truncate", file, end)
                model[:] = model[:end].ljust(end, b"\0")
            case "fsync":
                shell.call("fsync", file)
            case "write_back":
                hosts[0].inside.call(hosts[0].inside.files.dirty_data.write_back)
        for offset in max(start - 6000, 0), choices.randrange(len(model) + 1):
            assert reader.read(offset, 32768) == model[offset : offset + 32768]
    assert reader.served.call_count > 100


@simulated
def test_the_lane_does_not_read_offline_blocks_as_zeros(world: World) -> None:
    [node] = map(Operations, world.start(1))
    ino = new_file(node, OLD * 2)
    reader = Reader(node.host)
    assert reader.read() == OLD
    node.run(release, ino, 0, BLOCK_SIZE, node.inode(ino).data_version)
    assert reader.read_in_lane(BLOCK_SIZE) == OLD
    reader.shell.start("read", reader.file, 0, BLOCK_SIZE)
    world.wait_until(lambda: "read" in node.host.control("requests"), "the wait for offline data", 5)


@simulated
def test_a_read_in_the_lane_counts_as_an_access_and_as_a_use_of_the_lock(world: World) -> None:
    [node] = map(Operations, world.start(1))
    ino = new_file(node)
    reader = Reader(node.host)
    assert reader.read() == OLD
    for _ in range(2):
        world.sleep(1)
        node.write(ino, 0, SECRET)
        world.sleep(1)
        lock = inode_request(ino // LOCK_GROUP).start
        uses = node.files.locks.uses(lock)
        assert reader.read_in_lane() == SECRET
        assert node.files.locks.uses(lock) > uses
        node.host.run(SystemCalls.syncfs)
        inode = node.inode(ino)
        assert inode.atime > inode.mtime
    assert reader.lane.tables.published
    reader.shell.call("close", reader.file)
    world.wait_until(lambda: not reader.tables.published, "the end of the table", 5)


@simulated
def test_the_largest_or_the_oldest_table_makes_room(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extent_tables, "RUNS_MAX", 20)
    monkeypatch.setattr(extent_tables, "TABLES_MAX", 2)
    [node] = map(Operations, world.start(1))
    small, fragmented, second, third = (new_file(node, OLD, name) for name in (b"0", b"1", b"2", b"3"))
    readers = [Reader(node.host, name) for name in "0123"]
    published = readers[0].tables.published
    assert readers[0].read() == readers[1].read() == OLD
    assert [*published] == [small, fragmented]
    for block in range(2, 24, 2):
        node.write(fragmented, block * BLOCK_SIZE, OLD)
    assert [*published] == [small]
    assert readers[2].read() == readers[3].read() == OLD
    assert [*published] == [second, third]
