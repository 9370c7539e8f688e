"""Choice of inode numbers: which inodes share a cluster lock (spec 06 §2.4)."""

import random
from collections.abc import Iterable
from itertools import product

import pytest

from scoutfs.client.volume import ino_pools
from scoutfs.client.volume.ino_pools import BATCH, RATE, InoPools
from scoutfs.client.volume.placement import DEPTH_MAX
from scoutfs.client.volume.retry import call, settled
from scoutfs.locks.ranges import LOCK_GROUP


class Node:
    """Pools with a server and a clock."""

    def __init__(self) -> None:
        self.now, self.next_ino = 0.0, LOCK_GROUP
        self.requests = 0
        self.locked_ahead: set[int] = set()
        self.pools = InoPools(self._allocate, self.locked_ahead.update, lambda: self.now)
        self.inos = {"": 1}

    async def _allocate(self, count: int) -> tuple[int, int]:
        self.requests += 1
        self.next_ino += count
        return self.next_ino - count, count

    async def new(self, *arguments) -> int:
        return await settled(call(self.pools.new, *arguments))

    async def mkdir(self, parent: int, project: int = 0, uid: int = 0, thread: int = 0) -> int:
        return await self.new(True, parent, project, uid, thread)

    async def create(self, parent: int, project: int = 0) -> int:
        return await self.new(False, parent, project)

    async def copy(self, paths: Iterable[str], thread: int = 0) -> None:
        """Create paths and their missing parents.  A directory's path ends with a slash."""
        for path in paths:
            if path not in self.inos:
                parent = path[: path.rfind("/", 0, -1) + 1]
                await self.copy([parent], thread)
                name = path.removeprefix(parent).rstrip("/").encode()
                self.inos[path] = await self.new(path.endswith("/"), self.inos[parent], 0, 0, thread, name)

    def assert_separate(self, homes: list[str]) -> None:
        """Assert that no lock of a home covers anything outside of it.  The homes' paths have the same length."""
        owners, known = dict[int, str](), set(homes)
        for path, ino in self.inos.items():
            owner = home if (home := path[: len(homes[0])]) in known else ""
            assert owners.setdefault(ino // LOCK_GROUP, owner) == owner, path


def groups(inos: Iterable[int]) -> set[int]:
    return {ino // LOCK_GROUP for ino in inos}


@pytest.mark.parametrize("projects", [(0, 0), (7, 8)])
async def test_two_trees_share_no_group_and_a_deep_one_needs_few(projects: tuple[int, int]) -> None:
    node = Node()
    # The projects are in directories that another node has created under one lock.
    tops = [2**40 + project if project else await node.mkdir(1) for project in projects]
    parents, made = list(tops), [list[int](), list[int]()]
    for _ in range(3 * LOCK_GROUP):
        for index, project in enumerate(projects):
            parents[index] = await node.mkdir(parents[index], project=project)
            made[index] += [parents[index], await node.create(parents[index], project)]
    assert not groups(made[0]) & groups(made[1])
    assert len(groups(made[0][2 * DEPTH_MAX :])) <= 7
    assert len(groups(tops)) == (1 if any(projects) else 2)


async def test_a_burst_of_top_level_directories_shares_groups_but_later_ones_do_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ino_pools, "BURST", 1024)
    node = Node()
    tops = [await node.mkdir(1) for _ in range(10_000)]
    files = [await node.create(top) for top in tops]
    assert len(groups(tops[:1024])) == 1024
    assert len(groups(tops + files)) <= 2 * (1024 + 10)
    assert len(groups([await node.mkdir(tops[0]) for _ in range(2)])) == 2, "each level has its own allowance"
    node.now += 2 / RATE
    assert len(groups([await node.mkdir(1) for _ in range(2)]) - groups(tops)) == 2


async def test_hundreds_of_trees_created_together_share_no_group() -> None:
    node = Node()
    tops = [await node.mkdir(1, thread=thread) for thread in range(1024)]
    tops += [await node.mkdir(tops[0], thread=thread) for thread in range(256)]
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
        if chance.random() < 0.2:
            node.pools.removed(made[-1])
        made.append(await (node.create(parent) if chance.random() < 0.5 else node.mkdir(parent, chance.randrange(3))))
    assert len(set(made)) == len(made)
    assert max(made) < node.next_ino


async def test_with_fewer_inodes_per_lock_all_numbers_come_from_one_pool() -> None:
    node = Node()
    node.pools.reset(2)
    taken = [await node.new(number % 2 == 0, 1 + number, number % 3) for number in range(24)]
    assert taken == [LOCK_GROUP * group + number for group in range(1, 13) for number in (0, 1)]


MAILBOX = ["Maildir/index", "Maildir/cur/1", "Maildir/new/", "Maildir/tmp/"]
FLAT = [f"file{number}" for number in range(20)]


@pytest.mark.parametrize("depth", range(8))
@pytest.mark.parametrize("contents", [["app.db"], MAILBOX, [*FLAT, ".git/objects/00/0"]])
async def test_applications_in_one_copy_share_no_group_at_any_depth(depth: int, contents: list[str]) -> None:
    node = Node()
    await node.copy(["README", *("srv/" * level + "other/file" for level in range(depth))])
    homes = ["srv/" * depth + f"app{number}/" for number in range(10)]
    await node.copy(map("".join, product(homes, contents)))
    node.assert_separate(homes)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "order"),
    [
        ("{}{}{}{}", "cp"),
        ("{}{}{}{}", "rsync"),
        ("{}{}{}{}", "one by one"),
        ("{}{}/{}{}", "cp"),
        ("{}/{}/{}{}", "rsync"),
    ],
)
async def test_ten_thousand_mailboxes_share_no_group(name: str, order: str) -> None:
    node = Node()
    homes = [f"var/mail/{name.format(*digits)}/" for digits in product(range(10), repeat=4)]
    if order == "rsync":
        await node.copy(homes)
    for number, home in enumerate(homes):
        await node.copy((home + path for path in MAILBOX), number if order == "one by one" else 0)
    node.assert_separate(homes)
    used = groups(node.inos.values())
    assert node.requests < len(used) / 100
    assert len(used - node.locked_ahead) <= 11
    if "/" not in name:
        assert len(used) < 2 * len(homes)


