"""Stand-in for the client in a mount without a cluster (`norecovery`), which takes its roots from the superblock."""

import trio

from scoutfs.files.unlocked_reads import CurrentRoots
from scoutfs.host.workers import offload
from scoutfs.metadata.free_space import Statfs, read_statfs
from scoutfs.metadata.snapshot import Roots
from scoutfs.storage.volume import Volume


class OfflineClient:
    """Client without a server.  It reads everything from the devices, and writes nothing."""

    unchanging = True
    connected = True
    stays_recorded = False
    server = None
    refusal = ""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._current_roots = CurrentRoots(volume)
        self.ended = trio.Event()
        """Event that is never set, because no server can fence this node."""
        self.tried = trio.Event()
        self.tried.set()

    def leased(self, volume: Volume, /) -> Volume:
        """Return `volume` unchanged, since no lease restricts access to it."""
        return volume

    async def roots(self) -> Roots:
        """Read the roots from the superblock.  Raises VolumeError or DeviceError."""
        return await offload(self._current_roots)

    async def statfs(self) -> Statfs:
        """Count the free blocks.  Raises VolumeError, DeviceError or DamagedBlock."""
        return await offload(read_statfs, self._volume)

    async def wait_usable(self) -> None:
        """Return immediately, since the volume is already open."""

    async def confirm_end(self) -> None:
        """Return immediately, since the volume has no record of this node."""

    def abandon(self) -> None:
        """Do nothing, since no task ever waits for this client."""
