"""Announcements of new file sizes to the other nodes that have the files open (spec 07 §3.5).

Page faults, sendfile(2) and splice(2) use the kernel's cached size without sending a request.  So a node that extends a
file sends the new size to the other nodes, which pass it to their kernels.  They need no cluster lock to do so.
"""

from collections.abc import Mapping
from contextlib import suppress

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.store import inode_request
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.kernel_cache.file_size import FileSizes
from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.kernel_cache.kernel_size import Need

INTERVAL = 0.25
"""Seconds over which extending writes are collected into one announcement."""


class GrowthAnnouncer:
    """Sender and receiver of one node's announcements.  Use it from a single event loop.

    inodes: all inodes that the kernel has cached, by number
    """

    def __init__(self, client: VolumeClient, inodes: Mapping[int, CachedInode], sizes: FileSizes) -> None:
        self._client = client
        self._inodes = inodes
        self._sizes = sizes
        self._extended: dict[int, CachedInode] = {}
        """Files that writes have extended since the last `flush`."""
        self._contended: set[int] = set()
        """Files whose lock has moved during an `announce_write` since the last `flush`.

        Their writes do not wait again.  A lock is idle during that wait, so busy nodes would get one write per move.
        """
        self._woken = trio.Event()

    def extended(self, ino: int, may_continue: bool) -> bool:
        """Queue the announcement of a write that extends a shared file; return True if it needs `announce_write`.

        That is the case for the first such call after another node had the lock, and so may have opened the file.

        may_continue: the same system call may send another request
        """
        found = self._inodes[ino]
        is_first = found.has_lock_moved and ino not in self._contended
        found.has_lock_moved = is_first and may_continue
        self._extended[ino] = found
        self._woken.set()
        return is_first

    async def announce_write(self, ino: int) -> None:
        """Announce a size before the reply to its write, which must not fail or wait long for a node that is stuck."""
        found = self._inodes[ino]
        revocations = found.shared
        with trio.move_on_after(INTERVAL, shield=True) as waiting, suppress(ScoutfsError):
            await self.announce({ino: found})
        if found.shared > revocations:
            self._contended.add(ino)
            self._woken.set()
        if waiting.cancelled_caught:
            found.has_lock_moved = False  # or each request of a long copy would wait

    async def announce(self, files: Mapping[int, CachedInode]) -> None:
        """Announce the current sizes of these files, and wait until the other nodes have responded."""
        sizes = {ino: found.size_state().size for ino, found in files.items() if found.shared}
        if not sizes:
            return
        # Another node needs the lock to open a file.  So if we hold the lock throughout, and no node reports the file
        # as open, it needs no further announcements until the lock moves.
        held = {ino: files[ino].shared for ino in sizes if self._client.is_free(inode_request(ino // LOCK_GROUP))}
        open_elsewhere = await self._client.announce_growth(sizes)
        for ino in held.keys() - open_elsewhere:
            if files[ino].shared == held[ino]:
                files[ino].shared = 0

    async def resized(self, ino: int) -> None:
        """Pass the size of a file that an ioctl may have extended to the kernels of all nodes, including this one."""
        inode = await self._sizes.inode(ino)
        found = self._inodes.get(ino) or CachedInode()
        found.size_state().seen(inode.size)
        await self.announce({ino: found})
        if found.opens:
            await self._grow(ino)

    async def received(self, sizes: Mapping[int, int]) -> list[int]:
        """Apply another node's announcement of {inode number: size}; return the inodes that are open on this node."""
        inos = [ino for ino in sizes if (found := self._inodes.get(ino)) is not None and found.opens]
        for ino in inos:
            self._inodes[ino].size_state().announced(sizes[ino])
        async with trio.open_nursery() as nursery:
            for ino in inos:
                nursery.start_soon(self._grow, ino)
        return inos

    async def _grow(self, ino: int) -> None:
        if ino in self._inodes:
            await self._sizes.prepare(ino, Need.GROWTH)

    async def run(self) -> None:
        """Send the queued announcements every `INTERVAL` seconds, until cancelled."""
        while True:
            await self._woken.wait()
            await trio.sleep(INTERVAL)
            await self.flush()

    async def flush(self) -> None:
        """Send the queued announcements now."""
        extended = self._extended
        self._extended = {}
        self._contended.clear()
        self._woken = trio.Event()
        with suppress(ScoutfsError):  # the node has left the cluster
            await self.announce(extended)
