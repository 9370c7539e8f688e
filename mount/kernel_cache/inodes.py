# cython: annotation_typing=False, auto_pickle=False
"""Inodes that the kernel has cached, and the invalidation of their attributes, dentries and listings.

The package docstring gives the order of the steps that follow the revocation of a lock (spec 05 §10).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import islice
from typing import NamedTuple

import trio

from scoutfs.client.volume.held_locks import RevokedLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.batch import ItemChange
from scoutfs.files.inode import SIZE_MAX
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import fs_key, key_fields
from scoutfs.format.keys import FsType, Zone
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.memory import scaled
from scoutfs.locks.messages import may_read
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import BlockingNotifications, Notifications
from scoutfs.mount.host.malloc import return_freed_memory
from scoutfs.mount.kernel_cache.dentries import CachedDentries
from scoutfs.mount.kernel_cache.directories import DirectoryCache
from scoutfs.mount.kernel_cache.directory_names import DirectoryNames
from scoutfs.mount.kernel_cache.file_size import FileSizes
from scoutfs.mount.kernel_cache.follow_ups import NAMES_TIMEOUT, FollowUps
from scoutfs.mount.kernel_cache.growth import GrowthAnnouncer
from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.kernel_cache.listings import ReaddirCache
from scoutfs.mount.kernel_cache.moved_directories import MovedDirectories
from scoutfs.mount.kernel_cache.pages import EndLoans, PageCacheInvalidator
from scoutfs.mount.kernel_cache.pruning import InodePruning

KEPT = 300.0
"""Timeout of cached attributes and listings, in seconds.  They are invalidated earlier if their lock is revoked."""
DENTRY_LEASE = 2.0
"""Timeout of cached dentries, in seconds.  It is short because their expiry can block; see `wait_for_dentries`."""
CONTENDED = 10.0
"""Seconds for which a lock counts as contended after a revocation.  Fewer replies are cacheable during that time."""
CONSUMED = 1.0
"""Seconds within which the kernel is assumed to process a reply."""
KNOWN_MAX = scaled(110_000)
"""Number of cached inodes above which the oldest are evicted, to bound the node's memory.

With ample memory, it exceeds the 100,000 names that find, du and rm read before they use the first one.
"""
DROPPED_AT_ONCE = scaled(10_000)
"""Number of inodes that are evicted in one batch."""
DEADLOCK_TIMEOUT = 0.05
"""Seconds to wait for dentries to expire while a request is waiting for their cluster lock.

