"""Trims of a mounted volume discard free blocks only, and lose none."""

import errno
import math

import pytest

from scoutfs.client.volume import trim
from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extents import read_extents
from scoutfs.files.data.zeroing import zero
from scoutfs.files.errors import NoSpace, Unsupported
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.block import DATA_START_BLKNO
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.server import service
from scoutfs.server.trees import data_recall, lending
from tests.client.volume.test_space import DATA_BLOCKS, META_BLOCKS, fill, free_blocks
from tests.memory_volume import snapshot
from tests.world.clients import add_client, crash_server, logged_errors, start_clients
from tests.world.inside import Task, TaskCancelled
from tests.world.operations import Operations
from tests.world.scheduler import WaitQueue
from tests.world.storage import DATA
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

FREE = DATA_BLOCKS - DATA_START_BLKNO
EACH_ROLE = pytest.mark.parametrize("is_leader", [True, False], ids=["leader", "client"])


class Trimmer(Operations):
    """Only writer of a new volume, with a record of its discards.

    blocks: discarded blocks, in order
    commits: for each discard, the number of the node's commits before it
    """

    def __init__(self, world: World, *, is_leader: bool = False) -> None:
        sizes = {"meta_blocks": META_BLOCKS, "data_blocks": DATA_BLOCKS}
        hosts = world.start(1, **sizes) if is_leader else start_clients(world, 1, **sizes)
        super().__init__(hosts[-1])
        self.blocks: list[int] = []
        self.commits: list[int] = []
        self._world = world
        self._is_held = False
        self._released = WaitQueue(world.scheduler)
        self._discard = self.host.adapter.discard
        self.host.adapter.discard = self._record_discard

    def trim(self, first: int = 0, end: int = DATA_BLOCKS, least: int = 0) -> int:
        return self.inside.call(self.files.trim, first, end, least)

    def start_held_trim(self) -> Task[int]:
        """Start a trim, and wait for its first discard, which stays in flight until `release`."""
        self._is_held = True
        task = self.inside.start(self.files.trim, 0, DATA_BLOCKS, 0)
        self._world.wait_until(lambda: self.blocks, "the first discard")
        return task

    def release(self) -> None:
        self._is_held = False
        self._released.wake_all()

    def _record_discard(self, fd: int, offset: int, length: int) -> None:
        assert self.host.adapter.place(fd) == (DATA, 0)
        self.blocks += range(offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE)
        self.commits.append(self.files.transactions.commits)
        self._released.wait_for(lambda: not self._is_held)
        self._discard(fd, offset, length)


def committed_blocks(world: World, ino: int) -> set[int]:
    extents = read_extents(snapshot(world.volume()), ino, DATA_BLOCKS)
    return {block for extent in extents for block in range(extent.blkno, extent.blkno + extent.length)}


def blocks_of(world: World, node: Operations, ino: int) -> set[int]:
    node.inside.call(node.files.sync)
    return committed_blocks(world, ino)


def held_in(world: World) -> int:
    """Return the number of free data blocks in the open transactions of all nodes."""
    return sum(host.inside.call(host.inside.files.transactions.wait_open).space.available for host in world.hosts)


def assert_nothing_is_lost(world: World, node: Operations, used: int = 0) -> None:
    node.inside.call(node.files.commit)
    assert free_blocks(node) == FREE - used
    assert logged_errors(world) == []
    world.check()


