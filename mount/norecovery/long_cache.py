"""The hour-long caches of Linux on a `norecovery` mount, and their invalidation when a node writes after all."""

from contextlib import suppress

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.fuse.notify import BlockingNotifications, Notifications
from scoutfs.mount.kernel_cache.inodes import CONSUMED
from scoutfs.mount.volume_reader import LOOK_INTERVAL, VolumeReader

MISSING_MAX = 10_000
"""Maximum number of names that Linux may cache as missing for long.  It does not report when it drops one."""

_Name = tuple[int, bytes]


class LongCache:
    """Record of the inodes and names that Linux has got with a long timeout."""

    def __init__(self, reader: VolumeReader, notifications: Notifications) -> None:
        self._reader = reader
        self._notifications = notifications
        self._names: dict[int, set[_Name]] = {ROOT_INO: set()}
        """The names of each inode that Linux knows."""
        self._lookups: dict[int, int] = {}
        self._missing: set[_Name] = set()

    def add(self, parent: int, name: bytes, ino: int) -> None:
        """Record a reply that gives Linux a reference to an inode."""
        if self._reader.unchanging:
            self._lookups[ino] = self._lookups.get(ino, 0) + 1
            names = self._names.setdefault(ino, set())
            if name not in (b".", b".."):
                names.add((parent, name))

    def add_missing(self, parent: int, name: bytes) -> bool:
        """Record a reply that a name does not exist.  Returns False if there is no room, so it must expire soon."""
        if len(self._missing) < MISSING_MAX:
            self._missing.add((parent, name))
        return (parent, name) in self._missing

    def forget(self, ino: int, count: int) -> None:
        """Subtract from the lookup count of an inode (FUSE_FORGET)."""
        if (left := self._lookups.pop(ino, 0) - count) > 0:
            self._lookups[ino] = left
        elif ino != ROOT_INO:
            self._names.pop(ino, None)

    async def run(self) -> None:
        """Watch the superblock, since Linux asks nothing about what it has cached.  Ends after the first commit."""
        while self._reader.unchanging:
            await trio.sleep(LOOK_INTERVAL)
            with suppress(ScoutfsError):  # the next request gets the same error
                await self._reader.fresh()
        await self._invalidate()
        await trio.sleep(CONSUMED)  # an invalidation can overtake the last replies with a long timeout
        await self._invalidate()
        self._names, self._lookups, self._missing = {}, {}, set()

    async def _invalidate(self) -> None:
        """Make Linux ask again.  It then drops the pages of each file whose size or mtime has changed."""
        for ino in list(self._names):
            self._notifications.invalidate_attributes(ino)
            await trio.lowlevel.checkpoint()
        names = self._missing.union(*self._names.values())
        await BlockingNotifications(self._notifications).expire_dentries(names)
