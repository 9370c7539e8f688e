"""A server whose mounts wait for one that is stalled or silent."""

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from scoutfs.errors import ScoutfsError
from scoutfs.format.keys import Key
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.payloads import LockMode, NetStall, OpenInoMapArgs
from scoutfs.locks.messages import LockMessage
from scoutfs.network.connection import Connection
from scoutfs.network.session import PeerRequest
from scoutfs.server.fencing.eviction import Limits
from scoutfs.server.locks.lock_and_omap import REVOKE_WARNING
from scoutfs.server.trees import get_log_trees
from tests.network.peer import Peer
from tests.server.fakes import memory_volume
from tests.server.test_failover import recover
from tests.server.world import MEMBER, TERM, World, serving

OURS = MEMBER | GreetingFlag.PROGRESS | GreetingFlag.NAMED_RECALLS
SICK, WAITER = 1, 2


def lock(mode: LockMode) -> bytes:
    return LockMessage(Key(16, 1024).sort_bytes, LockMode.NULL, mode).build()


@asynccontextmanager
async def reporting(peer: Peer, stalled: Callable[[], float]) -> AsyncIterator[list[PeerRequest]]:
    """Answer PROGRESS with the seconds of `stalled`, and nothing else; yield the other requests."""
    others: list[PeerRequest] = []

    async def report() -> None:
        while (frame := await peer.frame()) is not None:
            request = peer.session.receive(frame)
            if isinstance(request, PeerRequest) and request.command is Command.PROGRESS:
                peer.session.respond(request, NetStall.build({"milliseconds": int(stalled() * 1000)}))
                await peer.flush()
            elif isinstance(request, PeerRequest):
                others.append(request)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(report)
        yield others
        nursery.cancel_scope.cancel()


async def contended(world: World, flags: GreetingFlag = OURS) -> tuple[Peer, Peer]:
    """Return a mount that holds a lock, and one that waits for it."""
    sick, waiter = await world.mounted(SICK, flags), await world.mounted(WAITER, OURS)
    await sick.call(Command.LOCK, lock(LockMode.WRITE))
    await waiter.ask(Command.LOCK, lock(LockMode.WRITE))
    return sick, waiter


async def seconds_until_request(world: World) -> float | None:
    """Return the time until the next fence request; None if there is none in 100 s."""
    begin = trio.current_time()
    with trio.move_on_after(100):
        while not world.fences.pending():
            await world.fences.changed()
        assert [view.rid for view in world.fences.pending()] == [SICK]
        return trio.current_time() - begin
    return None


def about(seconds: float) -> object:
    return pytest.approx(seconds, abs=1.5)


@pytest.mark.parametrize("seconds", [5, 30])
async def test_a_node_that_cannot_write_is_fenced_and_its_lock_is_granted(seconds: int, autojump_clock: MockClock):
    async with serving() as world:
        world.limits = Limits(seconds)
        sick, waiter = await contended(world)
        async with reporting(sick, lambda: 1000):
            assert await seconds_until_request(world) == about(seconds)
        assert world.log.has("is making no progress while other nodes are waiting for it, fencing rid 0000000000000001")
        world.fences.mark_fenced(SICK)
        assert await waiter.answer() is not None


@pytest.mark.parametrize("fault", ["hangs", "fails"])
async def test_the_holder_of_a_lock_is_not_blamed_for_the_storage_of_the_leader(fault: str, autojump_clock: MockClock):
    async with serving() as world:
        holder, _ = await contended(world)
        world.storage_hangs = fault == "hangs"
        world.storage_error = ScoutfsError("meta: Input/output error", errno.EIO)
        async with reporting(holder, lambda: 0):
            await trio.sleep(REVOKE_WARNING + 2)
        assert world.log.has("this host's storage is failing or hung, and other nodes are waiting for a lock")
        assert not world.log.has("is not releasing a lock")
        assert not world.log.has("umount")


async def test_a_slow_node_is_not_fenced(autojump_clock: MockClock) -> None:
    async with serving() as world:
        sick, _ = await contended(world)
        async with reporting(sick, lambda: trio.current_time() % 20):
            assert await seconds_until_request(world) is None


@pytest.mark.parametrize(("answers", "seconds"), [(True, 30), (False, 11)])
async def test_a_stopped_node_gets_more_time_than_a_silent_host(answers, seconds, autojump_clock: MockClock) -> None:
    async with serving() as world:
        world.hosts_answer = answers
        await contended(world)
        assert await seconds_until_request(world) == about(seconds)


async def test_a_kernel_module_node_is_not_asked_for_progress_and_not_fenced(autojump_clock: MockClock) -> None:
    async with serving() as world:
        world.hosts_answer = False
        sick, _ = await contended(world, MEMBER)
        async with reporting(sick, lambda: pytest.fail("PROGRESS was not offered")):
            assert await seconds_until_request(world) is None


async def test_a_node_that_waits_for_its_own_lock_delays_no_other(autojump_clock: MockClock) -> None:
    async with serving() as world:
        sick = await world.mounted(SICK, OURS)
        await sick.call(Command.LOCK, lock(LockMode.WRITE_ONLY))
        await sick.ask(Command.LOCK, lock(LockMode.READ))
        async with reporting(sick, lambda: 1000) as requests:
            assert await seconds_until_request(world) is None
        assert [request.command for request in requests] == [Command.LOCK]


