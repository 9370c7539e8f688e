"""Dentry of `.scoutfs`, which must stay in the kernel's cache so that the state of a mount can always be read.

A request that creates a file in the root directory holds the inode lock of the directory.  Without a server it blocks,
and a lookup that is not answered by the cache needs the same lock.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Protocol

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.workers import Tier, offload, start_in_thread

INTERVAL = 2.0
"""Seconds between two lookups: the kernel may drop the dentry while it is not open."""
HELD_INTERVAL = 0.2
"""Seconds between two checks if the mount of an open dentry still exists: the dentry delays its end after umount(2)."""


class ConnectionEvents(Protocol):
    """Connection to the server, see `scoutfs.client.connection.client.Client`."""

    @property
    def connected(self) -> bool: ...
    async def wait_usable(self) -> None: ...


class ControlDentry:
    """Keeps the dentry cached.

    Without a server the dentry is open, so that the kernel does not drop it under memory pressure.  The descriptor
    belongs to a detached clone of the mount: umount(2) does not fail with EBUSY.  But the kernel keeps the filesystem
    until the descriptor is closed, and umount(2) returns before the changes are committed.  So the dentry is closed as
    soon as there is a server: changes are not possible before.

    open_control: opens the dentry, or only looks it up and returns None; may block on the inode lock
    is_mounted: returns False after umount(2)
    """

    def __init__(
        self, open_control: Callable[[], int | None], is_mounted: Callable[[], bool], connection: ConnectionEvents
    ) -> None:
        self.cached = trio.Event()
        """Set after the first lookup."""
        self._open, self._is_mounted, self._connection = open_control, is_mounted, connection
        self._held: int | None = None
        self._opening = trio.Lock()
        self._is_released = False

    async def run(self) -> None:
        """Look the dentry up, again and again, until cancelled or released."""
        while not self._is_released:
            async with self._opening:
                found = await offload(self._look_up, tier=Tier.BACKGROUND)
                await self._close()
                self._held = found
            self.cached.set()
            with trio.move_on_after(INTERVAL):
                while self._is_needed():
                    await self._wait_for_server()
                async with self._opening:
                    await self._close()
                await trio.sleep_forever()

    async def close_unneeded(self) -> None:
        """Close the dentry if there is a server."""
        async with self._opening:
            if not self._is_needed():
                await self._close()

    async def release(self) -> None:
        """Close the dentry before the mount is detached: the kernel then writes back dirty pages."""
        self._is_released = True
        async with self._opening:
            await self._close()

    def _is_needed(self) -> bool:
        return not (self._is_released or self._connection.connected) and self._is_mounted()

    def _look_up(self) -> int | None:
        """Look the dentry up; return a descriptor only if it has to stay open."""
        found = self._open()
        if found is not None and not self._is_needed():
            os.close(found)
            return None
        return found

    async def _wait_for_server(self) -> None:
        with trio.move_on_after(HELD_INTERVAL):
            try:
                await self._connection.wait_usable()
            except ScoutfsError:
                await trio.sleep_forever()  # the mount is abandoned, and ends soon

    async def _close(self) -> None:
        held, self._held = self._held, None
        if held is None:
            return
        # In a thread: this may be the last use of the filesystem, and then the kernel sends requests.  Unlike
        # `offload`, this starts the thread even if the caller is cancelled.
        closed = trio.Event()
        start_in_thread(partial(os.close, held), lambda outcome: closed.set(), [], Tier.BACKGROUND)
        await closed.wait()
