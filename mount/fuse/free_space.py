"""Cached free space for statfs(2).  It must not block while there is no server, or `df` would hang and umount fail."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Protocol

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.space import recall_reserve
from scoutfs.metadata.free_space import Statfs

FRESH = 0.2
"""Seconds for which the server's figures are reused without asking again."""
SOON = 0.2
"""Seconds to wait for the server's reply before falling back on the last known figures."""
_KEPT_MAX = 2048
"""Data blocks that stay free at most when a node runs out: a recall leaves up to 32 with each of 64 nodes."""


class UncountedSpace(Statfs):
    """The sizes of a volume that is too damaged for its free space to be counted."""


@dataclass(frozen=True, slots=True)
class SpaceNow:
    """Free space as this node sees it.

    writable_data_blocks: the free data blocks that this node can use
    is_out_of_metadata: the node refuses all changes that need more metadata
    is_counted: False if the free space is unknown because of damage
    """

    free_meta_blocks: int
    total_meta_blocks: int
    free_data_blocks: int
    total_data_blocks: int
    inode_count: int
    writable_data_blocks: int
    is_out_of_metadata: bool = False
    is_counted: bool = True


class OwnSpace(Protocol):
    """This node's own changes to the free space, which the server does not see until they are committed.

    commits: number of committed transactions
    freed_data_blocks: data blocks freed minus data blocks allocated since the node mounted
    committed_data_blocks: the same figure for committed transactions only
    created_inodes, committed_inodes: likewise, inodes created minus inodes deleted
    writable_data_blocks: data blocks that the node can still write, or None if the server can give it more
    is_out_of_metadata: see `SpaceNow`
    is_open: False during a commit
    """

    @property
    def commits(self) -> int: ...
    @property
    def freed_data_blocks(self) -> int: ...
    @property
    def committed_data_blocks(self) -> int: ...
    @property
    def writable_data_blocks(self) -> int | None: ...
    @property
    def created_inodes(self) -> int: ...
    @property
    def committed_inodes(self) -> int: ...
    @property
    def is_out_of_metadata(self) -> bool: ...
    @property
    def is_open(self) -> bool: ...


class NoChanges:
    """The `OwnSpace` of a node that never writes."""

    commits = 0
    freed_data_blocks = 0
    committed_data_blocks = 0
    writable_data_blocks = None
    created_inodes = 0
    committed_inodes = 0
    is_out_of_metadata = False
    is_open = True


class FreeSpace:
    """A cache of the volume's free space, which `run` keeps up to date.

    ask: requests the figures from the server, and may block for as long as there is no server
    read: reads the figures from the devices
    is_connected: returns True if there is a server
    has_releaser: returns True while the writers have to leave a reserve to recalls
    """

    def __init__(
        self,
        ask: Callable[[], Awaitable[Statfs]],
        read: Callable[[], Awaitable[Statfs]],
        is_connected: Callable[[], bool],
        own: OwnSpace,
        has_releaser: Callable[[], bool],
    ) -> None:
        self._ask = ask
        self._read = read
        self._is_connected = is_connected
        self._own = own
        self._has_releaser = has_releaser
        self._known: Statfs | None = None
        self._included = (0, 0)
        """The parts of `OwnSpace.freed_data_blocks` and `created_inodes` that the cached figures already include."""
        self._asked_at = float("-inf")
        """Time at which the cached figures were requested from the server."""
        self._wanted = trio.Event()
        """Event that `statfs` sets to request a refresh."""
        self._answered = trio.Event()
        """Event that is set when the next refresh finishes.  A refresh that is already running does not set it."""
        self._found = trio.Event()
        """Event that is set once the first figures are available."""

    async def statfs(self) -> SpaceNow:
        """Return the free space, waiting at most `SOON` seconds for the server."""
        if trio.current_time() - self._asked_at > FRESH:
            self._wanted.set()
            if self._is_connected():
                answered = self._answered
                with trio.move_on_after(SOON):
                    await answered.wait()
        await self._found.wait()
        assert self._known is not None
        known = self._with_own_changes(self._known, self._included)
        free = known.free_data_blocks
        writable = self._own.writable_data_blocks
        # With more free blocks, another node has freed some since this one ran out, and the next write will get them.
        if writable is None or free - writable > _KEPT_MAX:
            writable = free
        reserve = recall_reserve(known.total_data_blocks) if self._has_releaser() else 0
        return SpaceNow(
            known.free_meta_blocks,
            known.total_meta_blocks,
            free,
            known.total_data_blocks,
            known.inode_count,
            max(0, min(free - reserve, writable)),
            self._own.is_out_of_metadata,
            is_counted=not isinstance(known, UncountedSpace),
        )

    async def current(self) -> Statfs:
        """Return the free space like `statfs`, but wait for the server for as long as it takes."""
        commits = self._own.commits
        found = await self._ask()
        if commits != self._own.commits or not self._own.is_open:
            return found  # the reply may include the commit, which must not count twice
        return self._with_own_changes(found, self._committed())

    async def run(self) -> None:
        """Read the initial figures from the devices, then refresh them from the server whenever `statfs` asks."""
        self._learn(await self._read(), (0, 0))
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            # A statfs that arrives from now on must wait for the next refresh, since this one may be too old for it.
            answered = self._answered
            self._answered = trio.Event()
            try:
                await self._refresh()
            except ScoutfsError:
                await trio.sleep(SOON)  # keep the last known figures
            answered.set()

    async def _refresh(self) -> None:
        while True:
            asked_at = trio.current_time()
            commits = self._own.commits
            found = await self._ask()
            if commits == self._own.commits:
                break
            # We committed during the request, and cannot tell whether the reply includes that commit.  Ask again.
        self._learn(found, self._committed())
        self._asked_at = asked_at

    def _committed(self) -> tuple[int, int]:
        return self._own.committed_data_blocks, self._own.committed_inodes

    def _with_own_changes(self, found: Statfs, included: tuple[int, int]) -> Statfs:
        freed, created = included
        free = found.free_data_blocks + self._own.freed_data_blocks - freed
        inodes = found.inode_count + self._own.created_inodes - created
        return replace(found, free_data_blocks=min(max(free, 0), found.total_data_blocks), inode_count=inodes % 2**64)

    def _learn(self, found: Statfs, included: tuple[int, int]) -> None:
        self._known = found
        self._included = included
        self._found.set()
