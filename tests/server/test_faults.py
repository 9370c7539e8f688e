"""Stalls and fences that a server tells its nodes (spec 07 §3.6)."""

import struct

import pytest
import trio
from trio.testing import MockClock

from scoutfs.fencing.requests import FenceReason
from scoutfs.format.block import FormatError
from scoutfs.format.faults import NodeFault, NodeFaultKind, parse_faults
from scoutfs.format.net import Command, GreetingFlag
from tests.network.peer import Peer
from tests.server.world import MEMBER, serving

OURS = GreetingFlag.FAULTS | GreetingFlag.LEASES | GreetingFlag.NAMED_RECALLS
HOST = "10.0.0.9"


async def report(peer: Peer, hanging_ms: int, failing_ms: int = 0) -> None:
    await peer.call(Command.RENEW, struct.pack("<QQ", hanging_ms, failing_ms))


async def faults(peer: Peer) -> list[NodeFault]:
    return parse_faults((await peer.call(Command.GET_FAULTS)).payload)


def entry(kind: int, family: int = 1) -> bytes:
    return struct.pack("<BBB5xQQHHI24x", kind, 1, 1, 7, 2500, family, 0, 0x0A000009)


async def test_a_stall_is_listed_for_as_long_as_it_is_reported(autojump_clock: MockClock) -> None:
    async with serving() as world:
        sick, healthy = await world.mounted(7, OURS | MEMBER), await world.mounted(2, OURS)
        await report(sick, 2500)
        await report(healthy, 999)
        assert (await healthy.call(Command.GET_FAULTS)).payload == entry(0)
        await report(sick, 1000, 9000)
        found = [(fault.kind, fault.seconds) for fault in await faults(healthy)]
        assert found == [(NodeFaultKind.FAILING, 9), (NodeFaultKind.HANGING, 1)]
        await report(sick, 0)
        assert await faults(healthy) == []
        await report(sick, 2500)
        await trio.sleep(10)
        assert await faults(healthy) == [], "its lease has run out"


async def test_many_stalls_do_not_hide_a_fence(autojump_clock: MockClock) -> None:
    async with serving() as world:
        world.fences.start(99, "fd00::1", FenceReason.QUORUM_BLOCK_LEADER)
        world.fences.mark_fenced(99)
        await trio.sleep(10)
        for rid in range(1, 13):
            await report(peer := await world.mounted(rid, OURS), 2**64 - 1, 1000 * rid)
        fence, *stalls = await faults(peer)
        assert (fence.kind, fence.address, fence.is_member, fence.is_back) == (
            NodeFaultKind.LEADER,
            "fd00::1",
            True,
            False,
        )
        assert [stall.seconds for stall in stalls[12:]] == [12, 11, 10, 9, 8, 7]


@pytest.mark.parametrize(
    ("reason", "proof", "kind"),
    [
        (FenceReason.CLIENT_RECONNECT, "fence", NodeFaultKind.ABSENT),
        (FenceReason.CLIENT_RECONNECT, "death", NodeFaultKind.DEAD),
        (FenceReason.CLIENT_RECOVERY, "confirmation", NodeFaultKind.DEAD),
        (FenceReason.CLIENT_EVICTED, "death", NodeFaultKind.EVICTED),
    ],
)
async def test_the_last_fences(reason: FenceReason, proof: str, kind: NodeFaultKind, autojump_clock: MockClock) -> None:
    async with serving() as world:
        for rid in range(1, 11):
            await world.mounted(rid, OURS)
            world.fences.start(rid, HOST, reason)
            if proof == "death":
                world.fences.mark_dead(rid, "killed")
            elif proof == "fence":
                world.fences.mark_fenced(rid)
            else:
                world.fences._has_confirmation = _confirmed
            while rid in world.clients.clients:
                await trio.sleep(0.1)
        await trio.sleep(60)
        found = await faults(await world.mounted(20, OURS))
        assert [fault.rid for fault in found] == list(range(10, 2, -1))
        assert found[0] == (kind, 10, HOST, pytest.approx(60, abs=0.2), False, True)


async def _confirmed(rid: int) -> bool:
    await trio.lowlevel.checkpoint()
    return True


def test_responses_are_checked() -> None:
    assert parse_faults(entry(200) + entry(5)) == [NodeFault(NodeFaultKind.EVICTED, 7, HOST, 2.5, True, True)]
    for data in (entry(0)[:-1], entry(0, family=9)):
        with pytest.raises(FormatError):
            parse_faults(data)
