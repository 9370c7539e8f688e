"""Allocation of inode numbers, which determines which inodes share a cluster lock (spec 06 §2.4).

Like ext4's Orlov allocator, we assume that directories near the root are unrelated.  Each of them therefore starts a
*tree* in a lock group of its own.  All inodes below it come from that tree's two pools: one for directories and one for
other files.

Each new group costs a request to the server, and later an extra lock for every reader.  The rate at which a node starts
groups is therefore limited.  If a program creates thousands of top-level directories, most of them share groups.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from scoutfs.locks.ranges import LOCK_GROUP

BATCH = 10 * LOCK_GROUP
"""Number of inode numbers that are requested from the server at a time."""
INO_MAX = 2**63 - 1
"""Largest inode number that a file can have.  Higher numbers are reserved for the node's control files."""
COMMON = 0
"""Default tree, used for the root directory and for all inodes that belong to no other tree."""
DEEP = 0
"""Level of an inode that does not start a tree.  Top-level directories have level 1, their subdirectories level 2."""
BURSTS = (2048, 1024, 256)
"""Number of lock groups that a node may start in a burst, indexed by directory level.

The entry for `DEEP` limits the creation of pools.  Each project needs two pools.
"""
RATE = 2.0
"""Number of lock groups per second that a node may start after it has used up its burst allowance."""
POOLS_MAX = 8192
"""Maximum number of pools that a node tracks.  The same limit applies to the lock groups used for directories."""


class _Allowance:
    """Token bucket that limits how fast new lock groups are started."""

    def __init__(self, burst: int, now: Callable[[], float]) -> None:
        self._burst = burst
        self._now = now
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
    """Pools of the unused inode numbers that the server has given to this node.

    allocate: requests a new batch from the server, and returns (first inode number, count)
    now: returns the monotonic time in seconds
    """

    def __init__(self, allocate: Callable[[], Awaitable[tuple[int, int]]], now: Callable[[], float]) -> None:
        self._allocate = allocate
        self._now = now
        self._allocating = trio.Lock()
        self._spare = range(0)
        """Inode numbers in lock groups that are not assigned to a pool yet."""
        self.reset(LOCK_GROUP)

    def reset(self, per_lock: int) -> None:
        """Discard all pools, and from now on use only `per_lock` of the 1024 inode numbers in each lock group.

        A value below 1024 spreads files over more locks.  All inodes then come from a single pool.
        """
        self._per_lock = per_lock
        self._pools: dict[tuple[int, bool], range] = {}
        """Unused numbers in each pool's current group, keyed by (tree, is for directories)."""
        self._trees: dict[int, int] = {}
        """Directory tree that each lock group belongs to, for the groups that were assigned to a directory pool."""
        self._allowances = [_Allowance(burst, self._now) for burst in BURSTS]
        """Rate limiter for each directory level.  The limiter for `DEEP` applies to the creation of pools."""

    def tree_of(self, dir_ino: int, project: int = 0) -> int:
        """Return the ID of the directory tree whose pools supply the inode numbers for new files in a directory.

        A directory in an unknown lock group is treated as the start of a separate tree.

        project: the directory's project ID if that project has a quota limit, otherwise 0
        """
        group = dir_ino // LOCK_GROUP
        return -project if project else self._trees.get(group, group)

    async def new(self, directory: bool, tree: int = COMMON, level: int = DEEP) -> int:
        """Return a new inode number, requesting more from the server if necessary.  Raises errors from `allocate`."""
        while (ino := self.take(directory, tree, level)) is None:
            async with self._allocating:
                if not self._spare:
                    self.add(*await self._allocate())
        return ino

    def take(self, directory: bool, tree: int = COMMON, level: int = DEEP) -> int | None:
        """Return a new inode number without blocking, or None if the caller must `add` another batch first."""
        if self._per_lock < LOCK_GROUP:
            directory = False
            tree = COMMON
            level = DEEP
        if level != DEEP and self._allowances[level].is_left():
            return self._begin_tree(level)
        is_new = tree != COMMON and (tree, directory) not in self._pools
        if is_new and not self._allowances[DEEP].is_left():
            tree = COMMON
            is_new = False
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
        """Add a batch of inode numbers from the server.  Call this after `take` has returned None."""
        self._spare = range(first, first + count)

    def _begin_tree(self, level: int) -> int | None:
        pool = self._begin_group()
        if not pool:
            return None
        self._allowances[level].spend()
        self._pools[pool.start // LOCK_GROUP, True] = pool[1:]
        return pool.start

    def _begin_group(self) -> range:
        """Take the next spare lock group and return its usable numbers, or an empty range if no group is left."""
        for known in (self._pools, self._trees):
            if len(known) >= POOLS_MAX:
                known.clear()
        size = LOCK_GROUP - self._spare.start % LOCK_GROUP
        group = self._spare[:size]
        self._spare = self._spare[size:]
        return group[: self._per_lock]
