"""Allocation of inode numbers, which determines which inodes share a cluster lock (spec 06 §2.4).

`placement` divides the directories into *trees*.  The inodes of a tree come from its own pools, one for directories and
one for other files, and each pool takes one lock group at a time.

Each new group uses up 1,024 numbers, and costs every reader a lock.  So the rate of new trees is limited, and a tree
whose inodes have all been removed passes its pools on to the next one.
"""

from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

import trio

from scoutfs.client.volume.placement import Placement
from scoutfs.client.volume.retry import wait_for
from scoutfs.format.superblock import ROOT_INO
from scoutfs.locks.ranges import LOCK_GROUP

BATCH, BATCH_MAX = 10 * LOCK_GROUP, 320 * LOCK_GROUP
"""First and greatest number of inode numbers in a request to the server.  Each request costs a commit."""
INO_MAX = 2**63 - 1
"""Largest inode number that a file can have.  Higher numbers are reserved for the node's control files."""
BURST = 32_768
"""Number of trees that a user may begin in a burst at each level.

The levels are separate, so that the folders of early mailboxes cannot use up the allowance for later mailboxes.
"""
RATE = 0.125
"""Number of trees per second that a user may begin at each level after a burst."""
USERS = 2
"""Number of full allowances that all users have together."""
LEVEL_MAX = 7
"""Level whose allowance also covers all deeper directories.  Level 0 is for trees that begin in old directories."""
POOLS_MAX = 16_384
"""Maximum number of lock groups whose tree is remembered.  The same limit applies to the allowances of users."""
EMPTY_MAX = 1024
"""Maximum number of empty trees that are kept for reuse."""
GROUP_SHARE = 1 / 16
"""Share of a full volume after which a node begins new lock groups for its files."""


@dataclass(slots=True)
class _Tree:
    """Inodes that may share locks.

    inodes: number of inodes that this node has created and not removed; None if the tree has others too
    is_compact: True if files come from the pool for directories
    pools: unused numbers in each pool's current group, by (project, is for directories)
    """

    inodes: int | None
    is_compact: bool = False
    pools: dict[tuple[int, bool], range] = field(default_factory=dict)


class _Allowance:
    """Token bucket that limits how fast a number of users begin trees."""

    def __init__(self, users: int, now: float) -> None:
        self._users = users
        self._tokens = float(users * BURST)
        self._filled_at = now

    def spend(self, now: float) -> bool:
        """Take a token; return False if there is none."""
        self._tokens = min(self._tokens + (now - self._filled_at) * self._users * RATE, self._users * BURST)
        self._filled_at = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True