async def test_a_missing_open_inode_map_leads_to_eviction(autojump_clock: MockClock) -> None:
    async with serving() as world:
        await world.mounted(SICK, OURS)
        waiter = await world.mounted(WAITER, OURS)
        await waiter.ask(Command.OPEN_INO_MAP, OpenInoMapArgs.build({"group_nr": 0, "req_id": 0}))
        assert await seconds_until_request(world) == about(30)


@pytest.mark.parametrize(("stalled", "seconds"), [(1000, about(30)), (0, None)])
async def test_a_missing_growth_response_leads_to_eviction(
    stalled: int, seconds: object, autojump_clock: MockClock
) -> None:
    async with serving() as world:
        sick, waiter = [await world.mounted(rid, OURS | GreetingFlag.GROWTH) for rid in (SICK, WAITER)]
        await waiter.ask(Command.GROWTH, bytes(16) + b"\x01" + bytes(127 + 8))
        async with reporting(sick, lambda: stalled):
            assert await seconds_until_request(world) == seconds


async def test_a_missing_commit_that_blocks_a_merge_leads_to_eviction(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving() as world:
        sick, waiter = await world.mounted(SICK, OURS), await world.mounted(WAITER, OURS)
        await sick.call(Command.GET_LOG_TREES)
        await waiter.call(Command.COMMIT_LOG_TREES, (await waiter.call(Command.GET_LOG_TREES)).payload)
        assert await seconds_until_request(world) is None
        monkeypatch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", -1)
        await waiter.call(Command.GET_LOG_TREES)
        assert await seconds_until_request(world) == about(30)


@pytest.mark.parametrize("doubt", ["storage", "leadership"])
async def test_the_timeout_restarts_after_a_fault_on_the_leader(doubt: str, autojump_clock: MockClock) -> None:
    async with serving() as world:
        await contended(world)
        await trio.sleep(25)
        world.may_fence = doubt != "leadership"
        world.storage_error = ScoutfsError("down", errno.EIO) if doubt == "storage" else None
        await trio.sleep(8)
        world.may_fence, world.storage_error = True, None
        assert await seconds_until_request(world) == about(30)


async def test_a_server_without_storage_stops_instead_of_fencing(autojump_clock: MockClock) -> None:
    async with serving() as world:
        world.storage_error = ScoutfsError("down", errno.EIO)
        await contended(world)
        await world.ended.wait()
        assert "another member has to lead" in str(world.failure)
        assert not world.log.has("fencing")


@pytest.mark.parametrize("stopped", [False, True])
async def test_a_server_stops_if_its_large_packets_reach_no_node(stopped: bool, autojump_clock: MockClock, monkeypatch):
    monkeypatch.setattr(Connection, "is_unacknowledged", not stopped)
    async with serving() as world:
        await contended(world)
        assert await seconds_until_request(world) == (about(30) if stopped else None)
        assert world.ended.is_set() != stopped


async def test_a_failed_fence_is_repeated_until_the_node_recovers(autojump_clock: MockClock) -> None:
    async with serving() as world:
        sick, _ = await contended(world)
        stalled = 1000
        async with reporting(sick, lambda: stalled):
            await seconds_until_request(world)
            world.fences.mark_error(SICK)
            await trio.sleep(6)
            assert [view.error for view in world.fences.pending()] == [False]
            stalled = 0
            await trio.sleep(40)
            assert world.fences.pending() == ()
        assert (await sick.call(Command.GET_LAST_SEQ)).error == 0


@pytest.mark.parametrize(
    ("flags", "answers", "predecessor", "seconds"),
    [(OURS, False, None, 11), (OURS, False, SICK, 0.25), (OURS, True, SICK, 30), (MEMBER, False, SICK, 30)],
)
async def test_timeout_for_a_missing_node_after_a_failover(
    flags, answers, predecessor, seconds, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = memory_volume()
    async with serving(volume=volume) as world:
        await world.mounted(SICK, flags)
        session = (await world.mounted(WAITER, OURS)).session
    monkeypatch.setattr(World, "predecessor", predecessor)
    monkeypatch.setattr(World, "hosts_answer", answers)
    async with serving(volume=volume, term=TERM + 1) as world:
        waiter = world.connect(WAITER, OURS, session)
        await waiter.greet()
        await recover(waiter)
        assert await seconds_until_request(world) == about(seconds)


async def test_time_a_greeting_spends_waiting_at_the_server_does_not_count(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = memory_volume()
    async with serving(volume=volume) as world:
        session = (await world.mounted(WAITER, OURS)).session
    async with serving(volume=volume, term=TERM + 1) as world:
        change = world.volume.change

        async def slow_change(make):
            await trio.sleep(60)
            return await change(make)

        monkeypatch.setattr(world.volume, "change", slow_change)
        waiter = world.connect(WAITER, OURS, session)
        with trio.move_on_after(59):
            await waiter.greet()
        assert world.fences.pending() == ()
        await trio.sleep(10)
        assert world.fences.pending() == ()
        assert world.service.connected(WAITER)
