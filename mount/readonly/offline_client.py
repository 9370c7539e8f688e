"""Replacement for the client in a mount without a cluster (`norecovery`): roots come from the super block."""

from __future__ import annotations

from collections.abc import Callable

import trio

from scoutfs.host.waiting import Offload
from scoutfs.metadata.forest import super_roots
from scoutfs.metadata.free_space import Statfs, read_statfs
from scoutfs.metadata.snapshot import Roots
from scoutfs.storage.volume import Volume


class OfflineClient:
    """A client without a server.  It reads everything from the devices and writes nothing."""

    unchanging = True
    connected = True
    stays_recorded = False
    server = renewals = None
    waiting_since = None
    unreached_since = None
    waiting_for = lease_text = ""

    def __init__(self, volume: Volume, offload: Offload | None = None) -> None:
        self._volume, self._offload = volume, offload or Offload()
        self.ended = trio.Event()
        """Never set: no server can fence this mount."""

    def leased(self, volume: Volume, /) -> Volume:
        """Return `volume`: there is no lease."""
        return volume

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Do nothing: there is no connection."""
        task_status.started()

    async def roots(self) -> Roots:
        """Read the roots from the super block.  Raises VolumeError or DeviceError."""
        return await self._offload(super_roots, self._volume)

    async def statfs(self) -> Statfs:
        """Count the free blocks.  Raises VolumeError, DeviceError or DamagedBlock."""
        return await self._offload(read_statfs, self._volume)

    async def wait_usable(self) -> None:
        """Return immediately: the volume is open."""

    async def farewell(self, report_delay: Callable[[str], None], /) -> None:
        """Return immediately: no server knows this mount."""

    def end(self, reason: str) -> None:
        """Do nothing: no fence concerns a mount without a cluster."""

    def abandon(self) -> None:
        """Do nothing: no task waits for this client."""
