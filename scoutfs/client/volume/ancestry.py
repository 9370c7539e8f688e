"""Walks up the directory tree, which keep a rename from moving a directory below itself (spec 06 §3.6)."""

from collections.abc import Awaitable, Callable

from scoutfs.files.namespace.links import parent
from scoutfs.files.namespace.rename import Kinship, Names, find_kinship
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.host.event_loop import next_turn
from scoutfs.locks.ranges import LOCK_GROUP

LEVELS_AT_ONCE = 256
"""Number of directories that a walk visits before it lets other tasks run."""


class KnownParents:
    """Parents of the directories that the walks for one rename have read.  This node must move no directory meanwhile.

    Another node needs the lock of a directory to move it, so a parent is valid while that lock keeps its generation.

    ask, generation: see `Attempts`
    """

    def __init__(self, ask: Callable[..., Awaitable[int | None]], generation: Callable[[int], int]) -> None:
        self._ask = ask
        self._generation = generation
        self._parents: dict[int, tuple[int | None, int]] = {}
        """(Parent, generation of the lock under which it was read) by directory."""

    async def kinship(self, names: Names) -> Kinship:
        """Run `find_kinship`, locking one directory at a time.  The result is reliable only under the rename lock."""
        walk = find_kinship(names.old_dir, names.new_dir)
        try:
            ino = next(walk)
            while True:
                for _ in range(LEVELS_AT_ONCE):
                    found, generation = self._parents.get(ino, (None, 0))
                    if not generation or generation != self._generation(ino):
                        found = await self._ask(inode_request(ino // LOCK_GROUP, LockMode.READ), parent, ino)
                        self._parents[ino] = found, self._generation(ino)
                    ino = walk.send(found)
                await next_turn()
        except StopIteration as end:
            return end.value