Such a request is probably blocking the expiry.
"""


NEVER = float("-inf")
_ROOT_KEY = fs_key(ROOT_INO, FsType.INODE)


class _Group:
    """Recent history of the lock of one inode group.  All times are monotonic seconds.

    lost_at: time of the last revocation
    taken_at: time of the last grant for which another node had to release the lock
    named_at: time of the last reply with a cacheable dentry
    names_lost_at: time of the last request to expire the dentries
    expiring: ordered set of the dentries whose expiry is in flight; it is replaced, never modified in place
    """

    def __init__(self) -> None:
        self.lost_at = NEVER
        self.taken_at = NEVER
        self.named_at = NEVER
        self.names_lost_at = NEVER
        self.expiring: dict[tuple[int, bytes], None] = {}

    def matters(self, now: float) -> bool:
        """Return True unless a new, empty history would lead to the same decisions.  `CONTENDED` outlasts a dentry."""
        latest = max(self.lost_at, self.taken_at, self.named_at, self.names_lost_at)
        return bool(self.expiring) or now - latest < CONTENDED


class _Overdue(NamedTuple):
    """Dentries in one directory that have outlived their lock, and the time at which the last of their leases ends."""

    names: list[bytes]
    until: float


class CachedInodes(NamedTuple):
    """Inodes that the kernel still has cached when a node is fenced.

    files: lookup counts of the regular files that must be retired, by inode number
    others: state of all other inodes, which the rejoining node takes over
    """

    files: Mapping[int, int]
    others: Mapping[int, CachedInode]
    directory_names: DirectoryNames


class KernelInodeCache:
    """Record of what the kernel has cached.  It chooses the timeouts for replies, and invalidates the kernel's caches.

    Use it from a single event loop.

    device: MAJOR:MINOR of the mount
    pages: invalidates cached file data
    sizes: keeps the kernel's file sizes correct
    growth: exchanges new file sizes with other nodes
    """

    def __init__(
        self, client: VolumeClient, notifications: Notifications, end_loans: EndLoans, device: str = ""
    ) -> None:
        self._client = client
        self._notifications = notifications
        self._inodes: dict[int, CachedInode] = {}
        self._groups = defaultdict[int, _Group](_Group)
        self._groups_swept_at = NEVER
        self._overdue: dict[int, _Overdue] = {}
        self._renamed_in: set[int] = set()
        """Directories whose dentries `_expire_renamed` has yet to expire."""
        self._rename_found = trio.Event()
        self._listings = ReaddirCache(KEPT)
        self._names = CachedDentries(CONSUMED + DENTRY_LEASE)
        self.directories = DirectoryCache(self._inodes)
        self._drop_above = KNOWN_MAX
        """Number of cached inodes above which the next batch is evicted."""
        self._blocking_notifications = BlockingNotifications(notifications)
        self._follow_ups = FollowUps(self._blocking_notifications, self._listings)
        self._unused = InodePruning(client, self._inodes, notifications)
        self.pages = PageCacheInvalidator(client, self.known, self._inodes, self._blocking_notifications, end_loans)
        self.sizes = FileSizes(client, self.known, self.pages, self._blocking_notifications, device)
        self.growth = GrowthAnnouncer(client, self._inodes, self.sizes)
        self.watched: set[int] = set()
        """Files whose dentries the kernel must not cache, because requests are waiting for their offline data."""
        self._changed_root: bytes | None = None
        self.is_root_in_doubt: Callable[[], bool] = lambda: False
        """Callback that is true while the root's attributes may be stale; see `RootGuard.is_in_doubt`."""
        self.directory_names = DirectoryNames()
        self._spared: set[int] = set()
        """Closed files whose kernel inodes can stay valid after a fence; see `spare_closed_files`."""
        self.moved_directories = MovedDirectories(client, notifications)
        client.serve_kernel(self)
        self.remember(ROOT_INO)

    # -- cached inodes -------------------------------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """Number of inodes that the kernel may have cached."""
        return len(self._inodes)

    def known(self, ino: int) -> CachedInode:
        """Return the state of an inode, creating it if necessary."""
        found = self._inodes.get(ino)
        if found is None:
            found = CachedInode()
            self._inodes[ino] = found
            self._client.keep_inode(ino)
            if len(self._inodes) > self._drop_above:
                self._drop_oldest()
        return found

    def remember(self, ino: int) -> CachedInode:
        """Increment the lookup count of an inode for a reply, and return its state.

        No node may delete the inode until the kernel forgets it.  Call this under the inode's cluster lock.
        """
        found = self.known(ino)
        found.lookups += 1
        return found

    def forget(self, ino: int, count: int) -> None:
        """Subtract `count` from the lookup count of an inode (FUSE_FORGET)."""
        found = self._inodes.get(ino)
        if found is not None and ino != ROOT_INO:
            found.lookups -= count
            self._drop_if_unused(ino, found)

    def forget_all(self) -> None:
        """Drop all lookup counts and open handles when the FUSE connection ends, since the kernel sends no FORGET."""
        for ino, found in list(self._inodes.items()):
            found.lookups = 0
            found.count_handle(-found.opens, 0, False)
            self._drop_if_unused(ino, found)

    def may_be_unlinked(self, ino: int) -> None:
        """Record that an inode may have lost its last link."""
        found = self._inodes.get(ino)
        if found is None:
            self._client.drop_inode(ino, unlinked=True)
        else:
            found.unlinked = True

    def opened(self, ino: int, use: int = 0, inode: InodeItem | None = None, flushes: bool = False) -> None:
        """Record that a file handle was opened.  For `use`, see `CachedInode.count_handle`."""
        found = self.known(ino)
        found.proved = True
        found.latest = inode
        found.count_handle(1, use, flushes)

    def closed(self, ino: int, use: int = 0, flushes: bool = False) -> None:
        """Record that a file handle was closed."""
        found = self._inodes[ino]
        found.count_handle(-1, use, flushes)
        if use and not found.writers:
            self.pages.mapped.discard(ino)
        self._drop_if_unused(ino, found)

    def is_flushed(self, ino: int) -> bool:
        """Return True if a file has a handle for which the kernel sends a FLUSH at each close(2)."""
        found = self._inodes.get(ino)
        return found is not None and found.flushers > 0

    def moved(self, ino: int) -> None:
        """Record that blocks were moved to or from a file, so that its open handles read the extents again."""
        found = self._inodes.get(ino)
        if found is not None and found.opens:
            found.moves += 1

    def changed(self, ino: int) -> None:
        """Invalidate the attributes of an inode after a change that the kernel does not know about."""
        found = self._inodes.get(ino)
        if found is not None and found.kept:
            self._invalidate_attributes(ino, found)

    def uncached(self, ino: int) -> bool:
        """Make the kernel ignore the attributes or the ACL in the reply that is about to be sent.

        Returns False if the kernel does not know the inode.
        """
        return self._notifications.invalidate_attributes(ino)

    def watching(self, ino: int) -> AbstractContextManager[list[int]]:
        """Return a context that collects the invalidations of an inode; see `Notifications.watching`."""
        return self._notifications.watching(ino)

    def written(self, ino: int) -> None:
        """Invalidate the attributes of a setuid or setgid file after a write, which may have cleared those bits.

        Call this before the reply.  After a write, the kernel itself invalidates only the size and the timestamps.
        """
        found = self._inodes.get(ino)
        if found is not None and found.set_ids:
            found.set_ids = False
            self._invalidate_attributes(ino, found)

    def _invalidate_attributes(self, ino: int, found: CachedInode) -> None:
        found.kept = False
        self.directories.outdate(ino)
        if not self._notifications.invalidate_attributes(ino):
            self._follow_ups.repeat(inos=[ino])

    def _drop_oldest(self) -> None:
        """Ask the kernel to evict the batch of inodes that it has cached longest, unless they are open."""
        # If the kernel keeps them, asking again for every new inode would be pointless.
        self._drop_above = len(self._inodes) + DROPPED_AT_ONCE
        oldest = islice(self._inodes.items(), DROPPED_AT_ONCE)
        self._unused.forget_oldest([ino for ino, found in oldest if not found.opens and ino != ROOT_INO])
        return_freed_memory()

    def _drop_if_unused(self, ino: int, found: CachedInode) -> None:
        if found.lookups <= 0 and not found.opens:
            self.directories.outdate(ino)
            del self._inodes[ino]
            self.moved_directories.inos.discard(ino)
            self.directory_names.remove(ino)
            if self._names.has(ino):
                self._names.take((ino,))  # the kernel evicts a directory only after all dentries in it
            if ino in self._listings:
                self._listings.lose((ino,), 0)
            if not found.unlinked and self._listings.lacks_attributes(found.listed_in):
                self._follow_ups.wake()
            self._drop_above = max(KNOWN_MAX, min(self._drop_above, len(self._inodes) + DROPPED_AT_ONCE))
            self._client.drop_inode(ino, found.unlinked)

    # -- timeouts of replies -------------------------------------------------------------------------------------------

    def attribute_timeout(self, ino: int, generation: int | None = None, named: bool = False) -> float:
        """Return the timeout, in seconds, for the attributes in a reply.  Call this immediately before sending it.

        generation: generation of the lock when the attributes were read; None if there was no checkpoint since
        named: the request was for this inode, so the kernel certainly knows it
        """
        found = self._inodes.get(ino)
        current = self._client.generation(ino)
        if found is None or not current or generation not in (None, current):
            return 0.0
        if self.has_overdue_dentries(ino):
            return 0.0
        found.proved |= named
        if not found.proved and self._is_contended(self._group(ino).lost_at):
            return 0.0
        found.kept = True
        return KEPT

    def setattr_timeout(self, ino: int, generation: int) -> float:
        """Return the timeout, in seconds, for the attributes in a SETATTR reply; see `attribute_timeout`.

        It is 0 before Linux 6.16, which would cache these attributes even if an invalidation has overtaken them.
        """
        return 0.0 if self._notifications.is_before_6_16 else self.attribute_timeout(ino, generation, named=True)

    def remember_entry(self, inode: InodeItem, generation: int | None = None) -> tuple[int, float]:
        """Count a reply that gives the kernel a reference to an inode; return the size and attribute timeout for it.

        generation: see `attribute_timeout`
        """
        ino = inode.ino
        found = self.remember(ino)
        if not found.replied(inode, generation is None):
            self.uncached(ino)
            return found.size_shown(inode), 0.0
        return found.size_shown(inode), self.attribute_timeout(ino, generation)

    def created(self, ino: int) -> None:
        """Record that this node has just created a file, so no other node has it open."""
        self.known(ino).shared = 0

    def introduced(self, dir_ino: int, ino: int, keeps: bool, is_directory: bool = False) -> None:
        """Record that a reply names the inode `ino` in the directory `dir_ino`.

        keeps: the kernel may cache both the dentry and the attributes
        """
        found = self.known(ino)
        if is_directory and found.listed_in not in (0, dir_ino):
            self.moved_directories.inos.add(ino)
        found.listed_in = dir_ino
        if keeps:
            self.directories.settle(dir_ino, ino)

    def name_timeout(self, dir_ino: int, name: bytes, generation: int | None = None) -> float:
        """Return the timeout, in seconds, for a positive or negative dentry, and record it if it is cacheable.

        generation: generation of the lock when the directory was read; None if there was no checkpoint since
        """
        now = trio.current_time()
        timeout = self._dentry_timeout(dir_ino, generation, now)
        if timeout:
            self._names.add(dir_ino, name, now)
        return timeout

    def renamed(self, old_dir: int, old_name: bytes, new_dir: int, new_name: bytes) -> None:
        """Track a renamed dentry under its new name, since it keeps its timeout.  Reply without a checkpoint."""
        if self.name_timeout(new_dir, new_name):
            return
        old, new = self._group(old_dir), self._group(new_dir)
        # Treat the source as contended too.  Otherwise it would get more cacheable dentries, and renames that wait for
        # the contended lock would block their expiry.
        old.names_lost_at = max(old.names_lost_at, new.names_lost_at, new.lost_at)
        is_overdue = old_dir in self._overdue and old_name in self._overdue[old_dir].names
        if is_overdue or (old_dir, old_name) in old.expiring or self._names.has_name(old_dir, old_name):
            self._names.add(new_dir, new_name, trio.current_time())
            new.named_at = max(new.named_at, old.named_at)
            self._renamed_in |= {old_dir, new_dir}
            self._rename_found.set()

    def _dentry_timeout(self, dir_ino: int, generation: int | None, now: float) -> float:
        current = self._client.generation(dir_ino)
        if not current or generation not in (None, current) or not self._notifications.supports_expiry:
            return 0.0
        if dir_ino == ROOT_INO and self.is_root_in_doubt():
            return 0.0
        group = self._group(dir_ino)
        if self._is_contended(max(group.lost_at, group.names_lost_at)):
            return 0.0
        group.named_at = now
        return DENTRY_LEASE

    @property
    def may_keep_listings(self) -> bool:
        """True if the kernel may open directories without a request, and cache their listings."""
        return self._notifications.supports_expiry

    @property
    def flush_blocks(self) -> bool:
        """True if the kernel waits for writes in flight before it sends a FLUSH."""
        return self._notifications.is_before_6_16

    @property
    def maps_direct_io(self) -> bool:
        """True if the kernel allows mmap(2) of a handle that was opened with FUSE's `direct_io` flag."""
        return self._notifications.maps_direct_io

    def keeps_dentries(self, dir_ino: int, generation: int) -> bool:
        """Return True if the kernel may cache the dentries in a listing of this directory.

        If not, it looks each name up again when the name is used, so attributes in the listing would be wasted.
        """
        return self._dentry_timeout(dir_ino, generation, trio.current_time()) > 0

    def was_taken(self, ino: int) -> bool:
        """Return True if this node recently took the lock of an inode away from another node."""
        return self._is_contended(self._group(ino).taken_at)

    def entries_used(self, dir_ino: int) -> None:
        """Record a lookup in a directory: its entries are in use, so its listings should include attributes again."""
        if self.was_taken(dir_ino):
            self._group(dir_ino).taken_at = NEVER
            if self._listings.lacks_attributes(dir_ino):
                self._follow_ups.wake()

    def listed(self, dir_ino: int, generation: int) -> float:
        """Record a READDIRPLUS reply, and return the timeout of its dentries in seconds.

        generation: generation of the lock when the names were read

        A reply cannot set a timeout for the listing itself.  So a listing that must not be cached is invalidated
        shortly afterwards.
        """
        if self._listings.deadline == float("inf"):
            # `FollowUps.run` is sleeping without a deadline.
            self._follow_ups.wake()
        self._listings.hand_out(dir_ino, trio.current_time())
        timeout = self._dentry_timeout(dir_ino, generation, trio.current_time())
        if timeout:
            return timeout
        self._follow_ups.repeat(listings=[dir_ino])
        return 0.0

    def keep_listed(self, dir_ino: int, name: bytes) -> None:
        """Record that the kernel may cache a dentry from a READDIRPLUS reply.  Call `listed` first."""
        self._names.add(dir_ino, name, trio.current_time())

    def _group(self, ino: int) -> _Group:
        return self._groups[ino // LOCK_GROUP]

    def _sweep_groups(self) -> None:
        """Drop the histories that no longer matter.  Inode numbers are never reused, so groups come without end."""
        now = trio.current_time()
        if now - self._groups_swept_at >= CONTENDED:
            self._groups_swept_at = now
            self._groups = defaultdict(_Group, {nr: group for nr, group in self._groups.items() if group.matters(now)})

    def _is_contended(self, lost_at: float) -> bool:
        return lost_at != NEVER and trio.current_time() - lost_at < CONTENDED

    # -- revoked locks -------------------------------------------------------------------------------------------------

    def has_names(self, start: bytes) -> bool:
        """Return True if the kernel may have cached dentries in any directory under the lock whose key is `start`."""
        inos = _inos_under(start)
        self._names.drop_expired(trio.current_time())
        return bool(inos) and (bool(self._group(inos.start).expiring) or self._names.has_any(inos))

    async def forget_names(self, start: bytes) -> None:
        """Expire the dentries under a lock that is about to be revoked, and stop the kernel from caching new ones.

        Expiry blocks on requests that hold the inode lock of a directory, so call this while requests can still use the
        cluster lock.  If it stays blocked, some dentries remain, and `give_up` keeps the kernel from using them.
        """
        inos = _inos_under(start)
        if not inos:
            return
        group = self._group(inos.start)
        group.names_lost_at = trio.current_time()
        if not self.has_names(start):
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_if_blocked, start, nursery.cancel_scope)
            with self._expiring(inos) as names:
                await self.expire_dentries(names)
            nursery.cancel_scope.cancel()

    @contextmanager
    def _expiring(self, dir_inos: Sequence[int]) -> Iterator[list[tuple[int, bytes]]]:
        """Yield the dentries to expire in some directories under one lock.

        They count as cached until the body of the `with` statement completes.  If it is cancelled, they stay recorded.
        """
        group = self._group(dir_inos[0])
        taken = self._names.take(dir_inos)
        if taken and trio.current_time() - group.named_at < CONSUMED:
            # A LOOKUP that revalidates a dentry does not hold the inode lock.  So the expiry can overtake its reply,
            # which then makes the dentry valid again.
            self._follow_ups.repeat(names=taken)
        names = group.expiring | dict.fromkeys(taken)
        group.expiring = names
        yield list(names)
        if group.expiring is names:
            group.expiring = {}

    async def _cancel_if_blocked(self, start: bytes, expiring: trio.CancelScope) -> None:
        """Cancel `expiring` after `NAMES_TIMEOUT`, or sooner if it appears to be deadlocked.

        The expiry deadlocks if a request holds a directory's inode lock and waits for a new grant of the lock that is
        being released.  An example is a CREATE that needs a write lock while the node holds a read lock.
        """
        waited = 0.0
        with trio.move_on_after(NAMES_TIMEOUT):
            while waited < DEADLOCK_TIMEOUT:
                await trio.sleep(DEADLOCK_TIMEOUT / 10)
                if self._client.is_wanted(start):
                    waited += DEADLOCK_TIMEOUT / 10
                else:
                    waited = 0.0
        expiring.cancel()

    def _mark_overdue(self, dir_inos: range) -> None:
        """Mark the dentries still cached in these directories as overdue: they have outlived their cluster lock."""
        group = self._group(dir_inos.start)
        # A lease begins only when the kernel processes the reply.
        until = group.named_at + CONSUMED + DENTRY_LEASE
        self._overdue = {ino: found for ino, found in self._overdue.items() if self.has_overdue_dentries(ino)}
        by_directory = defaultdict[int, list[bytes]](list)
        with self._expiring(dir_inos) as dentries:
            for dir_ino, name in dentries:
                by_directory[dir_ino].append(name)
        for dir_ino, names in by_directory.items():
            if dir_ino in self._overdue:
                names += self._overdue[dir_ino].names
            self._overdue[dir_ino] = _Overdue(names, until)

    def has_overdue_dentries(self, dir_ino: int) -> bool:
        """Return True if a directory may have unexpired dentries that were cached under an earlier lock grant."""
        return dir_ino in self._overdue and trio.current_time() < self._overdue[dir_ino].until

    async def wait_for_dentries(self, dir_ino: int) -> None:
        """Expire the overdue dentries of a directory.  Its GETATTR must not be answered while any remain.

        Before the kernel uses a dentry, it checks the permissions of the directory, which requires valid attributes.
        Withholding them therefore keeps all path walks out, even after the cluster lock has been released.  Meanwhile
        the request that blocked the expiry gets the lock again and finishes, so the expiry can succeed.

        The caller of the GETATTR may itself hold the directory's inode lock, and FUSE does not say so.  The expiry then
        blocks again, and this method returns when the leases have run out (spec 05 §10.5).
        """
        overdue = self._overdue[dir_ino]
        with trio.move_on_at(overdue.until):
            await self.expire_dentries([(dir_ino, name) for name in overdue.names])
        if self._overdue.get(dir_ino) is overdue:
            del self._overdue[dir_ino]

    def contended(self, start: bytes) -> None:
        """Record that the lock whose key is `start` has just been taken over from another node."""
        if inos := _inos_under(start):
            self._group(inos.start).taken_at = trio.current_time()

    def items_changed(self, changes: Collection[ItemChange]) -> None:
        """Update the cached directories for changed items.  Runs under the item mutex, possibly in a worker thread."""
        self.directories.changed(changes)
        for change in changes:
            if change.key == _ROOT_KEY:
                self._changed_root = change.value

    def take_changed_root(self) -> bytes | None:
        """Return the root directory's inode item if this node has changed it since the last call, otherwise None."""
        value = self._changed_root
        self._changed_root = None
        return value

    async def deletion_wanted(self, group: int) -> None:
        """Evict the unused inodes of a group, because a node cannot delete some of them while they are cached."""
        await self._unused.deletion_wanted(group)

    async def files_grown(self, sizes: Mapping[int, int]) -> list[int]:
        """Give the kernel the sizes of files that another node has extended; return those that are open here."""
        return await self.growth.received(sizes)

    async def prune_unlinked(self) -> None:
        """Evict the unused inodes that are known to have no links, so that they can be deleted."""
        await self._unused.prune_unlinked()

    async def give_up(self, lock: RevokedLock) -> None:
        """Invalidate everything that the kernel has cached under a revoked lock; dirty pages are written back first."""
        zone, first, *_ = key_fields(lock.start)
        if zone != Zone.FS or not may_read(lock.old_mode):
            return
        lost = not may_read(lock.new_mode)
        inodes = [(ino, found) for ino in range(first, first + LOCK_GROUP) if (found := self._inodes.get(ino))]
        for _, found in inodes:
            found.shared += 1
        # After a downgrade, pages stay valid unless a mapping could dirty them.
        with_stale_pages = inodes if lost else [(ino, found) for ino, found in inodes if found.writers]
        await self.pages.give_up(lock, with_stale_pages)
        for _, found in inodes:
            found.has_lock_moved = True  # not earlier, because writes can run during the invalidation
        if lost:
            await self._follow_ups.drop_listings(ino for ino, _ in inodes if ino in self._listings)
            self._mark_overdue(_inos_under(lock.start))
            self._forget(self._group(first), inodes)
            self._sweep_groups()
            self._unused.forget([ino for ino, found in inodes if not found.opens and ino != ROOT_INO])
        self.pages.wake_waiters(first)

    async def expire_dentries(self, names: Iterable[tuple[int, bytes]]) -> None:
        """Expire the dentries with these (directory, name) pairs.  Blocks on the inode locks of the directories."""
        await self._blocking_notifications.expire_dentries(names)

    def dentries_in(self, dir_ino: int) -> list[tuple[int, bytes]]:
        """Return (directory, name) for each dentry that the kernel may have cached in a directory."""
        pending = [dentry for dentry in self._group(dir_ino).expiring if dentry[0] == dir_ino]
        return pending + [(dir_ino, name) for name in self._names.names(dir_ino)]

    async def invalidate_inodes(self) -> None:
        """Invalidate all cached attributes and listings, even though the node still holds their locks."""
        inos = list(self._inodes)
        for at in range(0, len(inos), LOCK_GROUP):
            for ino in inos[at : at + LOCK_GROUP]:
                self.changed(ino)
            await trio.lowlevel.checkpoint()
        await self._follow_ups.drop_listings([ino for ino in inos if ino in self._listings])

    async def invalidate_all(self) -> None:
        """Invalidate all attributes and listings, wait until all dentries have timed out, and evict unused inodes.

        Call this after the last cacheable reply.
        """
        await trio.sleep(CONSUMED)
        await self.invalidate_inodes()
        named_at = max((group.named_at for group in self._groups.values()), default=NEVER)
        await trio.sleep_until(named_at + CONSUMED + DENTRY_LEASE)
        with trio.move_on_after(CONTENDED):
            await self._unused.evict_all()

    async def spare_closed_files(self) -> None:
        """Drop the pages of closed files after a fence, so that their kernel inodes can stay valid.

        Otherwise the inodes would be retired (marked bad), and a bind mount would pin such an inode forever.  If the
        call is cancelled, no further file is spared.
        """
        closed = [ino for ino, found in self._inodes.items() if found.is_file and not found.opens]
        await self._blocking_notifications.invalidate_pages([(ino, 0, SIZE_MAX) for ino in closed])
        self._spared = set(closed)

    def left_behind(self) -> CachedInodes:
        """Return the inodes that the kernel still has cached, for the node that rejoins after a fence."""
        files = {ino: found.lookups for ino, found in self._inodes.items() if found.is_file and ino not in self._spared}
        others = {ino: found for ino, found in self._inodes.items() if ino not in files}
        return CachedInodes(files, others, self.directory_names)

    def inherit(self, inodes: CachedInodes) -> None:
        """Take over the cached inodes of a fenced node, except the files that were retired (marked bad).

        `invalidate_all` must have run on the fenced node first.
        """
        self.directory_names = inodes.directory_names
        for ino, earlier in inodes.others.items():
            self.known(ino).inherit(earlier)

    async def run(self) -> None:
        """Send deferred notifications until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pages.run)
            nursery.start_soon(self._unused.run)
            nursery.start_soon(self.growth.run)
            nursery.start_soon(self._follow_ups.run)
            nursery.start_soon(self._expire_renamed)

    async def _expire_renamed(self) -> None:
        """Expire the dentries in the directories that `renamed` has marked, so that a revocation need not wait."""
        while True:
            await self._rename_found.wait()
            self._rename_found = trio.Event()
            dir_inos = self._renamed_in
            self._renamed_in = set()
            for ino in dir_inos:
                with self._expiring([ino]) as names:
                    await self.expire_dentries(names)

    def _forget(self, group: _Group, inodes: list[tuple[int, CachedInode]]) -> None:
        """Invalidate the attributes of inodes whose cluster lock was revoked.

        An invalidation that may have overtaken a reply is scheduled to be repeated.
        """
        now = trio.current_time()
        missed = []
        for ino, found in inodes:
            found.lock_revoked()
            if found.kept:
                found.kept = False
                self.directories.outdate(ino)
                if not self._notifications.invalidate_attributes(ino) and found.lookups:
                    missed.append(ino)
        if missed:
            self._follow_ups.repeat(inos=missed)
        listings = self._listings.lose((ino for ino, _ in inodes), now - CONSUMED)
        if listings:
            self._follow_ups.repeat(listings=listings)
        group.lost_at = now


def _inos_under(start: bytes) -> range:
    """Return the inode numbers under the lock whose key is `start`, or an empty range if it is not an inode lock."""
    zone, first, *_ = key_fields(start)
    return range(first, first + LOCK_GROUP) if zone == Zone.FS else range(0)
