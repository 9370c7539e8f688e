"""Eviction of unused inodes from the kernel.  No node may delete an inode while any kernel caches it (spec 05 §6).

Since Linux 6.18, a PRUNE notification evicts the inodes that it names.  Older kernels evict unused inodes only under
memory pressure, or for a whole mount at once, which also drops the pages of those files.  That is expensive, so the
node does it only if some of the inodes are unlinked, or if too many are cached.

PRUNE skips a directory that still contains dentries, even negative ones.  So the dentry of a removed directory is
dropped first.
"""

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
from scoutfs.mount.kernel_cache.own_calls import OwnCalls

PAUSE = 30.0
"""Seconds between searches for unlinked inodes.  The pause doubles after each unsuccessful eviction."""
PAUSE_MAX = 3600.0
"""Maximum seconds between searches for unlinked inodes."""
FORGET_POLL = 0.001
"""Seconds between two checks for the FORGET request of an evicted inode."""
FORGET_TIMEOUT = 2.0
"""Seconds to wait for the FORGET requests of evicted inodes."""


class InodePruning:
    """Task that makes the kernel evict unused inodes.  Use it from a single event loop.

    inodes: all inodes that the kernel has cached, by number
    """

    def __init__(
        self, client: VolumeClient, inodes: Mapping[int, CachedInode], notifications: Notifications, own_calls: OwnCalls
    ) -> None:
        self._own_calls = own_calls
        self._client = client
        self._inodes = inodes
        self._notifications = notifications
        self._blocking_notifications = BlockingNotifications(notifications)
        self._unused: list[int] = []
        """Inodes that are queued for a PRUNE."""
        self._groups: set[int] = set()
        """Inode groups to search for unlinked inodes."""
        self._too_many = False
        """True if the kernel caches too many inodes and does not support PRUNE."""
        self._woken = trio.Event()
        self._woken_for_eviction = trio.Event()

    def forget(self, inos: Iterable[int]) -> None:
        """Queue inodes for eviction.  This has no effect unless the kernel supports PRUNE."""
        self._unused += inos
        self._woken.set()

    def forget_oldest(self, inos: Iterable[int]) -> None:
        """Queue inodes for eviction because too many are cached.  Without PRUNE, all unused inodes are evicted."""
        self.forget(inos)
        if not self._notifications.supports_prune:
            self._too_many = True
            self._woken_for_eviction.set()

    async def deletion_wanted(self, group: int) -> None:
        """Evict the unused inodes of a group that may be unlinked, because a node is waiting to delete some of them.

        That node repeats its request until the inodes are no longer in use.
        """
        # Cached attributes are current, so an inode that has them and is not marked as unlinked still has a link.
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
            await self._own_calls.drop_unused()
        await self._evict([ino for ino, found in self._inodes.items() if not found.opens and ino != ROOT_INO])

    async def _evict(self, inos: list[int]) -> None:
        """Evict the unused inodes among `inos`, and wait until their FORGET requests have been handled.

        FORGET has a queue of its own in the kernel, so later requests can overtake it.  To find out whether one is
        still in flight, the node asks the kernel whether it knows the inode.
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
        return {
            ino: self._inodes[ino] for ino in filter(self._inodes.__contains__, numbers) if not self._inodes[ino].opens
        }

    async def run(self) -> None:
        """Send the queued notifications until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._evict_remaining)
            while True:
                await self._woken.wait()
                self._woken = trio.Event()
                unused = self._unused
                self._unused = []
                if unused:
                    await self._blocking_notifications.prune_inodes(unused)

    async def _evict_remaining(self) -> None:
        """Evict the unlinked inodes that PRUNE did not reach.

        The searches are spaced out, because they take cluster locks away from the node that is deleting files.
        """
        pause = PAUSE
        while True:
            await self._woken_for_eviction.wait()
            self._woken_for_eviction = trio.Event()
            groups = self._groups
            self._groups = set()
            too_many = self._too_many
            self._too_many = False
            unlinked = await self._find_unlinked(groups)
            # An unlinked inode that survived the last eviction is in use, for example as a working directory.
            is_new = too_many or not all(found.unlinked for found in unlinked.values())
            for found in unlinked.values():
                found.unlinked = True
            if self._notifications.supports_prune:
                await self._own_calls.drop_directories(unlinked)
            else:
                pause = PAUSE if is_new or not unlinked else min(2 * pause, PAUSE_MAX)
                if too_many or unlinked:
                    await self._own_calls.drop_unused()
            await trio.sleep(pause)

    async def _find_unlinked(self, groups: Iterable[int]) -> dict[int, CachedInode]:
        """Return the cached inodes in these groups that are unlinked and not open."""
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
