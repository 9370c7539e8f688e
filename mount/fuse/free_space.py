"""Cached free space for statfs(2).  It must not block while there is no server, or `df` would hang and umount fail."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.mount.fuse.statfs import ReportedSpace

FRESH = 0.2
"""Seconds for which the server's figures are reused without asking again."""
SOON = 0.2
"""Seconds to wait for the server's reply before falling back on the last known figures."""


@dataclass(frozen=True, slots=True)
class SpaceNow:
    """Free space as this node sees it.  `writable_data_blocks` counts the free data blocks that this node can use."""

    free_meta_blocks: int
    total_meta_blocks: int
    free_data_blocks: int
    total_data_blocks: int
    inode_count: int
    writable_data_blocks: int


class OwnSpace(Protocol):
    """This node's own changes to the free space, which the server does not see until they are committed.

    commits: number of committed transactions
    freed_data_blocks: data blocks freed minus data blocks allocated since the node mounted
    committed_data_blocks: the same figure for committed transactions only
    writable_data_blocks: data blocks that the node can still write, or None if the server can give it more
    """

    @property
    def commits(self) -> int: ...
    @property
    def freed_data_blocks(self) -> int: ...
    @property
    def committed_data_blocks(self) -> int: ...
    @property
    def writable_data_blocks(self) -> int | None: ...


class NoChanges:
    """The `OwnSpace` of a node that never writes."""

    commits = 0
    freed_data_blocks = 0
    committed_data_blocks = 0
    writable_data_blocks = None


class FreeSpace:
    """A cache of the volume's free space, which `run` keeps up to date.

    ask: requests the figures from the server, and may block for as long as there is no server
    read: reads the figures from the devices
    is_connected: returns True if there is a server
    """

    def __init__(
        self,
        ask: Callable[[], Awaitable[ReportedSpace]],
        read: Callable[[], Awaitable[ReportedSpace]],
        is_connected: Callable[[], bool],
        own: OwnSpace,
    ) -> None:
        self._ask = ask
        self._read = read
        self._is_connected = is_connected
        self._own = own
        self._known: ReportedSpace | None = None
        self._freed_before = 0
        """The part of `OwnSpace.freed_data_blocks` that the cached figures already include."""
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
        known = self._known
        assert known is not None
        freed_since = self._own.freed_data_blocks - self._freed_before
        free = min(max(known.free_data_blocks + freed_since, 0), known.total_data_blocks)
        writable = self._own.writable_data_blocks
        return SpaceNow(
            known.free_meta_blocks,
            known.total_meta_blocks,
            free,
            known.total_data_blocks,
            known.inode_count,
            free if writable is None else min(free, writable),
        )

    async def run(self) -> None:
        """Read the initial figures from the devices, then refresh them from the server whenever `statfs` asks."""
        self._learn(await self._read(), 0)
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
            freed = self._own.committed_data_blocks
            if commits == self._own.commits:
                break
            # We committed during the request, and cannot tell whether the reply includes that commit.  Ask again.
        self._learn(found, freed)
        self._asked_at = asked_at

    def _learn(self, found: ReportedSpace, freed: int) -> None:
        self._known = found
        self._freed_before = freed
        self._found.set()
