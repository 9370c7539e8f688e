"""Queries of the files of a volume: when they block, on what, and how that ends."""

import errno
import threading

import pytest
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.btree import Root
from scoutfs.metadata.forest import super_roots
from scoutfs.metadata.snapshot import Roots
from scoutfs.mount.volume_reader import LOOK_INTERVAL, UNCHANGING_TIMEOUT, VolumeReader
from scoutfs.storage.volume import Volume
from tests import images
from tests.memory import MemoryIO
from tests.server.fakes import RecordedLog


class Source:
    """A server that tests command: `answer` is roots, an error, or None for none at all."""

    def __init__(self, answer: Roots | ScoutfsError | None, *, unchanging: bool = False) -> None:
        self.answer, self.unchanging = answer, unchanging
        self.connected = True
        self.asked = 0

    async def roots(self) -> Roots:
        self.asked += 1
        while self.answer is None:
            await trio.sleep(0.01)
        if isinstance(self.answer, ScoutfsError):
            raise self.answer
        return self.answer


class World:
    def __init__(self, *, unchanging: bool = False) -> None:
        io = MemoryIO({role: images.load("v2-1slot", role) for role in ("meta", "data")})
        self.volume = Volume.open("data", "meta", io=io)
        self.roots = super_roots(self.volume)
        self.source = Source(self.roots, unchanging=unchanging)
        self.log = RecordedLog()
        self.reader = VolumeReader(self.volume, self.source, self.log)

    async def root(self):
        return await self.reader.ask(self.reader.files.inode, 1)


async def test_cached_data_is_returned_without_a_thread(monkeypatch):
    world = World()
    assert (await world.root()).ino == 1

    async def no_thread(*_, **__):
        raise AssertionError("a thread")

    monkeypatch.setattr("scoutfs.mount.volume_reader.offload", no_thread)
    assert (await world.root()).ino == 1


async def test_roots_are_polled_at_most_once_in_an_interval(autojump_clock):
    world = World()
    for _ in range(10):
        await world.root()
    assert world.source.asked == 1
    await trio.sleep(LOOK_INTERVAL)
    assert world.source.asked == 1, "without a query there is no poll"
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(world.root)
    assert world.source.asked == 2
    assert (world.reader.generation, world.reader.timeout) == (0, LOOK_INTERVAL)


async def test_new_roots_are_used(autojump_clock):
    world = World()
    world.source.answer = Roots(Root())
    with pytest.raises(ScoutfsError) as caught:
        await world.root()
    assert caught.value.errno == errno.ENOENT
    world.source.answer = world.roots
    await trio.sleep(LOOK_INTERVAL)
    assert (await world.root()).ino == 1
    assert world.reader.generation == 1
    assert world.log.lines == []


async def test_a_change_of_a_volume_without_a_cluster_is_logged_once(autojump_clock):
    world = World(unchanging=True)
    await world.root()
    assert (world.reader.timeout, world.reader.unchanging) == (UNCHANGING_TIMEOUT, True)
    for seq in range(2):
        world.source.answer = world.roots._replace(srch_root=Root((7, seq), 1))
        await trio.sleep(LOOK_INTERVAL)
        await world.root()
    assert (world.reader.timeout, world.reader.unchanging, world.reader.generation) == (LOOK_INTERVAL, False, 2)
    [line] = world.log.lines
    assert line.startswith("another node is writing to the volume")


def stale(roots: Roots) -> Roots:
    """Return roots whose blocks were reused."""
    ref = roots.fs_root.ref
    return roots._replace(fs_root=roots.fs_root._replace(ref=ref._replace(seq=ref.seq + 1)))


async def test_stale_roots_are_fetched_again_immediately():
    world = World()
    world.source.answer = stale(world.roots)
    with pytest.raises(DamagedBlock):
        await world.root()
    assert world.source.asked == 2, "the same roots again mean damage"
    world.reader._due = trio.current_time() + 1000
    world.source.answer = world.roots
    assert (await world.root()).ino == 1
    assert world.reader.generation == 1


async def test_a_server_error_is_raised_by_the_query():
    world = World()
    world.source.answer = ScoutfsError("no", errno.ECONNABORTED)
    with pytest.raises(ScoutfsError, match="no"):
        await world.root()
    world.source.answer = world.roots
    assert (await world.root()).ino == 1


@pytest.mark.parametrize("ready", [False, True])
async def test_waiting_for_a_server_can_be_interrupted(ready):
    """While it polls the roots, and while a query needs newer ones."""
    world = World()
    if ready:
        world.source.answer = stale(world.roots)
        await world.reader.fresh()
        world.reader._due = trio.current_time() + 1000
    world.source.answer = None
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.root)
            while not world.source.asked > ready:
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        world.source.answer = world.roots
        assert (await world.root()).ino == 1


async def test_the_thread_of_a_cancelled_query_continues():
    world = World()
    await world.root()
    world.reader.files.blocks.cache.forget()
    began, go_on = threading.Event(), threading.Event()
    running = [0]

    def slow():
        world.reader.files.inode(1)
        running[0] += 1
        assert running[0] == 1
        began.set()
        go_on.wait(10)
        running[0] -= 1

    async def ask() -> None:
        await world.reader.ask(slow, fetches=0)

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            while not began.is_set():
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        with trio.move_on_after(0.2) as waiting:
            await ask()
        assert waiting.cancelled_caught
        go_on.set()
        assert (await world.root()).ino == 1


async def test_callers_of_latest_share_one_follow_up_request_for_the_roots(autojump_clock):
    world = World()
    world.source.answer = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.reader.latest)
        await trio.sleep(0.1)
        for _ in range(5):
            nursery.start_soon(world.reader.latest)
        await trio.sleep(0.1)
        world.source.answer = world.roots
    assert world.source.asked == 2
