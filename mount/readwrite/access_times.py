"""Tracking of the files that programs read (docs/design.md#access-times).

Cached reads never reach the node, so it goes by opens, and by files that stay open.
"""

from __future__ import annotations

import os
import time

import trio

from scoutfs.client.volume.attempts import KERNEL_CLOCK
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.ioctl import O_IOCTLS
from scoutfs.format.uses import FileUse
from scoutfs.mount.host.access_mode import MountMode
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.readwrite.recent_uses import RecentUses

INTERVAL = 30.0
"""Seconds between two rounds of the background task."""
_READING = os.O_RDONLY, os.O_RDWR
_MODE_BITS = os.O_ACCMODE | os.O_NOATIME | O_IOCTLS


class AccessTimes:
    """A node's record of reads."""

    def __init__(self, client: VolumeClient, cache: KernelInodeCache, mode: MountMode) -> None:
        self._client = client
        self._cache = cache
        self._mode = mode
        self._is_noatime = False
        self._mode_checked_at = 0
        self._uses = RecentUses()

    def opened(self, inode: InodeItem, flags: int, is_new: bool) -> bool:
        """Record an open(2) with these flags.  Return True if it counts as a reader, for which `closed` must follow."""
        if flags & _MODE_BITS not in _READING:
            return False
        now = time.clock_gettime_ns(KERNEL_CLOCK)
        if now != self._mode_checked_at:  # this takes a system call, so once for each tick of the clock is enough
            self._mode_checked_at = now
            self._is_noatime = self._mode.is_noatime()
        if self._is_noatime:
            return False
        self._uses.opened(inode, now / 1e9, is_new)
        return True

    def closed(self, ino: int) -> None:
        """Record that a reader has closed its handle."""
        self._uses.closed(ino, time.clock_gettime_ns(KERNEL_CLOCK) / 1e9)

    def forget(self, ino: int) -> None:
        """Forget the reads of a file, because a program has set its atime or discarded its contents."""
        self._uses.forget(ino, time.clock_gettime_ns(KERNEL_CLOCK) / 1e9)

    def use_of(self, ino: int) -> FileUse:
        """Return what this node knows about the use of a file."""
        return self._uses.get(ino, is_open=self._cache.is_open(ino))

    async def run(self) -> None:
        """Renew the uses of open files until cancelled."""
        while True:
            await trio.sleep(INTERVAL)
            if not self._mode.is_noatime():
                self._uses.renew(time.clock_gettime_ns(KERNEL_CLOCK) / 1e9)