class InoPools:
    """Pools of the unused inode numbers that the server has given to this node.

    allocate: requests a number of inode numbers from the server, and returns (first inode number, count)
    lock_ahead: requests the write locks of groups, without waiting for them
    now: returns the monotonic time in seconds
    """

    def __init__(
        self,
        allocate: Callable[[int], Awaitable[tuple[int, int]]],
        lock_ahead: Callable[[Iterable[int]], None],
        now: Callable[[], float],
    ) -> None:
        self._allocate = allocate
        self._lock_ahead = lock_ahead
        self._now = now
        self._allocating = trio.Lock()
        self._batch = BATCH
        self._written = GROUP_SHARE  # the groups that have filled the volume are the first to be released
        self._spare = range(0)
        """Inode numbers in lock groups that are not assigned to a pool yet."""
        self.reset(LOCK_GROUP)

    def reset(self, per_lock: int) -> None:
        """Discard all pools, and from now on use only `per_lock` of the 1024 inode numbers in each lock group.

        A value below 1024 spreads files over more locks.  All inodes then come from a single pool.
        """
        self._per_lock = per_lock
        self._placement = Placement()
        self._common = _Tree(None, is_compact=per_lock < LOCK_GROUP)
        """Tree of the root directory, and of the old directories for which no allowance was left."""
        self._trees = OrderedDict({ROOT_INO // LOCK_GROUP: self._common})
        """Tree of each lock group, least recently used first."""
        self._empty: deque[_Tree] = deque(maxlen=EMPTY_MAX)
        self._node_allowances = [_Allowance(USERS, self._now()) for _ in range(LEVEL_MAX + 1)]
        self._allowances: dict[tuple[int, int], _Allowance] = {}
        """Allowances of the users, by (UID, level)."""

    def new(
        self,
        directory: bool,
        parent: int = ROOT_INO,
        project: int = 0,
        uid: int = 0,
        thread: int = 0,
        name: bytes = b"",
    ) -> int:
        """Return the number for a new inode in the directory `parent`.  Raises Wait, and errors from `allocate`.

        project: the parent's project ID if that project has a quota limit, otherwise 0
        uid, thread: IDs of the creator
        name: name of a new directory
        """
        if not self._spare:
            raise wait_for(self._refill)  # now, since the choice of a tree cannot be undone
        if self._per_lock < LOCK_GROUP:
            return self._take(self._common, 0, directory)
        if not directory:
            self._placement.file_added(parent)
            return self._take(self._tree_of(parent, uid), project, directory)
        place = self._placement.choose(parent, name, thread)
        if not place.beside and self._empty:
            tree = self._empty.pop()
            tree.is_compact = place.is_compact
        elif not place.beside and self._may_begin_tree(uid, min(place.level, LEVEL_MAX)):
            tree = _Tree(0, place.is_compact)
        else:
            tree = self._tree_of(place.beside or parent, uid)
        ino = self._take(tree, project, directory)
        self._placement.directory_added(ino, place)
        return ino

    def removed(self, ino: int) -> None:
        """Record that this node has removed the last link of an inode."""
        self._placement.removed(ino)
        tree = self._trees.get(ino // LOCK_GROUP)
        if tree is not None and tree.inodes:
            tree.inodes -= 1
            if not tree.inodes:
                self._empty.append(tree)

    def wrote(self, share: float) -> None:
        """Record that programs have got a share of the volume's data blocks, while the archiver has to free them.

        It works on the oldest files.  Each of its steps would take the lock from a writer that is still in their group.
        """
        self._written += share
        if self._written >= GROUP_SHARE:
            self._written = 0.0
            for tree in self._common, *self._trees.values():
                tree.pools.clear()

    def _tree_of(self, dir_ino: int, uid: int) -> _Tree:
        """Return the tree of a directory.  One in an unknown lock group begins a tree."""
        group = dir_ino // LOCK_GROUP
        tree = self._trees.get(group)
        if tree is not None:
            self._trees.move_to_end(group)
            return tree
        if not self._may_begin_tree(uid, 0):
            return self._common
        tree = _Tree(None)
        self._remember(group, tree)
        return tree

    def _may_begin_tree(self, uid: int, level: int) -> bool:
        """Charge a new tree to a user and to the node; return False if either has no allowance left."""
        now = self._now()
        if (uid, level) not in self._allowances:
            if len(self._allowances) >= POOLS_MAX:
                self._allowances.clear()
            self._allowances[uid, level] = _Allowance(1, now)
        return self._allowances[uid, level].spend(now) and self._node_allowances[level].spend(now)

    def _take(self, tree: _Tree, project: int, directory: bool) -> int:
        """Return the next number from one of a tree's pools."""
        if tree.inodes is not None:
            tree.inodes += 1
        key = project, directory or tree.is_compact
        if not (pool := tree.pools.get(key)):
            size = LOCK_GROUP - self._spare.start % LOCK_GROUP
            if directory or tree.inodes is not None:
                self._remember(self._spare.start // LOCK_GROUP, tree)
            pool = self._spare[: min(size, self._per_lock)]
            self._spare = self._spare[size:]
        tree.pools[key] = pool[1:]
        return pool.start

    async def _refill(self) -> None:
        """Get spare groups.  The batches grow, so that a node that creates little wastes few numbers and locks."""
        async with self._allocating:
            if self._spare:
                return
            first, count = await self._allocate(self._batch)
            self._spare = range(first, first + count)
            if self._batch > BATCH:
                self._lock_ahead(range(first // LOCK_GROUP, (first + count) // LOCK_GROUP))
            self._batch = min(2 * self._batch, BATCH_MAX)

    def _remember(self, group: int, tree: _Tree) -> None:
        self._trees[group] = tree
        if len(self._trees) > POOLS_MAX:
            self._trees.popitem(last=False)