@EACH_ROLE
@simulated
def test_the_selected_free_blocks_are_discarded_once(
    world: World, is_leader: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trim, "LENT_EXTENTS_MAX", 7)
    monkeypatch.setattr(lending, "SEARCHED_MAX", 11)
    node = Trimmer(world, is_leader=is_leader)
    ino = node.make(b"file")
    fill(node, ino, 300 * BLOCK_SIZE)
    before = blocks_of(world, node, ino)
    for block in range(1, 100, 3):
        node.run(zero, ino, block * BLOCK_SIZE, BLOCK_SIZE, ROOT)
    node.run(zero, ino, 200 * BLOCK_SIZE, 5 * BLOCK_SIZE, ROOT)
    first = min(before)
    assert node.trim(0, first + 203, 2) == 3
    assert node.blocks == [first + 200, first + 201, first + 202]
    node.blocks.clear()
    count = node.trim(0, 2**52, 0)
    used = blocks_of(world, node, ino)
    assert count == len(node.blocks) == FREE - len(used) - held_in(world)
    assert node.blocks == sorted(set(node.blocks) - used)
    assert before - used <= set(node.blocks)
    assert_nothing_is_lost(world, node, len(used))


@EACH_ROLE
@simulated
def test_no_node_gets_blocks_until_their_discard_completes(
    world: World, is_leader: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill_up(calls: SystemCalls) -> None:
        with pytest.raises(NoSpace):
            fill(writer, ino, DATA_BLOCKS * BLOCK_SIZE)

    def is_recalling() -> bool:
        return any(wait == "recall" for _, wait in leader.server.service._requests.waits())

    monkeypatch.setattr(data_recall, "RECALL_TIMEOUT", math.inf)
    trimmer = Trimmer(world, is_leader=is_leader)
    leader = world.hosts[0]
    writer = Operations(add_client(world))
    ino = writer.make(b"file")
    trimming = trimmer.start_held_trim()
    trimmer.inside.call(trimmer.files.transactions.want_commit)
    crash_server(world, leader)
    writer.inside.call(writer.files.commit)
    filling = writer.host.start(fill_up)
    world.wait_until(is_recalling, "the recall of the trimmer's blocks")
    assert committed_blocks(world, ino).isdisjoint(trimmer.blocks)
    trimmer.release()
    trimming.result()
    filling.result()
    used = len(blocks_of(world, writer, ino))
    assert used > FREE - 100
    assert_nothing_is_lost(world, writer, used)


@simulated
def test_a_commit_interrupts_a_trim_which_then_continues(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trim, "DISCARD_MAX", 1000)
    monkeypatch.setattr(trim, "TURN", -1.0)
    node = Trimmer(world)
    trimming = node.start_held_trim()
    node.inside.call(node.files.transactions.want_commit)
    node.release()
    trimming.result()
    assert node.commits[0] < node.commits[1] == node.commits[2]
    assert node.blocks == list(range(DATA_START_BLKNO + held_in(world), DATA_BLOCKS))


@simulated
def test_a_cancelled_trim_returns_immediately_and_starts_no_more_discards(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trim, "DISCARD_MAX", 10)
    node = Trimmer(world)
    trimming = node.start_held_trim()
    trimming.cancel()
    with pytest.raises(TaskCancelled):
        trimming.result(timeout=0.1)
    node.release()
    assert_nothing_is_lost(world, node)
    assert len(node.blocks) == 10


@simulated
def test_a_loan_is_returned_if_its_response_is_lost(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lose_once(*arguments):
        monkeypatch.undo()
        await node.inside.client.ask_if_shared(*arguments)
        raise ScoutfsError("the connection has ended", errno.ECONNABORTED)

    node = Trimmer(world)
    monkeypatch.setattr(node.inside.client, "ask_if_shared", lose_once)
    assert node.trim() == FREE - held_in(world)
    assert_nothing_is_lost(world, node)


@simulated
def test_a_device_that_cannot_discard(world: World) -> None:
    def refuse(fd: int, offset: int, length: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "")

    node = Trimmer(world)
    node.host.adapter.discard = refuse
    with pytest.raises(ScoutfsError, match="discarding") as caught:
        node.trim()
    assert caught.value.errno == errno.EOPNOTSUPP
    assert_nothing_is_lost(world, node)


@simulated
def test_a_server_without_the_extension(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "EXTENSIONS", EXTENSIONS & ~GreetingFlag.TRIM)
    node = Trimmer(world)
    with pytest.raises(Unsupported, match="kernel module"):
        node.trim()
    assert node.blocks == []
