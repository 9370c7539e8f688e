"""Announcements of extended files between clients and servers in memory (spec 07 §3.5)."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.client.connection import client
from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.volume.growth import WINDOW
from scoutfs.client.volume.held_locks import NoKernel
from scoutfs.fencing.requests import FenceReason
from scoutfs.files.store import inode_request
from scoutfs.format.block import FormatError
from scoutfs.format.net import EXTENSIONS, Command, GreetingFlag
from scoutfs.format.payloads import InoMap, LockMode
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.server import service
from tests.client.memory_cluster import MemoryCluster, MemoryMount, cluster_on, new_images
from tests.file_locks.test_cluster import fail_over
from tests.memory import MemoryIO


class Kernel(NoKernel):
    """Kernel with open files, which answers while `may_answer` is set."""

    def __init__(self, mount: MemoryMount, opened: Collection[int]) -> None:
        self.mount, self.opened = mount, opened
        self.calls: list[list[int]] = []
        self.called, self.may_answer = trio.Event(), trio.Event()

    async def files_grown(self, sizes: Mapping[int, int]) -> list[int]:
        assert all(size == ino // 2 for ino, size in sizes.items())
        self.calls.append(list(sizes))
        self.called.set()
        await self.may_answer.wait()
        return [ino for ino in sizes if ino in self.opened]


async def mounted(cluster: MemoryCluster, rid: int, *opened: int, answers: bool = True) -> tuple[MemoryMount, Kernel]:
    mount = await cluster.mount(rid, works=False)
    mount.files.serve_kernel(kernel := Kernel(mount, opened))
    if answers:
        kernel.may_answer.set()
    await mount.client.renewals.wait_valid()
    return mount, kernel


async def expect(mount: MemoryMount, inos: list[int], opened: set[int]) -> None:
    assert await mount.files.announce_growth({ino: ino // 2 for ino in inos}) == opened


async def test_the_result_is_the_union_of_the_responses_of_other_nodes():
    inos = [5, 6, *range(100, 400), 1023, *range(1024, 30 * 1024, 512), 2**63 - 1]
    async with cluster_on(MemoryIO(new_images()), 20) as cluster:
        first, own = await mounted(cluster, 1, 6)
        await expect(first, inos, set())
        (_, kernel), _ = await mounted(cluster, 2, 5, 7, 2048), await mounted(cluster, 3, 5, 1023, 2**63 - 1)
        await (await cluster.mount(4, works=False)).client.wait_usable()
        await expect(first, [], set())
        await expect(first, inos, {5, 1023, 2048, 2**63 - 1})
        assert sorted(ino for call in kernel.calls for ino in call) == inos
        assert not own.calls


@pytest.mark.parametrize("end", ["farewell", "fence"])
async def test_a_slow_node_releases_locks_and_is_awaited_until_it_is_gone(end: str):
    async with cluster_on(MemoryIO(new_images()), 20) as cluster, trio.open_nursery() as nursery:
        (first, _), (second, kernel) = await mounted(cluster, 1), await mounted(cluster, 2, 5, answers=False)
        nursery.start_soon(expect, first, [5], set())
        await kernel.called.wait()
        for mount in (second, first):
            async with mount.files.locked(inode_request(0, LockMode.WRITE)):
                assert nursery.child_tasks
        if end == "farewell":
            await second.files.leave(print)
        else:
            second.kill()
            cluster.server.fences.start(2, "127.0.0.1", FenceReason.CLIENT_RECONNECT)
            cluster.server.fences.answer(2, "fenced")


async def test_a_new_server_gets_the_request_and_waits_for_a_late_node():
    async def dial_late(*arguments):
        await may_connect.wait()
        return await cluster.dial(*arguments)

    may_connect = trio.Event()
    async with cluster_on(MemoryIO(new_images()), 20) as cluster, trio.open_nursery() as nursery:
        (first, _), (second, kernel) = await mounted(cluster, 1), await mounted(cluster, 2, 5, answers=False)
        nursery.start_soon(expect, first, [5, 6], {5})
        await kernel.called.wait()
        second.client._dial = dial_late
        await fail_over(cluster, first)
        await wait_all_tasks_blocked(0.02)
        may_connect.set()
        kernel.may_answer.set()
    assert kernel.calls == [[5, 6]] * 2


async def test_a_server_without_the_extension_is_sent_nothing(monkeypatch: pytest.MonkeyPatch):
    async with cluster_on(MemoryIO(new_images()), 20) as cluster, trio.open_nursery() as nursery:
        (first, _), (second, kernel) = await mounted(cluster, 1), await mounted(cluster, 2, answers=False)
        nursery.start_soon(expect, first, [5], {5})
        await kernel.called.wait()
        monkeypatch.setattr(service, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.GROWTH)
        monkeypatch.setattr(service.LockAndOmapService, "open_ino_map", lambda *_: pytest.fail("it was sent"))
        await fail_over(cluster, first, second)
        await expect(first, [6, 5000], {6, 5000})


async def test_a_node_without_the_extension_is_sent_nothing(monkeypatch: pytest.MonkeyPatch):
    async with cluster_on(MemoryIO(new_images()), 20) as cluster:
        first, _ = await mounted(cluster, 1)
        monkeypatch.setattr(client, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.GROWTH)
        await mounted(cluster, 2, 5)
        await expect(first, [5], set())


async def test_cancelled_announcements_do_not_pile_up():
    async with cluster_on(MemoryIO(new_images()), 20) as cluster:
        (first, _), (_, kernel) = await mounted(cluster, 1), await mounted(cluster, 2, 5, answers=False)
        for _ in range(2 * WINDOW):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(first.files.announce_growth, {5: 2})
                await wait_all_tasks_blocked()
                nursery.cancel_scope.cancel()
        assert len(kernel.calls) == WINDOW
        kernel.may_answer.set()
        await expect(first, [5], {5})


async def test_errors(monkeypatch: pytest.MonkeyPatch):
    respond = ServerSession.respond

    def falsify(session: ServerSession, request: PeerRequest, *answer: Any) -> bool:
        return respond(session, request, *([b"invalid"] if request.command is Command.GROWTH else answer))

    async with cluster_on(MemoryIO(new_images()), 20) as cluster:
        (first, _), _ = await mounted(cluster, 1), await mounted(cluster, 2)
        monkeypatch.setattr(ServerSession, "respond", falsify)
        await expect(first, [6], {6})
        first.client.abandon()
        with pytest.raises(NodeEnded):
            await first.files.announce_growth({5: 2})


def test_the_payload():
    payload = bytes([3, *[0] * 7, 9, *[0] * 7, 0x20, *[0] * 126, 0x80, 1, *[0] * 7, 0, 2, *[0] * 6])
    assert InoMap.parse_growth(payload) == (3, 9, 1 << 5 | 1 << 1023, (1, 512))
    assert InoMap(3, 9, 1 << 5 | 1 << 1023, (1, 512)).build() == payload
    too_large = (2**53).to_bytes(8, "little") + payload[8:], payload[:-1] + b"\x80"
    for invalid in (payload[:100], payload[:-8], payload + b"\0", *too_large):
        with pytest.raises(FormatError):
            InoMap.parse_growth(invalid)