@pytest.mark.parametrize("inner_files", [[], FLAT])
async def test_the_interior_of_a_large_copy_needs_few_groups(inner_files: list[str]) -> None:
    node = Node()
    for names in product(range(7), repeat=3):
        for depth in range(4):
            directory = "tree/" + "".join(f"{name}/" for name in names[:depth])
            await node.copy(directory + name for name in (FLAT if depth == 3 else inner_files))
    assert len(groups(node.inos.values())) < len(node.inos) / (100 if inner_files else 40)


async def test_a_repository_needs_few_groups_although_many_processes_fill_it() -> None:
    node = Node()
    for number in range(256):
        await node.copy([f"app/.git/objects/{number}/object"], thread=number)
    assert len(groups(node.inos.values())) <= 4


async def test_temporary_directories_waste_no_numbers_and_do_not_affect_later_ones() -> None:
    node = Node()
    for _ in range(2000):
        directory = await node.mkdir(1)
        node.pools.removed(await node.create(directory))
        node.pools.removed(directory)
    assert node.next_ino <= LOCK_GROUP + BATCH
    await node.copy(["apps/a/journal"])
    node.pools.removed(node.inos.pop("apps/a/journal"))
    await node.copy(["apps/b/journal"])
    node.assert_separate(["apps/a/", "apps/b/"])


async def test_users_have_separate_allowances_and_a_common_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ino_pools, "BURST", 10)
    node = Node()
    made = [[await node.mkdir(1, uid=uid) for _ in range(50)] for uid in range(4)]
    assert [len(groups(inos)) for inos in made] == [11, 11, 1, 1]


async def test_applications_that_are_copied_under_a_temporary_name_share_no_group() -> None:
    node = Node()
    homes = [f".new/app{number}/" for number in range(6)]
    await node.copy(map("".join, product(homes, MAILBOX)))
    node.assert_separate(homes)
