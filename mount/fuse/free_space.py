"""Free space of the volume for statfs(2), which must not block without a server: `df` would hang, and umount fail."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.mount.fuse.statfs import ReportedSpace

FRESH = 0.2
"""Seconds for which the numbers of the server are reused."""
SOON = 0.2
"""Seconds in which a working server answers.  After them the last known numbers are the answer."""


@dataclass(frozen=True, slots=True)
class SpaceNow:
    """Free space as this mount knows it; `writable_data_blocks` is the part of the free data that it can write to."""

    free_meta_blocks: int
    total_meta_blocks: int
    free_data_blocks: int
    total_data_blocks: int
    inode_count: int
    writable_data_blocks: int


class OwnSpace(Protocol):
    """Changes of the free space by this mount, which the server counts only after the next commit.

    commits: number of committed transactions
    freed_data_blocks: data blocks freed since the mount began, less those allocated
    committed_data_blocks: the same for committed transactions only
    writable_data_blocks: data blocks that can still be written, None if the server can give the mount more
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
    """Own changes of a mount that writes nothing."""

    commits = freed_data_blocks = committed_data_blocks = 0
    writable_data_blocks = None


class FreeSpace:
    """Last known free space, refreshed by `run`.

    ask: requests the numbers from the server; may block for as long as there is none
    read: reads them from the devices
    is_connected: returns True if there is a server
    """

    def __init__(
        self,
        ask: Callable[[], Awaitable[ReportedSpace]],
        read: Callable[[], Awaitable[ReportedSpace]],
        is_connected: Callable[[], bool],
        own: OwnSpace,
    ) -> None:
        self._ask, self._read, self._is_connected, self._own = ask, read, is_connected, own
        self._known: ReportedSpace | None = None
        self._freed_before = 0
        """`freed_data_blocks` that the known numbers contain already."""
        self._asked_at = float("-inf")
        self._wanted, self._answered, self._found = trio.Event(), trio.Event(), trio.Event()

    async def statfs(self) -> SpaceNow:
        """Return the free space, without blocking on a server for longer than `SOON`."""
        if trio.current_time() - self._asked_at > FRESH:
            self._wanted.set()
            if self._is_connected():
                answered = self._answered
                with trio.move_on_after(SOON):
                    await answered.wait()
        await self._found.wait()
        known, own = self._known, self._own
        assert known is not None
        free = min(max(known.free_data_blocks + own.freed_data_blocks - self._freed_before, 0), known.total_data_blocks)
        writable = own.writable_data_blocks
        return SpaceNow(
            known.free_meta_blocks,
            known.total_meta_blocks,
            free,
            known.total_data_blocks,
            known.inode_count,
            free if writable is None else min(free, writable),
        )

    async def run(self) -> None:
        """Read the numbers from the devices, then refresh them from the server whenever `statfs` wants that."""
        self._learn(await self._read(), 0)
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            # a request that arrives from now on needs a later answer
            answered, self._answered = self._answered, trio.Event()
            try:
                await self._refresh()
            except ScoutfsError:
                await trio.sleep(SOON)  # the last known numbers stay
            answered.set()

    async def _refresh(self) -> None:
        while True:
            asked_at, commits = trio.current_time(), self._own.commits
            found, freed = await self._ask(), self._own.committed_data_blocks
            if commits == self._own.commits:
                break
            # the answer may or may not contain the commit
        self._learn(found, freed)
        self._asked_at = asked_at

    def _learn(self, found: ReportedSpace, freed: int) -> None:
        self._known, self._freed_before = found, freed
        self._found.set()
