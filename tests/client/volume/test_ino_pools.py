"""Choice of inode numbers: which inodes share a cluster lock (spec 06 §2.4)."""

from __future__ import annotations

import random

import pytest

from scoutfs.client.volume import ino_pools
from scoutfs.client.volume.ino_pools import BATCH, COMMON, DEEP, RATE, InoPools
from scoutfs.locks.ranges import LOCK_GROUP


class Node:
    """Pools with a server and a clock."""

    def __init__(self) -> None:
        self.now, self.next_ino = 0.0, LOCK_GROUP
        self.pools = InoPools(self._allocate, lambda: self.now)

    async def _allocate(self) -> tuple[int, int]:
        self.next_ino += BATCH
        return self.next_ino - BATCH, BATCH

    async def mkdir(self, parent: int, level: int = DEEP, project: int = 0) -> int:
        return await self.pools.new(True, self.pools.tree_of(parent, project), level)

    async def create(self, parent: int, project: int = 0) -> int:
        return await self.pools.new(False, self.pools.tree_of(parent, project))


def groups(inos: list[int]) -> set[int]:
    return {ino // LOCK_GROUP for ino in inos}


@pytest.mark.parametrize("projects", [(0, 0), (7, 8)])
async def test_two_trees_share_no_group_and_a_deep_one_needs_few(projects: tuple[int, int]) -> None:
    node = Node()
    tops = [await node.mkdir(1, DEEP if project else 1) for project in projects]
    parents, made = list(tops), [list[int](), list[int]()]
    for _ in range(3 * LOCK_GROUP):
        for index, project in enumerate(projects):
            parents[index] = await node.mkdir(parents[index], project=project)
            made[index] += [parents[index], await node.create(parents[index], project)]
    assert not groups(made[0]) & groups(made[1])
    assert len(groups(made[0])) <= 7
    assert len(groups(tops)) == (1 if any(projects) else 2)


async def test_a_burst_of_top_level_directories_shares_groups_but_later_ones_do_not() -> None:
    node = Node()
    tops = [await node.mkdir(1, 1) for _ in range(10_000)]
    files = [await node.create(top) for top in tops]
    assert len(groups(tops[:1024])) == 1024
    assert len(groups(tops + files)) <= 2 * (1024 + 10)
    assert len(groups([await node.mkdir(tops[0], 2) for _ in range(2)])) == 2, "each level has its own allowance"
    node.now += 2 / RATE
    assert len(groups([await node.mkdir(1, 1) for _ in range(2)]) - groups(tops)) == 2


async def test_hundreds_of_trees_created_together_share_no_group() -> None:
    node = Node()
    tops = [await node.mkdir(1, 1) for _ in range(1024)]
    tops += [await node.mkdir(tops[0], 2) for _ in range(256)]
    files = [await node.create(top) for top in tops]
    assert len(groups(tops + files)) == 2 * (1024 + 256)
    node = Node()
    made = [await make(1, project=project) for project in range(1, 1025) for make in (node.mkdir, node.create)]
    assert len(groups(made)) == 2 * 1024


async def test_no_number_is_used_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ino_pools, "POOLS_MAX", 16)
    node, chance, made = Node(), random.Random(1), [1]
    for _ in range(20_000):
        node.now += 0.01
        if chance.random() < 0.001:
            node.pools.reset(chance.choice([1, 3, LOCK_GROUP, LOCK_GROUP]))
        parent = chance.choice(made)
        made.append(await (node.create(parent) if chance.random() < 0.5 else node.mkdir(parent, chance.randrange(3))))
    assert len(set(made)) == len(made)
    assert max(made) < node.next_ino


async def test_with_fewer_inodes_per_lock_all_numbers_come_from_one_pool() -> None:
    node = Node()
    node.pools.reset(2)
    taken = [await node.pools.new(number % 2 == 0, COMMON + number, number % 3) for number in range(24)]
    assert taken == [LOCK_GROUP * group + number for group in range(1, 13) for number in (0, 1)]
