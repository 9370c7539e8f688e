"""Free space for statfs(2): numbers of the server, own changes, and answers without a server."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest
import trio

from scoutfs.metadata.free_space import Statfs
from scoutfs.mount.fuse.free_space import FRESH, SOON, FreeSpace

STORED = Statfs(bytes(16), 10, 100, 500, 1000, 7)


@dataclass
class Own:
    commits: int = 0
    committed_data_blocks: int = 0
    freed_data_blocks: int = 0
    writable_data_blocks: int | None = None


class Server:
    """Server that answers after `delay` seconds."""

    def __init__(self) -> None:
        self.free, self.delay, self.connected, self.asked = 500, 0.0, True, 0

    async def ask(self) -> Statfs:
        self.asked += 1
        await trio.sleep(self.delay)
        return replace(STORED, free_data_blocks=self.free)


async def stored() -> Statfs:
    return STORED


@pytest.fixture
async def world(autojump_clock, nursery):
    server, own = Server(), Own()
    space = FreeSpace(server.ask, stored, lambda: server.connected, own)
    nursery.start_soon(space.run)
    return server, own, space


async def test_concurrent_requests_ask_the_server_once(world):
    server, _, space = world
    server.free = 400
    assert (await space.statfs()).free_data_blocks == 400
    server.free = 300
    assert (await space.statfs()).free_data_blocks == 400
    assert server.asked == 1
    await trio.sleep(2 * FRESH)
    assert (await space.statfs()).free_data_blocks == 300


async def test_without_a_server_the_last_known_numbers_are_returned(world):
    server, _, space = world
    server.connected, server.delay = False, float("inf")
    start = trio.current_time()
    assert (await space.statfs()).free_data_blocks == 500
    assert trio.current_time() - start < SOON
    # a server that hangs delays the answer, and does not prevent it
    server.connected = True
    assert (await space.statfs()).free_data_blocks == 500
    assert trio.current_time() - start < 2 * SOON


async def test_local_changes_count_before_they_are_committed(world):
    _, own, space = world
    await space.statfs()
    own.freed_data_blocks = 50
    assert (await space.statfs()).free_data_blocks == 550
    own.freed_data_blocks = -600
    assert (await space.statfs()).free_data_blocks == 0


async def test_committed_changes_count_once(world):
    server, own, space = world
    own.commits, own.committed_data_blocks, own.freed_data_blocks = 1, 50, 60
    server.free = 550
    assert (await space.statfs()).free_data_blocks == 560


async def test_space_that_this_node_cannot_get_is_not_writable(world):
    _, own, space = world
    assert (await space.statfs()).writable_data_blocks == 500
    own.writable_data_blocks = 3
    found = await space.statfs()
    assert (found.free_data_blocks, found.writable_data_blocks) == (500, 3)
