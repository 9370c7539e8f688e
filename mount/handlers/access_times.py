# cython: annotation_typing=False, auto_pickle=False
"""Tracking of the files that programs read, and the task that stores their atimes.

Cached reads never reach the node, so it also goes by opens, and by files that stay open.  But the first read after a
change has to be a real one, because it ends the state that mail programs show as new.
See docs/internals/design.md#access-times.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from mmap import PAGESIZE

import trio

from scoutfs.client.volume.attempts import KERNEL_CLOCK
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import Items
from scoutfs.files.store import inode_request
from scoutfs.format.ioctl import O_IOCTLS
from scoutfs.format.payloads import LockMode
from scoutfs.format.uses import FileUse
from scoutfs.host.event_loop import next_turn
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.handlers.pending_reads import DAY, HOUR, PendingRead, PendingReads, is_newer
from scoutfs.mount.handlers.recent_uses import RecentUses
from scoutfs.mount.host.access_mode import MountMode
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

INTERVAL = 30.0
"""Seconds between two rounds of the background task."""
SOON = 60.0
"""Seconds after which a due group is stored if this node has its write lock anyway."""
DELAYS = 1200.0, 2700.0
"""Range of the seconds after which any other due group is stored.  Nodes differ, so that one does it for all."""
FLUSH_TIMEOUT = 10.0
"""Maximum seconds by which access times delay a sync or an unmount."""
FLUSH_STALL = 2.0
"""Seconds for which those wait for one group."""
LINKS_MAX = 10_000
"""Number of symbolic links above which their targets are dropped from the kernel's cache before an hour is over."""
AT_ONCE = 32
"""Number of inodes that are handled in one turn of the event loop."""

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
        self._is_judging = False
        self._pending = PendingReads()
        self._crowded = trio.Event()
        self._links: dict[int, int] = {}
        """Time at which the kernel has cached the target of each symbolic link, oldest first."""

    def watch_reads(self, inode: InodeItem, flags: int) -> Awaitable[None] | None:
        """Before the open of an unread file with cached pages, drop enough of them that a read reaches the node.

        Programs read a file from its start, or what has been added to its end.  Any other read counts after a day.
        Returns None if there is nothing to drop.
        """
        found = self._cache.known(inode.ino)
        if flags & _MODE_BITS not in _READING or not found.is_unread(inode) or not found.has_pages:
            return None
        now = time.clock_gettime_ns(KERNEL_CLOCK)
        return self._drop_ends(inode, now) if self._counts(now) else None

    async def _drop_ends(self, inode: InodeItem, now: int) -> None:
        pages = self._cache.pages
        if pages.is_mappable(inode.ino):
            self.read(inode)  # the pages may be pinned, so the open has to count
        elif now - inode.ctime >= DAY or inode.size <= 2 * PAGESIZE:
            await pages.drop(inode.ino)
        else:
            await pages.drop(inode.ino, 0, 1)
            await pages.drop(inode.ino, inode.size - 1, inode.size)

    def opened(self, inode: InodeItem, flags: int, is_new: bool, uid: int = 0) -> bool:
        """Record an open(2) with these flags.  Return True if it counts as a reader, for which `closed` must follow."""
        if flags & _MODE_BITS not in _READING:
            return False
        now = time.clock_gettime_ns(KERNEL_CLOCK)
        if not self._counts(now):
            return False
        self._uses.opened(inode, now / 1e9, is_new, uid)
        if self._uses.scans.suspects:
            self._judge_soon()
        if not is_new and not self._cache.known(inode.ino).is_unread(inode):
            self._note(inode, now)
        return True

    def refused(self, uid: int) -> None:
        """Record an open(2) that `norecall` has failed.  A backup passes the offline files that way."""
        self._uses.scans.add(uid, None, time.clock_gettime_ns(KERNEL_CLOCK) / 1e9)
        if self._uses.scans.suspects:
            self._judge_soon()

    def read(self, inode: InodeItem) -> None:
        """Record a read through a handle that counts as a reader.  Its open has covered all but a change since."""
        found = self._cache.known(inode.ino)
        if found.is_unread(inode):
            now = time.clock_gettime_ns(KERNEL_CLOCK)
            found.was_read(inode, now)
            self._note(inode, now)

    def used(self, inode: InodeItem) -> None:
        """Record that a directory was listed or a symbolic link read.  Their times are renewed only once a day."""
        now = time.clock_gettime_ns(KERNEL_CLOCK)
        if now - inode.atime >= DAY and self._counts(now):
            self._note(inode, now)

    def followed(self, inode: InodeItem) -> None:
        """Record that the kernel has requested the target of a symbolic link, which it will cache."""
        self.used(inode)
        self._links.setdefault(inode.ino, time.clock_gettime_ns(KERNEL_CLOCK))

    def closed(self, ino: int) -> None:
        """Record that a reader has closed its handle."""
        self._uses.closed(ino, time.clock_gettime_ns(KERNEL_CLOCK) / 1e9)

    def forget(self, ino: int, atime: int | None = None) -> None:
        """Forget the reads of a file, because a program has set its atime or discarded its contents."""
        self._pending.forget(ino)
        self._cache.known(ino).forget_read()
        self._uses.forget(ino, time.clock_gettime_ns(KERNEL_CLOCK) / 1e9, atime)

    def use_of(self, ino: int) -> FileUse:
        """Return what this node knows about the use of a file."""
        return self._uses.get(ino, is_open=self._cache.is_open(ino))

    async def run(self) -> None:
        """Renew the uses of open files, and store the groups that have been due for long enough, until cancelled."""
        delay = 0.0
        while True:
            with trio.move_on_after(INTERVAL):
                await self._crowded.wait()
            self._crowded = trio.Event()
            await self._renew()
            self._expire_links()
            is_crowded = self._pending.is_crowded
            for group, since in list(self._pending.due_since.items()):
                delay = delay or random.uniform(*DELAYS)
                age = abs(time.clock_gettime_ns(KERNEL_CLOCK) - since) / 1e9  # the clock may have been set back
                if is_crowded or age >= (SOON if self._client.is_free(inode_request(group)) else delay):
                    await self._store(group)

    async def flush(self) -> None:
        """Store all due groups in the open transaction.  Give up if other nodes do not answer."""
        with trio.move_on_after(FLUSH_TIMEOUT):
            for group in list(self._pending.due_since):
                if not self._client.has_leader:
                    return
                with trio.move_on_after(FLUSH_STALL) as stalled:
                    await self._store(group)
                if stalled.cancelled_caught:
                    return

    def _counts(self, now: int) -> bool:
        """Return False while the mount has `noatime`."""
        if now != self._mode_checked_at:  # this takes a system call, so once for each tick of the clock is enough
            self._mode_checked_at = now
            self._is_noatime = self._mode.is_noatime()
        return not self._is_noatime

    def _judge_soon(self) -> None:
        """Find out in the background whether the suspected scans have covered most files of the volume."""
        if not self._is_judging:
            self._is_judging = True
            self._cache.pages.defer(self._judge)

    async def _judge(self) -> None:
        with suppress(ScoutfsError):  # the next open tries again
            self._uses.scans.judge(await self._client.count_inodes())
        self._is_judging = False

    def _expire_links(self) -> None:
        """Drop the cached targets of symbolic links once an hour, so that their next use reaches the node."""
        now = time.clock_gettime_ns(KERNEL_CLOCK)
        if len(self._links) > LINKS_MAX or abs(now - next(iter(self._links.values()), now)) >= HOUR:
            self._cache.pages.defer(partial(self._cache.drop_link_targets, list(self._links)))
            self._links.clear()

    def _note(self, inode: InodeItem, now: int) -> None:
        if not is_newer(now, inode, inode.atime, HOUR):
            return
        self._pending.add(PendingRead(now, inode, self._client.generation(inode.ino)))
        if self._pending.is_crowded:
            self._crowded.set()

    async def _renew(self) -> None:
        if self._mode.is_noatime():
            return
        for ino in self._uses.renew(time.clock_gettime_ns(KERNEL_CLOCK) / 1e9):
            with suppress(ScoutfsError):
                lock = inode_request(ino // LOCK_GROUP, LockMode.READ)
                inode = await self._client.ask(lock, read_inode_item, ino, self._client.fmt_vers)
                if inode is not None and self._cache.is_open(ino):
                    found = self._cache.known(ino)
                    if found.has_pages or not found.is_unread(inode):
                        self._note(inode, time.clock_gettime_ns(KERNEL_CLOCK))
            await next_turn()

    async def _store(self, group: int) -> None:
        """Store the reads of a group if one of them is still due, and drop them.  After a cancellation they stay."""
        await next_turn()
        reads = dict(self._pending.of(group))
        inos = sorted(reads)
        parts = [inos[at : at + AT_ONCE] for at in range(0, len(inos), AT_ONCE)]
        # An access time may be lost.  Damage and fences are reported by the requests of programs.
        with suppress(ScoutfsError):
            if not self._mode.is_read_only() and await self._is_still_due(group, parts):
                await self._write(group, parts)
        self._pending.settle(group, reads)

    async def _is_still_due(self, group: int, parts: list[list[int]]) -> bool:
        """Return False if other nodes have done the work.  This takes only the read lock, which disturbs no reader."""
        for part in parts:
            found = await self._client.ask(inode_request(group, LockMode.READ), self._applicable, part)
            if any(is_newer(read.time, read.seen, inode.atime, DAY) for inode, read in found):
                return True
            await next_turn()
        return False

    async def _write(self, group: int, parts: list[list[int]]) -> None:
        client = self._client
        lock = inode_request(group)
        is_upgrade = not client.is_free(lock)
        if is_upgrade:
            # While a frozen node holds up our request, the readers on all other nodes would queue behind it.
            await client.uses.ask(parts[0][:1])
        holding = client.locked(lock)
        try:
            async with holding:
                for part in parts:
                    for ino in await holding.run(self._set_atimes, part):
                        self._cache.changed(ino)
                    await next_turn()
        finally:
            if is_upgrade:
                client.locks.expect_no_write(lock.start)

    def _applicable(self, items: Items, inos: list[int]) -> list[tuple[InodeItem, PendingRead]]:
        """Return the current inode and the pending read of each file whose read may still be stored."""
        group = inos[0] // LOCK_GROUP
        generation = self._client.locks.refresh_gen(inode_request(group).start)
        found = []
        for ino in inos:
            read = self._pending.of(group).get(ino)  # not a copy, because a local utimes(2) removes it
            inode = read_inode_item(items, ino, self._client.fmt_vers)
            if read is not None and inode is not None and read.applies_to(inode, generation):
                found.append((inode, read))
        return found

    def _set_atimes(self, batch: WriteBatch, inos: list[int]) -> list[int]:
        """Store the pending reads of some files in a locked group, and return the files that have changed."""
        if batch.transaction.low:
            return []  # the last metadata blocks are for deletions
        changed = []
        for inode, read in self._applicable(batch, inos):
            if is_newer(read.time, read.seen, inode.atime, HOUR):
                self._client.upkeep.run(batch, _set_atime, inode.ino, read.time)
                # The archiver and backup programs take a new meta_seq for a change.
                batch.open(inode.ino).meta_seq = inode.meta_seq
                changed.append(inode.ino)
        return changed


def _set_atime(batch: WriteBatch, ino: int, atime: int) -> None:
    inode = batch.open(ino)
    inode.atime = atime
    batch.set(inode)
