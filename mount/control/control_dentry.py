"""Dentry of `.scoutfs`, which must stay in the kernel's cache so that the state of a node can always be read.

A request that creates a file in the root directory holds that directory's inode lock, and without a server it blocks.
An uncached lookup of `.scoutfs` needs the same lock, so it would block just when the administrator needs it.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import Protocol

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.workers import Tier, offload, start_in_thread

INTERVAL = 2.0
"""Seconds between two lookups.  They are repeated because the kernel may drop the dentry while it is not open."""
HELD_INTERVAL = 0.2
"""Seconds between two checks for an unmount while the dentry is open, since it keeps the filesystem alive."""


class ConnectionEvents(Protocol):
    """Connection to the server, see `scoutfs.client.connection.client.Client`."""

    @property
    def connected(self) -> bool: ...
    async def wait_usable(self) -> None: ...


class ControlDentry:
    """Task that keeps the dentry cached.

    While there is no server, the dentry is held open, so that the kernel cannot drop it under memory pressure.  The
    descriptor belongs to a detached clone of the mount, so it does not make umount(2) fail with EBUSY.  It does keep
    the filesystem alive, however, so umount(2) would return before changes are committed.  The dentry is therefore
    closed as soon as there is a server, without which nothing can be changed.

    open_control: opens the dentry, or only looks it up and returns None; may block on the inode lock
    is_mounted: returns False after umount(2)
    """

    def __init__(
        self, open_control: Callable[[], int | None], is_mounted: Callable[[], bool], connection: ConnectionEvents
    ) -> None:
        self.cached = trio.Event()
        """Set after the first lookup."""
        self._open = open_control
        self._is_mounted = is_mounted
        self._connection = connection
        self._held: int | None = None
        """Descriptor that holds the dentry open."""
        self._opening = trio.Lock()
        """Lock that serializes opening and closing `_held`."""
        self._is_released = False

    async def run(self) -> None:
        """Look up the dentry periodically, until cancelled or released."""
        while not self._is_released:
            async with self._opening:
                found = await offload(self._look_up, tier=Tier.BACKGROUND_CALL)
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
        """Close the descriptor that pins the dentry, if the node is connected to a server."""
        async with self._opening:
            if not self._is_needed():
                await self._close()

    async def release(self) -> None:
        """Close the dentry permanently.  Call this before unmounting, so that the kernel writes back dirty pages."""
        self._is_released = True
        async with self._opening:
            await self._close()

    def _is_needed(self) -> bool:
        return not (self._is_released or self._connection.connected) and self._is_mounted()

    def _look_up(self) -> int | None:
        """Look up `.scoutfs`.  Return a descriptor if the dentry must stay pinned, otherwise None."""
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
                await trio.sleep_forever()  # the node was fenced or abandoned, and will never connect

    async def _close(self) -> None:
        held = self._held
        if held is None:
            return
        self._held = None
        # Close in a thread: if this is the last reference to the filesystem, the kernel sends requests and waits for
        # them.  Unlike `offload`, `start_in_thread` starts the thread even if the caller is cancelled.
        closed = trio.Event()
        start_in_thread(partial(os.close, held), lambda outcome: closed.set(), [], Tier.BACKGROUND_CALL)
        await closed.wait()
