"""Leases that a server grants, and its wait for their end before it reclaims a mount."""

import errno

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH
from scoutfs.fencing.requests import FenceReason
from scoutfs.format.block import BlockError
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetLease
from scoutfs.format.quorum import Event
from scoutfs.quorum.leader_check import LeaderCheck
from tests.network.peer import Peer
from tests.server.fakes import FakeVolume, quorum_config
from tests.server.world import World, serving


async def granted(peer: Peer) -> float:
    return NetLease.parse((await peer.call(Command.RENEW)).payload).milliseconds / 1000


@pytest.mark.parametrize("is_dead", [False, True])
async def test_only_a_dead_node_is_reclaimed_before_its_lease_expires(is_dead: bool, autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        await trio.sleep(10)
        end = trio.current_time() + await granted(peer)
        assert end > trio.current_time() + LENGTH - 1
        world.fences.start(1, "10.0.0.9", FenceReason.CLIENT_RECONNECT)
        if is_dead:
            world.fences.mark_dead(1, "it has no process")
            await wait_all_tasks_blocked()
        else:
            world.fences.mark_fenced(1)
            await trio.sleep_until(end)
            assert list(world.clients.clients) == [1]
            assert not world.service.connected(1)
            await trio.sleep(1)
        assert list(world.clients.clients) == []


async def test_a_dead_node_does_not_wait_behind_a_fenced_one(autojump_clock: MockClock) -> None:
    async with serving() as world:
        for rid in (1, 2):
            await granted(await world.mounted(rid))
            world.fences.start(rid, "10.0.0.9", FenceReason.CLIENT_RECONNECT)
        world.fences.mark_fenced(1)
        await trio.sleep(0.1)
        world.fences.mark_dead(2, "it has no process")
        await wait_all_tasks_blocked()
        assert list(world.clients.clients) == [1]


async def test_a_deposed_server_grants_only_the_rest_of_its_authority_and_stops(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        world.deposed = ScoutfsError("slot 1 has recorded a later leader", errno.ESTALE)
        await trio.sleep(LENGTH - 1)
        assert 0 < await granted(peer) <= 1
        await trio.sleep(2)
        assert world.failure is world.deposed
        assert world.authority.lease.ended


async def test_a_server_survives_a_short_failure_of_its_check(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        world.deposed = ScoutfsError("error reading quorum block of slot 1", errno.EIO)
        await trio.sleep(LENGTH - 1)
        world.deposed = None
        await trio.sleep(LENGTH)
        assert await granted(peer) > LENGTH - 1


async def test_a_doubt_pauses_leases_but_does_not_stop_the_server(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        world.is_doubted = True
        await trio.sleep(3 * LENGTH)
        assert await granted(peer) == 0
        world.is_doubted = False
        await trio.sleep(1)
        assert await granted(peer) > LENGTH - 1


async def test_a_short_lease_does_not_reduce_the_tolerance_for_storage_faults(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(World, "lease_length", 2.0)
    async with serving() as world:
        peer = await world.mounted(1)
        world.deposed = ScoutfsError("error reading quorum block of slot 1", errno.EIO)
        await trio.sleep(LENGTH - 0.5)
        assert await granted(peer) == 0
        world.deposed = None
        await trio.sleep(1)
        assert 1.7 < await granted(peer) <= 2


def test_the_check_for_a_later_leader() -> None:
    volume = FakeVolume(quorum_config())
    check = LeaderCheck(volume, lambda: volume.config.slots)
    volume.elected(0, 0xA, 5)
    check(5)
    volume.blocks[2] = BlockError("quorum block of slot 2", "crc", 1, 2)
    with pytest.raises(ScoutfsError, match="slot 2"):
        check(5)  # it may be in the middle of a write
    check(5)
    volume.record(1, Event.ELECT, 0xB, 6)
    with pytest.raises(ScoutfsError, match="leader of term 6"):
        check(5)
    volume.break_block(2)
    for _ in range(2):
        with pytest.raises(ScoutfsError, match="slot 2"):
            check(6)
