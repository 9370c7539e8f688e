"""Announcements of extended files between nodes (spec 07 §3.5)."""

from collections.abc import Mapping
from typing import Any

import pytest
import trio

from scoutfs.client.connection import client
from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.volume.held_locks import NoKernel
from scoutfs.client.volume.relay import WINDOW
from scoutfs.format.block import FormatError
from scoutfs.format.net import EXTENSIONS, Command, GreetingFlag
from scoutfs.format.payloads import InoMap
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.server import service
from tests.world import steps
from tests.world.clients import add_client, crash_server, start_clients
from tests.world.inside import Task
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.world import World, simulated


class Kernel(NoKernel):
    """Kernel of a new client, with open files of any inode numbers.  It answers once `may_answer` is set."""

    def __init__(self, world: World, *opened: int, answers: bool = True) -> None:
        self.host = add_client(world)
        self.inside = self.host.inside
        self.opened = opened
        self.calls: list[list[int]] = []
        self.may_answer = trio.Event()
        if answers:
            self.may_answer.set()
        self.inside.call(self.inside.files.serve_kernel, self)

    async def files_grown(self, sizes: Mapping[int, int]) -> list[int]:
        assert all(size == ino // 2 for ino, size in sizes.items())
        self.calls.append(list(sizes))
        await self.may_answer.wait()
        return [ino for ino in sizes if ino in self.opened]

    def announce(self, *inos: int) -> Task[set[int]]:
        """Start to announce that files have grown.  The result has those that may be open on other nodes."""
        return self.inside.start(self.inside.files.announce_growth, {ino: ino // 2 for ino in inos})


def start_with_slow_node(world: World, *opened: int) -> tuple[Machine, Kernel, Kernel]:
    """Return the leader, a client, and a client that has files open and does not answer yet."""
    [leader] = start_clients(world, 0)
    return leader, Kernel(world), Kernel(world, *opened, answers=False)


@simulated
def test_the_result_is_the_union_of_the_responses_of_other_nodes(world: World) -> None:
    inos = [5, 6, *range(100, 400), 1023, *range(1024, 30 * 1024, 512), 2**63 - 1]
    start_clients(world, 0)
    first = Kernel(world, 6)
    assert first.announce(*inos).result() == set()
    second = Kernel(world, 5, 7, 2048)
    Kernel(world, 5, 1023, 2**63 - 1)
    add_client(world)
    assert first.announce().result() == set()
    assert first.announce(*inos).result() == {5, 1023, 2048, 2**63 - 1}
    assert sorted(ino for call in second.calls for ino in call) == inos
    assert not first.calls


@pytest.mark.parametrize("end", ["farewell", "fence"])
@simulated
def test_a_slow_node_releases_locks_and_is_awaited_until_it_is_gone(world: World, end: str) -> None:
    leader, first, second = start_with_slow_node(world, 5)
    announcement = first.announce(5)
    world.wait_until(lambda: second.calls, "the announcement")
    Operations(second.host).make(b"second")
    Operations(first.host).make(b"first")
    assert not announcement.has_ended
    if end == "farewell":
        steps.unmount(world, second.host)
    else:
        second.host.kill()
        assert second.host.adapter.is_registered()
    assert announcement.result() == set()
    assert not second.host.adapter.is_registered()
    if end == "fence":
        world.await_log(leader, "fenced rid")
    assert steps.fenced(world) == ([] if end == "farewell" else [second.host])


@simulated
def test_a_new_server_gets_the_request_and_waits_for_a_late_node(world: World) -> None:
    leader, first, second = start_with_slow_node(world, 5)
    announcement = first.announce(5, 6)
    world.wait_until(lambda: second.calls, "the announcement")
    second.host.pause()
    crash_server(world, leader, first.host)
    world.sleep(1)
    second.host.heal()
    second.inside.call(second.may_answer.set)
    assert announcement.result() == {5}
    assert second.calls == [[5, 6]] * 2


@simulated
def test_a_server_without_the_extension_is_sent_nothing(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, first, second = start_with_slow_node(world)
    announcement = first.announce(5)
    world.wait_until(lambda: second.calls, "the announcement")
    monkeypatch.setattr(service, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.GROWTH)
    monkeypatch.setattr(service.LockAndOmapService, "open_ino_map", lambda *_: pytest.fail("it was sent"))
    crash_server(world, leader, first.host, second.host)
    assert announcement.result() == {5}
    assert first.announce(6, 5000).result() == {6, 5000}


@simulated
def test_a_node_without_the_extension_is_sent_nothing(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    start_clients(world, 0)
    first = Kernel(world)
    monkeypatch.setattr(client, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.GROWTH)
    Kernel(world, 5)
    assert first.announce(5).result() == set()


@simulated
def test_cancelled_announcements_do_not_pile_up(world: World) -> None:
    _, first, second = start_with_slow_node(world, 5)
    for _ in range(2 * WINDOW):
        announcement = first.announce(5)
        world.sleep(0.05)
        announcement.cancel()
    assert len(second.calls) == WINDOW
    second.inside.call(second.may_answer.set)
    assert first.announce(5).result() == {5}


@simulated
def test_errors(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    respond = ServerSession.respond

    def falsify(session: ServerSession, request: PeerRequest, *answer: Any) -> bool:
        return respond(session, request, *([b"invalid"] if request.command is Command.GROWTH else answer))

    async def announce_after_the_end() -> None:
        first.inside.client.abandon()
        await first.inside.files.announce_growth({5: 2})

    start_clients(world, 1)
    first = Kernel(world)
    monkeypatch.setattr(ServerSession, "respond", falsify)
    assert first.announce(6).result() == {6}
    with pytest.raises(NodeEnded):
        first.inside.call(announce_after_the_end)


def test_the_payload():
    payload = bytes([3, *[0] * 7, 9, *[0] * 7, 0x20, *[0] * 126, 0x80, 1, *[0] * 7, 0, 2, *[0] * 6])
    assert InoMap.parse_growth(payload) == (3, 9, 1 << 5 | 1 << 1023, (1, 512))
    assert InoMap(3, 9, 1 << 5 | 1 << 1023, (1, 512)).build() == payload
    too_large = (2**53).to_bytes(8, "little") + payload[8:], payload[:-1] + b"\x80"
    for invalid in (payload[:100], payload[:-8], payload + b"\0", *too_large):
        with pytest.raises(FormatError):
            InoMap.parse_growth(invalid)
