"""Start and end of transactions, and failing commits, on a volume in memory and in virtual time."""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.open_versions import OpenVersions
from scoutfs.client.volume.transactions import COMMIT_INTERVAL, RETRY_PAUSE, ServerLink, Transactions
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import read_inode
from scoutfs.format.logs import LogTrees
from scoutfs.format.net import Command
from tests.client.mounted_volume import Mount
from tests.client.mounted_volume import Server as Volume
from tests.deadlines import until
from tests.server.fakes import RecordedLog


class Inline(MetadataMutex):
    """Run synchronously: virtual time must not pass meanwhile."""

    async def in_thread(self, function, *arguments):
        await trio.lowlevel.checkpoint()
        return function(*arguments)


class OwnServer:
    """Server of the mount.  It executes a commit, or not, and then the connection ends without a response."""

    def __init__(self, world: World, *, executes: bool) -> None:
        self.world, self.executes = world, executes
        self.has_own_server = True
        self.announced = b""
        self.writes: list[tuple[int, bytes]] = []
        """Writes to the metadata device."""
        self.first = 0
        """Number of writes before the request."""

    def announce(self, payload: bytes) -> None:
        self.announced = payload

    async def ask_own_server(self, command: Command, payload: bytes = b"") -> bytes:
        assert self.announced == payload
        self.has_own_server, self.first = False, len(self.writes)
        if self.executes:
            await self.world.ask(command, payload)
        raise ScoutfsError("the connection has ended", errno.ECONNABORTED)


class World:
    """Mount with `transactions`; `asked` has its requests as (seconds, command), `failures` the next errors."""

    def __init__(self) -> None:
        self.mount = Mount(Volume())
        self.log = RecordedLog()
        self.asked: list[tuple[float, Command]] = []
        self.failures: list[int] = []
        self.abandoned = False
        self.answering = trio.Event()
        self.answering.set()
        self.counters = Counters()
        self.transactions = Transactions(
            self.mount.server.volume,
            self.mount.writer,
            self.mount.cache,
            OpenVersions(self.mount.cache, lambda lock: 0, lambda: False),
            Inline(self.mount.reader),
            ServerLink(self.ask, trio.lowlevel.checkpoint, lambda: self.abandoned),
            self.log,
            self.counters,
        )

    async def ask(self, command: Command, payload: bytes) -> bytes:
        """Respond as the server."""
        self.asked.append((trio.current_time(), command))
        await self.answering.wait()
        if self.failures and command is Command.COMMIT_LOG_TREES:
            raise ScoutfsError("it fails", self.failures.pop(0))
        if command is Command.COMMIT_LOG_TREES:
            parsed = LogTrees.parse(payload)
            parsed.commit_trans_seq = parsed.get_trans_seq
            self.mount.server.cluster.server.next_ino = self.mount.server.next_ino
            self.mount.server.cluster._store(parsed)
        else:
            self.mount.server.cluster.open(self.mount.rid)
        self.mount.server.cluster.commit()
        if command is Command.COMMIT_LOG_TREES:
            return b""
        return LogTrees.build(self.mount.server.cluster.log_trees(self.mount.rid))

    async def make(self, name: bytes) -> int:
        """Create a file in the open transaction."""
        self.mount.transaction = await self.transactions.wait_open()
        return self.mount.make(name).ino

    def is_committed(self, ino: int) -> bool:
        """Return True if a file is on the volume."""
        return read_inode(self.mount.server.forest(), ino, 2) is not None

    def count(self, command: Command) -> int:
        """Return the number of requests to the server."""
        return [asked for _, asked in self.asked].count(command)


@asynccontextmanager
async def running() -> AsyncIterator[World]:
    with trio.fail_after(1000):
        async with trio.open_nursery() as nursery:
            world = World()
            nursery.start_soon(world.transactions.run)
            await world.transactions.wait_open()
            yield world
            nursery.cancel_scope.cancel()


async def test_an_idle_node_commits_every_ten_seconds_unless_the_server_asks_for_commits(
    autojump_clock: MockClock,
) -> None:
    async with running() as world:
        await trio.sleep(3.5 * COMMIT_INTERVAL)
        times = [time for time, command in world.asked if command is Command.COMMIT_LOG_TREES]
        assert [round(after - before) for before, after in pairwise(times)] == [10, 10]
        assert world.count(Command.GET_LOG_TREES) == 4
        assert {name: count for name, count in world.counters.snapshot().items() if count} == {"trans_commit_timer": 3}


