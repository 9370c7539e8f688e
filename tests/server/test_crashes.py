"""Crashes of a server at any point of its writes: the next server gets the same request again, and continues."""

import functools
from collections.abc import Awaitable, Callable

import pytest
import trio
from trio.testing import MockClock

from scoutfs.format.logs import LogTrees
from scoutfs.metadata.shared_trees.log_trees import newest
from scoutfs.server.trees import get_log_trees
from scoutfs.storage.volume import SUPER_OFFSET
from tests.memory import Image
from tests.server.mounts import Mount, Server, copied, new_images
from tests.server.servers import crashes, index_key

Script = Callable[[Server, Mount, Mount], Awaitable[None]]


@functools.cache
def _new() -> dict[str, Image]:
    return new_images()


@pytest.fixture(autouse=True)
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", 0)


async def get(server: Server, one: Mount, two: Mount) -> None:
    """Send GET_LOG_TREES, which finalizes the tree and starts a merge."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.begin)
        nursery.start_soon(two.begin)


async def commit(server: Server, one: Mount, two: Mount) -> None:
    """Send COMMIT_LOG_TREES."""
    await one.commit()
    await two.commit()


async def merge(server: Server, one: Mount, two: Mount) -> None:
    """Send GET_LOG_MERGE and COMMIT_LOG_MERGE until the merge ends."""
    await one.merge()


async def leave(server: Server, one: Mount, two: Mount) -> None:
    """Reclaim a mount, like FAREWELL."""
    await server.requests.reclaim(one.rid)


async def others(server: Server, one: Mount, two: Mount) -> None:
    """Allocate inode numbers, and record a new mount."""
    await one.inodes(100)
    await server.mounted(77)


BEFORE: dict[Script, list[Script]] = {
    get: [commit],
    commit: [],
    merge: [commit, get],
    leave: [commit, get],
    others: [],
}


@pytest.mark.long
@pytest.mark.parametrize("script", BEFORE, ids=lambda script: script.__name__)
async def test_requests_are_repeated_after_a_server_crash(script: Script, autojump_clock: MockClock) -> None:
    async with Server(copied(_new())).running() as server:
        mounts = [await server.mounted(rid) for rid in (1, 2)]
        for mount in mounts:
            await mount.begin()
        for mount in mounts:
            mount.write((mount.rid, 5), data_blocks=2000)
        for earlier in BEFORE[script]:
            await earlier(server, *mounts)
        base, data = server.images["meta"].copy(), server.images["data"]
        known = [LogTrees.build(mount.trees) for mount in mounts]
        server.io.log.clear()
        await script(server, *mounts)
        log = list(server.io.log)
    assert len(log) > 3
    for place, image in crashes(base, log, seed=1):
        if len(log) > 30 and place % 3:
            continue
        async with Server({"meta": image, "data": data.copy()}, 1 + place).running() as successor:
            assert successor.damage() == [], place
            # The state of the mounts has not changed, and none of their writes is lost.
            one, two = [successor.mount(rid, 1 + place) for rid in (1, 2)]
            one.trees, two.trees = map(LogTrees.parse, known)
            await script(successor, one, two)
            assert successor.damage() == [], place
            if script is not others:
                assert successor.items() == [index_key(major) for major in (1, 2, 5)], place
            if script in (get, merge):
                await one.transaction(7)
            if script is not others:
                await two.begin()
                await two.transaction(9)
                while await two.merge():
                    await two.begin()
                assert index_key(9) in successor.items()
            assert successor.damage() == [], place


async def test_a_server_crashes_in_a_commit_that_opens_the_next_transaction(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    monkeypatch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", 2)
    async with Server(copied(_new()), own_rid=1).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        await mount.transaction(1, data_blocks=3000)
        mount.write((5,), data_blocks=2000)
        base, data = server.images["meta"].copy(), server.images["data"]
        known = LogTrees.build(mount.trees)
        server.io.log.clear()
        await mount.commit()
        log = list(server.io.log)
        supers = sum(entry is not None and entry[0] == SUPER_OFFSET for entry in log)
        assert supers == 1
        await mount.begin()
        assert server.io.log == log, "nothing was left to do"
    opened = set()
    for place, image in crashes(base, log, seed=1):
        async with Server({"meta": image, "data": data.copy()}, 1 + place).running() as successor:
            assert successor.damage() == [], place
            again = successor.mount(1, 1 + place)
            again.trees = LogTrees.parse(known)
            found = await successor.volume.change(lambda volume: newest(volume, 1))
            opened.add(found.get_trans_seq > again.trees.get_trans_seq)
            await again.commit()
            await again.begin()
            await again.transaction(7, data_blocks=1000)
            assert successor.items() == [index_key(major) for major in (1, 5, 7)], place
            assert successor.damage() == [], place
    assert opened == {False, True}
