"""Announcements of extended files to the mounts that have them open (spec 07 §3.5).

A page fault, sendfile(2) and splice(2) use the kernel's size without a request.  So the mount that extends a file
sends the size to the others, which raise that of their kernels.  They need no lock for that.
"""

from __future__ import annotations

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
"""Seconds for which the files that writes extend are collected."""


class GrowthAnnouncer:
    """Announcements of one mount, whose kernel has cached `inodes`.  To be used in one event loop."""

    def __init__(self, client: VolumeClient, inodes: Mapping[int, CachedInode], sizes: FileSizes) -> None:
        self._client, self._inodes, self._sizes = client, inodes, sizes
        self._extended: dict[int, CachedInode] = {}
        self._woken = trio.Event()

    def extended(self, ino: int, is_contended: bool) -> bool:
        """Record that a write has extended a file; return True if it is to `announce` that itself.

        is_contended: another mount has just used the lock.  It probably waits for the data, so the first write of an
            interval does not leave the announcement to the background.
        """
        if not (found := self._inodes[ino]).shared:
            return False
        is_first = ino not in self._extended
        self._extended[ino] = found
        self._woken.set()
        return is_first and is_contended

    async def announce(self, files: Mapping[int, CachedInode]) -> None:
        """Return when the kernels of all mounts have at least the present sizes of these files."""
        if not (sizes := {ino: found.size_state().size for ino, found in files.items() if found.shared}):
            return
        # to open one of these, another mount needs the lock
        held = {ino: files[ino].shared for ino in sizes if self._client.is_free(inode_request(ino // LOCK_GROUP))}
        for ino in held.keys() - await self._client.announce_growth(sizes):
            if files[ino].shared == held[ino]:
                files[ino].shared = 0

    async def resized(self, ino: int) -> None:
        """Give all kernels, this one too, the size of a file that an ioctl may have extended."""
        inode = await self._sizes.inode(ino)
        found = self._inodes.get(ino) or CachedInode()
        found.size_state().seen(inode.size)
        await self.announce({ino: found})
        if found.opens:
            await self._grow(ino)

    async def received(self, sizes: Mapping[int, int]) -> list[int]:
        """Raise the kernel's sizes of the open ones among these files, and return their numbers."""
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
        """Send the announcements for writes, for as long as the mount lives."""
        while True:
            await self._woken.wait()
            await trio.sleep(INTERVAL)
            await self.flush()

    async def flush(self) -> None:
        """Send the announcements for writes now."""
        extended, self._extended, self._woken = self._extended, {}, trio.Event()
        with suppress(ScoutfsError):  # the mount has ended
            await self.announce(extended)
