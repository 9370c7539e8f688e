"""Choice of inode numbers, and so of the inodes that share a cluster lock (spec 06 §2.4).

Directories near the root are usually unrelated, as the Orlov allocator of ext4 also assumes.  So each of them begins a
*tree* in a lock group of its own.  Everything below comes from the two pools of its tree, one for directories and one
for other files.

A new group costs a request to the server, and later a lock for every reader.  So a node begins only so many in a short
time, and a program that makes thousands of top directories gets shared groups for most of them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from scoutfs.locks.ranges import LOCK_GROUP

BATCH = 10 * LOCK_GROUP
"""Inode numbers that one request to the server allocates."""
INO_MAX = 2**63 - 1
"""Greatest inode number that a node can show: the numbers above are for its control files."""
COMMON = 0
"""Tree of the root directory, and of everything that has no other."""
DEEP = 0
"""Level of an inode that begins no tree; the directories in the root have level 1, and theirs level 2."""
BURSTS = (2048, 1024, 256)
"""Number of groups that a node begins at once, by level.  That of `DEEP` is for new pools: a project needs two."""
RATE = 2.0
"""Number of groups per second that a node begins after a burst."""
POOLS_MAX = 8192
"""Number of pools and groups that a node remembers."""


class _Allowance:
    """Token bucket for new groups."""

    def __init__(self, burst: int, now: Callable[[], float]) -> None:
        self._burst, self._now = burst, now
        self._tokens = float(burst)
        self._filled_at = now()

    def is_left(self) -> bool:
        now = self._now()
        self._tokens = min(self._tokens + (now - self._filled_at) * RATE, self._burst)
        self._filled_at = now
        return self._tokens >= 1

    def spend(self) -> None:
        self._tokens -= 1


class InoPools:
    """Free inode numbers of a node.

    allocate: returns the first and the number of a new batch
    now: returns seconds of a monotonic clock
    """

    def __init__(self, allocate: Callable[[], Awaitable[tuple[int, int]]], now: Callable[[], float]) -> None:
        self._allocate, self._now = allocate, now
        self._allocating = trio.Lock()
        self._spare = range(0)
        """Numbers in groups that no pool has begun."""
        self.reset(LOCK_GROUP)

    def reset(self, per_lock: int) -> None:
        """Begin new groups, and from now on use `per_lock` numbers of each group of 1024.

        Fewer than 1024 spread files over more locks; all inodes then share one pool.
        """
        self._per_lock = per_lock
        self._pools: dict[tuple[int, bool], range] = {}
        """Free numbers of one group, by tree and by whether they are for directories."""
        self._trees: dict[int, int] = {}
        """Tree of each group that a pool of directories has begun."""
        self._allowances = [_Allowance(burst, self._now) for burst in BURSTS]
        """Allowances by level; that of `DEEP` is for new pools."""

    def tree_of(self, dir_ino: int, project: int = 0) -> int:
        """Return the tree of the inodes in a directory.  A group that is not known here counts as a tree.

        project: that of the directory, if it has a limit
        """
        group = dir_ino // LOCK_GROUP
        return -project if project else self._trees.get(group, group)

    async def new(self, directory: bool, tree: int = COMMON, level: int = DEEP) -> int:
        """Return an inode number that was never in use.  Raises as `allocate` does."""
        while (ino := self.take(directory, tree, level)) is None:
            async with self._allocating:
                if not self._spare:
                    self.add(*await self._allocate())
        return ino

    def take(self, directory: bool, tree: int = COMMON, level: int = DEEP) -> int | None:
        """Return a number; None if the caller must first `add` a batch."""
        if self._per_lock < LOCK_GROUP:
            directory, tree, level = False, COMMON, DEEP
        if level != DEEP and self._allowances[level].is_left():
            return self._begin_tree(level)
        is_new = tree != COMMON and (tree, directory) not in self._pools
        if is_new and not self._allowances[DEEP].is_left():
            tree, is_new = COMMON, False
        pool = self._pools.get((tree, directory))
        if not pool:
            pool = self._begin_group()
            if not pool:
                return None
            if is_new:
                self._allowances[DEEP].spend()
            if directory:
                self._trees[pool.start // LOCK_GROUP] = tree
        self._pools[tree, directory] = pool[1:]
        return pool.start

    def add(self, first: int, count: int) -> None:
        """Add a batch of numbers after `take` has returned None."""
        self._spare = range(first, first + count)

    def _begin_tree(self, level: int) -> int | None:
        pool = self._begin_group()
        if not pool:
            return None
        self._allowances[level].spend()
        self._pools[pool.start // LOCK_GROUP, True] = pool[1:]
        return pool.start

    def _begin_group(self) -> range:
        """Return the numbers to use in the next spare group; none if there is no such group."""
        for known in (self._pools, self._trees):
            if len(known) >= POOLS_MAX:
                known.clear()
        size = LOCK_GROUP - self._spare.start % LOCK_GROUP
        group, self._spare = self._spare[:size], self._spare[size:]
        return group[: self._per_lock]
