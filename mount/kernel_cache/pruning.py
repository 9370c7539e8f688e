"""Eviction of unused inodes from the kernel: while any kernel caches an inode no mount may delete it (spec 05 §6).

Linux from 6.18 on evicts the inodes that a PRUNE notification names.  Older kernels evict unused inodes only under
memory pressure, or all of a mount at once, with the pages of its files.  That is expensive, so it happens only if some
of them are unlinked, or if there are too many.

PRUNE skips a directory with dentries in it, even negative ones.  So the dentry of a removed directory is dropped first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import Inode, read_inodes
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import BlockingNotifications, Notifications
from scoutfs.mount.kernel_cache.inode_state import CachedInode

PAUSE, PAUSE_MAX = 30.0, 3600.0
"""Shortest and longest pause in seconds between two searches for unlinked inodes; a useless eviction doubles it."""
FORGET_POLL, FORGET_TIMEOUT = 0.001, 2.0
"""Seconds between two checks for the FORGET of an inode that the kernel has evicted, and after which they end."""


class InodePruning:
    """Makes the kernel evict unused inodes.  To be used in one event loop.

    `inodes` are all inodes that the kernel has cached.
    """

    def __init__(self, client: VolumeClient, inodes: Mapping[int, CachedInode], notifications: Notifications) -> None:
        self._client, self._inodes, self._notifications = client, inodes, notifications
        self._blocking_notifications = BlockingNotifications(notifications)
        self._unused: list[int] = []
        self._groups: set[int] = set()
        self._too_many = False
        self._woken, self._woken_for_eviction = trio.Event(), trio.Event()

    def forget(self, inos: Iterable[int]) -> None:
        """Evict these inodes if the kernel supports PRUNE."""
        self._unused += inos
        self._woken.set()

    def forget_oldest(self, inos: Iterable[int]) -> None:
        """Evict these inodes, or all unused ones if the kernel does not support PRUNE: there are too many."""
        self.forget(inos)
        if not self._notifications.supports_prune:
            self._too_many = True
            self._woken_for_eviction.set()

    async def deletion_wanted(self, group: int) -> None:
        """Evict the unused inodes of a group that may have lost their last link: a mount has to delete some of them.

        It repeats the request until none of them is in use.
        """
        # attributes that the kernel may keep are current
        inos = [ino for ino, found in self._not_open(group).items() if found.unlinked or not found.kept]
        if self._notifications.supports_prune:
            await self._evict(inos)
        if any(ino in self._inodes for ino in inos):
            self._groups.add(group)
            self._woken_for_eviction.set()

    async def prune_unlinked(self) -> None:
        """Evict the unused inodes that are known to have no links."""
        await self._evict([ino for ino, found in self._inodes.items() if found.unlinked and not found.opens])

    async def evict_all(self) -> None:
        """Evict all unused inodes."""
        if not self._notifications.supports_prune:
            await self._blocking_notifications.prune_all()
        await self._evict([ino for ino, found in self._inodes.items() if not found.opens and ino != ROOT_INO])

    async def _evict(self, inos: list[int]) -> None:
        """Evict those inodes that are unused, and wait until the mount has dropped them.

        The kernel queues FORGET apart from its requests, which may overtake it.  So a notification tells if one is due.
        """
        if inos and self._notifications.supports_prune:
            await self._blocking_notifications.prune_inodes(inos)
        with trio.move_on_after(FORGET_TIMEOUT):
            while inos := [ino for ino in inos if self._is_forget_due(ino)]:
                await trio.sleep(FORGET_POLL)

    def _is_forget_due(self, ino: int) -> bool:
        found = self._inodes.get(ino)
        return found is not None and not found.opens and not self._notifications.knows(ino)

    def _not_open(self, group: int) -> dict[int, CachedInode]:
        numbers = range(max(group * LOCK_GROUP, ROOT_INO + 1), (group + 1) * LOCK_GROUP)
        return {ino: found for ino in numbers if (found := self._inodes.get(ino)) and not found.opens}

    async def run(self) -> None:
        """Send the notifications for as long as the mount lives."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._evict_remaining)
            while True:
                await self._woken.wait()
                self._woken = trio.Event()
                unused, self._unused = self._unused, []
                if unused:
                    await self._blocking_notifications.prune_inodes(unused)

    async def _evict_remaining(self) -> None:
        """Evict unlinked inodes that PRUNE has not evicted.  To find them takes locks from the mount that deletes."""
        pause = PAUSE
        while True:
            await self._woken_for_eviction.wait()
            self._woken_for_eviction = trio.Event()
            groups, self._groups = self._groups, set()
            too_many, self._too_many = self._too_many, False
            unlinked = await self._find_unlinked(groups)
            # an unlinked inode that survived the last eviction is in use, for example as a working directory
            is_new = too_many or not all(found.unlinked for found in unlinked.values())
            for found in unlinked.values():
                found.unlinked = True
            if self._notifications.supports_prune:
                await self._blocking_notifications.drop_directories(unlinked)
            else:
                pause = PAUSE if is_new or not unlinked else min(2 * pause, PAUSE_MAX)
                if too_many or unlinked:
                    await self._blocking_notifications.prune_all()
            await trio.sleep(pause)

    async def _find_unlinked(self, groups: Iterable[int]) -> dict[int, CachedInode]:
        """Return the unlinked inodes of these groups that are not open."""
        unlinked: dict[int, CachedInode] = {}
        for group in groups:
            known = self._not_open(group)
            if not known:
                continue
            try:
                async with self._client.locked(inode_request(group, LockMode.READ)) as held:
                    inodes = await held.ask(read_inodes, known, self._client.fmt_vers)
            except ScoutfsError:
                continue
            unlinked |= {ino: found for ino, found in known.items() if _is_unlinked(inodes.get(ino))}
        return unlinked


def _is_unlinked(inode: Inode | ScoutfsError | None) -> bool:
    return inode is None or (isinstance(inode, Inode) and not inode.nlink)