async def test_a_commit_includes_all_changes_and_is_shared(autojump_clock: MockClock) -> None:
    async with running() as world:
        ino = await world.make(b"file")
        before = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(world.transactions.commit)
        assert trio.current_time() - before < 1
        assert world.is_committed(ino)
        assert world.count(Command.COMMIT_LOG_TREES) == 1
        assert world.transactions.commits == 1


async def test_a_commit_that_waits_for_the_intent_log_is_not_taken_for_empty(autojump_clock: MockClock) -> None:
    """An unmount without a server would abandon it."""
    async with running() as world:
        await world.transactions.commit()
        await world.make(b"file")
        async with world.transactions.logging:
            world.transactions.want_commit()
            await until(lambda: not world.transactions.is_open)
            assert not world.transactions.has_nothing_to_lose


@pytest.mark.parametrize("executes", [True, False])
async def test_a_lost_response_from_the_local_server(executes: bool, autojump_clock: MockClock) -> None:
    async with running() as world:
        world.transactions._server.own = own = OwnServer(world, executes=executes)
        writes, device = own.writes, world.mount.writer.reader.device
        write = device.write

        def recorded(offset: int, *parts: bytes, durable: bool = False) -> None:
            writes.append((offset, b"".join(parts)))
            write(offset, *parts, durable=durable)

        device.write = recorded
        ino = await world.make(b"file")
        await world.transactions.commit()
        assert world.is_committed(ino)
        assert world.count(Command.COMMIT_LOG_TREES) == 1
        first, later = writes[: own.first], writes[own.first :]
        assert first
        if executes:
            assert not set(first) & set(later), "committed blocks may belong to another mount by now"
        else:
            assert set(first) <= set(later), "unflushed blocks count as lost"
        assert world.log.errors == []


async def test_a_commit_in_progress_is_sufficient(autojump_clock: MockClock) -> None:
    async with running() as world:
        ino = await world.make(b"file")
        world.answering = trio.Event()
        world.transactions.want_commit()
        await until(lambda: world.count(Command.COMMIT_LOG_TREES), 0.01)
        assert not world.transactions.is_open
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.transactions.commit)
            await trio.sleep(5)
            assert "is waiting for the server for 5 s" in world.transactions.waiting_for
            world.answering.set()
        assert world.is_committed(ino)
        await world.transactions.wait_open()
        assert world.count(Command.COMMIT_LOG_TREES) == 1
        assert world.transactions.waiting_for == ""


async def test_reads_continue_while_a_transaction_is_written(autojump_clock: MockClock) -> None:
    async with running() as world:
        await world.make(b"file")
        mutex, writing, written = world.transactions._mutex, trio.Event(), trio.Event()

        async def in_thread(function, *arguments):
            if function == world.transactions.current.write:
                writing.set()
                await written.wait()
            return function(*arguments)

        mutex.in_thread = in_thread
        world.transactions.want_commit()
        await writing.wait()
        with trio.fail_after(1):
            async with mutex.lock():
                assert not world.transactions.is_open
        written.set()
        await world.transactions.wait_open()
        assert world.transactions.commits == 1


async def test_failed_steps_are_retried_every_two_seconds(autojump_clock: MockClock) -> None:
    async with running() as world:
        ino = await world.make(b"file")
        world.failures = [errno.EIO] * 3
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.transactions.commit)
            await trio.sleep(3 * RETRY_PAUSE - 0.5)
            assert world.transactions.failing == "commit failed, retrying every 2 s: it fails"
        assert world.transactions.failing == ""
        times = [time for time, command in world.asked if command is Command.COMMIT_LOG_TREES]
        assert [round(after - before, 1) for before, after in pairwise(times)] == [RETRY_PAUSE] * 3
        assert world.is_committed(ino)
        assert world.log.errors == ["commit failed, retrying every 2 s: it fails"]


async def test_a_commit_with_a_lost_response_is_done_once(autojump_clock: MockClock) -> None:
    """The next server finds it committed (spec 03 §8.3)."""
    async with running() as world:
        ino = await world.make(b"file")
        original, lost = world.ask, []

        async def ask(command: Command, payload: bytes) -> bytes:
            answer = await original(command, payload)
            if command is Command.COMMIT_LOG_TREES and not lost:
                lost.append(payload)
                raise ScoutfsError("the answer is lost", errno.EIO)
            if command is Command.COMMIT_LOG_TREES:
                assert payload == lost[0]
            return answer

        world.transactions._server.ask = ask
        await world.transactions.commit()
        assert world.is_committed(ino)
        assert world.mount.server.cluster.log_trees(1).inode_count_delta == 1


