"""Replacement of a cached birth time after an ioctl has changed it, as in a restore (kernel-caches §10).

Only a STATX reply carries a birth time, and no notification invalidates it.  Any other cacheable reply would therefore
make an old one valid again.  So the attributes of such an inode are not cacheable until a thread of the node has forced
a STATX, and has read the new birth time back from the kernel's cache.
"""

from collections.abc import Awaitable, Callable, Mapping

from scoutfs.mount.fuse.protocol import Entry
from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.kernel_cache.own_calls import OwnCalls, Purpose

_UNCERTAIN = -1
"""Stand-in for the kernel's birth time after replies with different ones, since it ignores overtaken replies."""


class BirthTimes:
    """Record of the birth times that the kernel has cached.  Use it from a single event loop.

    defer: runs a step in the background
    """

    def __init__(
        self,
        inodes: Mapping[int, CachedInode],
        own_calls: OwnCalls,
        defer: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        self._inodes = inodes
        self._own_calls = own_calls
        self._defer = defer
        self._refreshing: set[int] = set()

    def replying(self, entry: Entry) -> None:
        """Record and complete a STATX reply that is about to be sent."""
        found = self._inodes.get(entry.st_ino)
        if found is None:
            return
        if found.birth_time is None:
            found.birth_time = entry.birth_time
        elif found.birth_time != entry.birth_time:
            found.birth_time = _UNCERTAIN
            entry.has_birth_time = True  # even if it was reset to 0, or the kernel would keep the old one

    def refresh_soon(self, ino: int) -> None:
        """Run `refresh` in the background, unless it is running there already."""

        async def run() -> None:
            try:
                await self.refresh(ino)
            finally:
                self._refreshing.remove(ino)

        if ino not in self._refreshing:
            self._refreshing.add(ino)
            self._defer(run)

    async def refresh(self, ino: int) -> None:
        """Make the kernel request the birth time of an inode again, if it has one cached.  Hold no cluster lock."""
        found = self._inodes.get(ino)
        if found is not None and found.birth_time is not None:
            cached = await self._own_calls.refresh_attributes(Purpose.BIRTH_TIME, ino)
            if cached is not None:
                _, found.birth_time = cached
