"""Renames in deep trees: how many parents they read, and under which locks."""

import stat
from collections import Counter
from unittest import mock

import pytest
import trio

from scoutfs.client.volume import ancestry
from scoutfs.client.volume.lock_client import Holder
from scoutfs.files.errors import Refused
from scoutfs.files.items import Items
from scoutfs.files.namespace.links import parent
from scoutfs.files.namespace.rename import Names
from scoutfs.files.store import RENAME_LOCK, LockRequest
from tests.client.renames import run_rename
from tests.turns import Turns
from tests.world.clients import start_clients
from tests.world.operations import ROOT_INO, Operations
from tests.world.world import World, simulated

DIRECTORY = stat.S_IFDIR | 0o755
DEPTH = 700


@simulated
def test_a_rename_reads_few_parents_at_a_time_and_none_under_the_rename_lock(world: World) -> None:
    node = Operations(*world.start(1))
    files, make = node.files, node.asynchronous.make

    async def reads_by_turn(names: Names) -> Counter[int]:
        reads = Counter[int]()

        def counted(items: Items, ino: int) -> int | None:
            assert not files.locks.in_use(RENAME_LOCK.start)
            reads[turns.count] += 1
            return parent(items, ino)

        with Turns() as turns, mock.patch.object(ancestry, "parent", counted):
            await run_rename(files, names, 0)
        return reads

    async def move() -> None:
        bottom = ROOT_INO
        for _ in range(DEPTH):
            bottom = await make(b"d", at=bottom, mode=DIRECTORY)
        left, right = [await make(name, at=bottom, mode=DIRECTORY) for name in (b"left", b"right")]
        await make(b"file", at=left)
        await make(b"directory", at=left, mode=DIRECTORY)
        assert not await reads_by_turn(Names(left, b"file", ROOT_INO, b"file"))
        assert not files.locks.uses(RENAME_LOCK.start)
        assert (await reads_by_turn(Names(left, b"directory", right, b"directory"))).total() < 10
        reads = await reads_by_turn(Names(right, b"directory", ROOT_INO, b"directory"))
        assert max(reads.values()) < DEPTH / 2
        with pytest.raises(Refused):
            await run_rename(files, Names(ROOT_INO, b"d", bottom, b"loop"), 0)

    node.inside.call(move)


@simulated
def test_a_move_by_another_node_after_the_first_walk_creates_no_loop(world: World) -> None:
    one, other = map(Operations, start_clients(world, 1))
    a, b = (one.make(name, mode=DIRECTORY) for name in (b"a", b"b"))
    may_lock = trio.Event()
    take = one.files.take

    async def take_late(holder: Holder, request: LockRequest) -> None:
        if request == RENAME_LOCK:
            await may_lock.wait()
        await take(holder, request)

    one.files.take = take_late
    moving = one.inside.start(run_rename, one.files, Names(ROOT_INO, b"a", b, b"a"), 0)
    world.wait_until(lambda: may_lock.statistics().tasks_waiting, "the end of the first walk", 10)
    other.inside.call(run_rename, other.files, Names(ROOT_INO, b"b", a, b"b"), 0)
    one.inside.call(may_lock.set)
    with pytest.raises(Refused):
        moving.result()