async def test_a_refused_commit_found_on_the_volume_counts_as_successful(autojump_clock: MockClock) -> None:
    """The server had opened the next transaction in the same commit, and died; the next server does not know that."""
    async with running() as world:
        ino = await world.make(b"file")
        original = world.ask

        async def ask(command: Command, payload: bytes) -> bytes:
            answer = await original(command, payload)
            if command is Command.COMMIT_LOG_TREES:
                await original(Command.GET_LOG_TREES, b"")
                raise ScoutfsError("another transaction is open", errno.EIO)
            return answer

        world.transactions._server.ask = ask
        await world.transactions.commit()
        assert world.is_committed(ino)
        assert world.log.errors == []
        assert world.transactions.commits == 1


async def test_nothing_is_sent_after_shutdown(autojump_clock: MockClock) -> None:
    async with running() as world:
        ino = await world.make(b"file")
        world.transactions.want_commit()
        await world.transactions.end()
        assert world.is_committed(ino)
        assert [command for _, command in world.asked[-2:]] == [Command.COMMIT_LOG_TREES, Command.GET_LOG_TREES]
        count = len(world.asked)
        world.transactions.want_commit()
        await trio.sleep(5 * COMMIT_INTERVAL)
        assert len(world.asked) == count


async def test_the_last_commit_succeeds_if_no_transaction_can_be_opened(autojump_clock: MockClock) -> None:
    """All changes are committed; otherwise a damaged allocator would block the unmount forever."""
    async with running() as world:
        ino = await world.make(b"file")
        original, refused = world.ask, []

        async def ask(command: Command, payload: bytes) -> bytes:
            if command is Command.GET_LOG_TREES:
                refused.append(trio.current_time())
                raise ScoutfsError("the allocator is damaged", errno.EIO)
            return await original(command, payload)

        world.transactions._server.ask = ask
        await world.transactions.commit()
        await trio.sleep(10 * RETRY_PAUSE)
        assert "the allocator is damaged" in world.transactions.failing
        with trio.fail_after(RETRY_PAUSE + 0.1):
            await world.transactions.end()
        assert world.transactions.failing == ""
        assert world.is_committed(ino)
        count = len(refused)
        await trio.sleep(5 * COMMIT_INTERVAL)
        assert len(refused) == count


async def test_an_abandoned_node_cannot_change_the_volume(autojump_clock: MockClock) -> None:
    async with running() as world:
        ino = await world.make(b"file")
        world.abandoned, world.failures = True, [errno.ECONNABORTED]
        with pytest.raises(ScoutfsError):
            await world.transactions.commit()
        with pytest.raises(ScoutfsError):
            await world.transactions.wait_open()
        with pytest.raises(ScoutfsError):
            await world.transactions.commit()
        assert not world.is_committed(ino)


async def test_data_is_flushed_before_the_commit_request(autojump_clock: MockClock) -> None:
    async with running() as world:
        events: list[Any] = []
        for name in ("data", "meta"):
            device = getattr(world.mount.server.volume, name)
            device.flush = lambda name=name, since=None: events.append(f"{name} is flushed")
        original = world.ask

        async def ask(command: Command, payload: bytes) -> bytes:
            events.append(command)
            return await original(command, payload)

        world.transactions._server.ask = ask
        await world.make(b"file")
        await world.transactions.commit()
        assert set(events[:2]) == {"data is flushed", "meta is flushed"}
        assert events[2] is Command.COMMIT_LOG_TREES


async def test_data_is_flushed_before_the_commit_request_to_the_local_server(autojump_clock: MockClock) -> None:
    """That server flushes the metadata device, but not the data device."""
    async with running() as world:
        world.transactions._server.own = OwnServer(world, executes=True)
        commits_before_flush: list[int] = []
        device = world.mount.server.volume.data
        device.flush = lambda since=None: commits_before_flush.append(world.count(Command.COMMIT_LOG_TREES))
        await world.make(b"file")
        world.transactions.data.write(100, bytes(4096))
        await world.transactions.commit()
        assert commits_before_flush == [0]
