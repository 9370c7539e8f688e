"""Free space for statfs(2): numbers of the server, own changes, and answers without a server."""

import struct
from dataclasses import dataclass, replace
from unittest.mock import Mock

import pytest
import trio

from scoutfs.files.quota_ledger import Account, Usage
from scoutfs.format.quota import QuotaOp
from scoutfs.metadata.free_space import Statfs
from scoutfs.mount.fuse.free_space import FRESH, SOON, FreeSpace, SpaceNow, UncountedSpace
from scoutfs.mount.fuse.statfs import statvfs_of

STORED = Statfs(bytes(16), 10, 100, 500, 1000, 7)


@dataclass
class Own:
    commits: int = 0
    committed_data_blocks: int = 0
    freed_data_blocks: int = 0
    writable_data_blocks: int | None = None
    created_inodes: int = 0
    committed_inodes: int = 0
    is_out_of_metadata: bool = False
    is_open: bool = True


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
    space = FreeSpace(server.ask, stored, lambda: server.connected, own, lambda: False)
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


async def test_a_commit_that_the_server_has_already_applied_does_not_count_twice(world):
    server, own, space = world
    own.freed_data_blocks = -100
    assert (await space.current()).free_data_blocks == 400
    own.is_open, server.free = False, 400
    assert (await space.current()).free_data_blocks == 400


async def test_the_space_of_a_damaged_volume_is_unknown_until_a_server_answers(autojump_clock, nursery):
    async def damaged() -> Statfs:
        return UncountedSpace(bytes(16), 0, 100, 0, 1000, 7)

    server = Server()
    server.delay = 5
    space = FreeSpace(server.ask, damaged, lambda: True, Own(), lambda: False)
    nursery.start_soon(space.run)
    assert not (await space.statfs()).is_counted
    await trio.sleep(5)
    assert (await space.statfs()).is_counted


@pytest.mark.parametrize(
    ("limit", "shown"),
    [(40, (40, 10, 10, 40, 20)), (10, (10, 0, 0, 10, 0)), (10**6, (530, 500, 500, 84, 64))],
    ids=["below the limit", "over the limit", "limit beyond the volume"],
)
def test_a_tree_has_no_more_room_than_its_limit_or_the_volume(limit, shown):
    tree = Account(Mock())
    tree.rules = {QuotaOp.DATA: Mock(limit=limit * 4096), QuotaOp.INODE: Mock(limit=limit)}
    tree.counted = Usage(bytes=30 * 4096, inodes=20, metadata=20 * 2048)
    assert struct.unpack_from("=5Q", statvfs_of(SpaceNow(56, 100, 500, 1000, 700, 500), tree)) == shown
