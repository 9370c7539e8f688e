# cython: annotation_typing=False, auto_pickle=False
"""Inodes that the kernel has cached, and the invalidation of their attributes, dentries and listings.

The package's docstring explains the order of steps when a lock is revoked (spec 05 §10).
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
from scoutfs.mount.kernel_cache.pages import PageCacheInvalidator
from scoutfs.mount.kernel_cache.pruning import InodePruning

KEPT = 300.0
"""Timeout in seconds of attributes and listings.  A notification ends their validity earlier if the lock is revoked."""
DENTRY_LEASE = 2.0
"""Timeout in seconds of dentries.  It is short because their notification can block, see `wait_for_dentries`."""
CONTENDED = 10.0
"""Seconds after a revocation during which a lock counts as contended: rules are stricter, and cost requests."""
CONSUMED = 1.0
"""Seconds after which the kernel has certainly processed a reply."""
KNOWN_MAX, DROPPED_AT_ONCE = 110_000, 10_000
"""Maximum number of inodes that the kernel should cache, for the memory for each, and how many to evict beyond that.

More than the 100,000 names that find, du and rm read before they use the first one.
"""
DEADLOCK_TIMEOUT = 0.05
"""Timeout in seconds for expiring dentries while a request waits for their lock: it is probably the one that blocks."""


NEVER = float("-inf")
_ROOT_KEY = fs_key(ROOT_INO, FsType.INODE)


class _Group:
    """Times and replies of the inodes under one lock.  All times are monotonic seconds.

    lost_at: last revocation
    taken_at: last grant for which another mount had to release the lock
    named_at: last reply with a cacheable dentry
    names_lost_at: last request to expire the dentries
    expiring: dentries whose notifications are being sent, as an ordered set; replaced, never changed
    """

    def __init__(self) -> None:
        self.lost_at = self.names_lost_at = self.named_at = self.taken_at = NEVER
        self.expiring: dict[tuple[int, bytes], None] = {}


class _Overdue(NamedTuple):
    """Names in one directory whose dentries have outlived their lock, and the time at which their last lease ends."""

    names: list[bytes]
    until: float


class CachedInodes(NamedTuple):
    """Inodes that the kernel has at the end of a life.

    files: lookup counts of the regular files that have to be retired
    others: state of those that the next life takes over
    """

    files: Mapping[int, int]
    others: Mapping[int, CachedInode]
    directory_names: DirectoryNames


class KernelInodeCache:
    """Inodes that the kernel has cached.  To be used in one event loop.

    `pages` invalidates their pages, and `sizes` tracks the file sizes that the kernel uses.
    """

    def __init__(self, client: VolumeClient, notifications: Notifications) -> None:
        self._client, self._notifications = client, notifications
        self._inodes: dict[int, CachedInode] = {}
        self._groups = defaultdict[int, _Group](_Group)
        self._overdue: dict[int, _Overdue] = {}
        self._renamed_in: set[int] = set()
        self._rename_found = trio.Event()
        self._listings = ReaddirCache(KEPT)
        self._names = CachedDentries(CONSUMED + DENTRY_LEASE)
        self.directories = DirectoryCache(self._inodes)
        self._drop_above = KNOWN_MAX
        self._blocking_notifications = BlockingNotifications(notifications)
        self._follow_ups = FollowUps(self._blocking_notifications, self._listings)
        self._unused = InodePruning(client, self._inodes, notifications)
        self.pages = PageCacheInvalidator(client, self.known, self._inodes, self._blocking_notifications)
        self.sizes = FileSizes(client, self.known, self.pages, self._blocking_notifications)
        self.growth = GrowthAnnouncer(client, self._inodes, self.sizes)
        self.watched: set[int] = set()
        """Files whose dentries the kernel must not cache, see `readwrite.staging`."""
        self._changed_root: bytes | None = None
        self.is_root_in_doubt: Callable[[], bool] = lambda: False
        """See `RootGuard.is_in_doubt`."""
        self.directory_names = DirectoryNames()
        self._spared: set[int] = set()
        self.moved_directories = MovedDirectories(client, notifications)
        client.serve_kernel(self)
        self.remember(ROOT_INO)

    # -- cached inodes -------------------------------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """Number of inodes that the kernel may have cached."""
        return len(self._inodes)

    def known(self, ino: int) -> CachedInode:
        """Return the state of an inode, created if there is none."""
        found = self._inodes.get(ino)
        if found is None:
            found = self._inodes[ino] = CachedInode()
            self._client.keep_inode(ino)
            if len(self._inodes) > self._drop_above:
                self._drop_oldest()
        return found

    def remember(self, ino: int) -> CachedInode:
        """Count a reply that names an inode: from now on no mount may delete it.

        Call it under the lock of the inode.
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
        """Drop all lookup counts and open handles: the connection has ended.  The kernel sends no FUSE_FORGET then."""
        for ino, found in list(self._inodes.items()):
            found.lookups = 0
            found.count_handle(-found.opens, 0)
            self._drop_if_unused(ino, found)

    def lost_a_name(self, ino: int) -> None:
        """Record that an inode may have lost its last link."""
        found = self._inodes.get(ino)
        if found is None:
            self._client.drop_inode(ino, unlinked=True)
        else:
            found.unlinked = True

    def opened(self, ino: int, use: int = 0, inode: InodeItem | None = None) -> None:
        """Record an open file handle; `use` is that of `CachedInode.count_handle`."""
        found = self.known(ino)
        found.proved, found.latest = True, inode
        found.count_handle(1, use)

    def closed(self, ino: int, use: int = 0) -> None:
        """Record that a file handle was closed."""
        found = self._inodes[ino]
        found.count_handle(-1, use)
        if use and not found.writers:
            self.pages.mapped.discard(ino)
        self._drop_if_unused(ino, found)

    def moved(self, ino: int) -> None:
        """Record that blocks of a file were moved: open handles have to read its extents again."""
        found = self._inodes.get(ino)
        if found is not None and found.opens:
            found.moves += 1

    def changed(self, ino: int) -> None:
        """Invalidate the attributes of an inode that was changed without a request of the kernel."""
        found = self._inodes.get(ino)
        if found is not None and found.kept:
            self._invalidate_attributes(ino, found)

    def uncached(self, ino: int) -> bool:
        """Keep the kernel from caching the attributes or the access control list in the pending reply.

        Returns False if the kernel does not know the inode.
        """
        return self._notifications.invalidate_attributes(ino)

    def watching(self, ino: int) -> AbstractContextManager[list[int]]:
        """Watch the invalidations of an inode, see `Notifications.watching`."""
        return self._notifications.watching(ino)

    def written(self, ino: int) -> None:
        """Invalidate the mode of a program that was written to: it may have lost its set-id bits.

        Call this before the reply.  The kernel invalidates only size and times after a write.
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
        """Make the kernel evict those inodes that it has cached for longest, as far as they are unused."""
        # if the kernel does not evict them, asking again for each further inode is useless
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
                self._names.take((ino,))  # the kernel keeps a directory for as long as it has dentries in it
            if ino in self._listings:
                self._listings.lose((ino,), 0)
            if not found.unlinked and self._listings.lacks_attributes(found.listed_in):
                self._follow_ups.wake()
            self._drop_above = max(KNOWN_MAX, min(self._drop_above, len(self._inodes) + DROPPED_AT_ONCE))
            self._client.drop_inode(ino, found.unlinked)

    # -- timeouts of replies -------------------------------------------------------------------------------------------

    def attribute_timeout(self, ino: int, generation: int | None = None, named: bool = False) -> float:
        """Return the timeout in seconds for the attributes in a reply.  Call this immediately before it is written.

        generation: that of the lock when the attributes were read; None if nothing was awaited since
        named: the request named the inode, so the kernel certainly knows it
        """
        found, current = self._inodes.get(ino), self._client.generation(ino)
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
        """Return the timeout for the reply to a SETATTR, as `attribute_timeout` does.

        Kernels before 6.16 would keep the attributes although a notification has preceded them.
        """
        return 0.0 if self._notifications.is_before_6_16 else self.attribute_timeout(ino, generation, named=True)

    def remember_entry(self, inode: InodeItem, generation: int | None = None) -> tuple[int, float]:
        """Count a reply that introduces an inode, as `remember` does; return its size and its timeout for attributes.

        generation: see `attribute_timeout`
        """
        ino = inode.ino
        found = self.remember(ino)
        if not found.replied(inode, generation is None):
            self.uncached(ino)
            return found.size_shown(inode), 0.0
        return found.size_shown(inode), self.attribute_timeout(ino, generation)

    def created(self, ino: int) -> None:
        """Record that this mount has just made a file."""
        self.known(ino).shared = 0

    def introduced(self, dir_ino: int, ino: int, keeps: bool, is_directory: bool = False) -> None:
        """Record that a reply has a dentry in the directory `dir_ino`.

        keeps: the kernel may cache the dentry and the attributes
        """
        found = self.known(ino)
        if is_directory and found.listed_in not in (0, dir_ino):
            self.moved_directories.inos.add(ino)
        found.listed_in = dir_ino
        if keeps:
            self.directories.settle(dir_ino, ino)

    def name_timeout(self, dir_ino: int, name: bytes, generation: int | None = None) -> float:
        """Return the timeout in seconds for a dentry, positive or negative.

        generation: that of the lock when the directory was read; None if nothing was awaited since
        """
        now = trio.current_time()
        timeout = self._dentry_timeout(dir_ino, generation, now)
        if timeout:
            self._names.add(dir_ino, name, now)
        return timeout

    def renamed(self, old_dir: int, old_name: bytes, new_dir: int, new_name: bytes) -> None:
        """Record that the kernel will move a dentry, which keeps its timeout.  Await nothing before the reply."""
        if self.name_timeout(new_dir, new_name):
            return
        old, new = self._group(old_dir), self._group(new_dir)
        # the next ones should have no timeout: renames that wait for the contended lock would block their expiry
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
        """True if the kernel waits for writes in progress before it sends a FLUSH."""
        return self._notifications.is_before_6_16

    @property
    def maps_direct_io(self) -> bool:
        """True if the kernel can map a file that is opened for direct I/O."""
        return self._notifications.maps_direct_io

    def keeps_dentries(self, dir_ino: int, generation: int) -> bool:
        """Return True if the kernel may cache dentries from a listing.

        Otherwise it requests each name again when the name is used, so attributes in the listing are of no use.
        """
        return self._dentry_timeout(dir_ino, generation, trio.current_time()) > 0

    def was_taken(self, ino: int) -> bool:
        """Return True if another mount has just had to release the lock of an inode for this one."""
        return self._is_contended(self._group(ino).taken_at)

    def entries_used(self, dir_ino: int) -> None:
        """Record that a caller uses entries of a directory: listings should have attributes from now on."""
        if self.was_taken(dir_ino):
            self._group(dir_ino).taken_at = NEVER
            if self._listings.lacks_attributes(dir_ino):
                self._follow_ups.wake()

    def listed(self, dir_ino: int, generation: int) -> float:
        """Record a READDIRPLUS reply with names read in `generation` of their lock; return the timeout of its dentries.

        A reply cannot carry a timeout for the listing itself.  So a listing that must not be cached is invalidated soon
        after.
        """
        if self._listings.deadline == float("inf"):
            # `FollowUps.run` sleeps without a deadline
            self._follow_ups.wake()
        self._listings.hand_out(dir_ino, trio.current_time())
        if timeout := self._dentry_timeout(dir_ino, generation, trio.current_time()):
            return timeout
        self._follow_ups.repeat(listings=[dir_ino])
        return 0.0

    def keep_listed(self, dir_ino: int, name: bytes) -> None:
        """Record that the kernel may cache a dentry of a `listed` directory."""
        self._names.add(dir_ino, name, trio.current_time())

    def _group(self, ino: int) -> _Group:
        return self._groups[ino // LOCK_GROUP]

    def _is_contended(self, lost_at: float) -> bool:
        return lost_at != NEVER and trio.current_time() - lost_at < CONTENDED

    # -- revoked locks -------------------------------------------------------------------------------------------------

    def has_names(self, start: bytes) -> bool:
        """Return True if the kernel may have dentries of directories under the lock that begins at `start`."""
        inos = _inos_under(start)
        self._names.drop_expired(trio.current_time())
        return bool(inos) and (bool(self._group(inos.start).expiring) or self._names.has_any(inos))

    async def forget_names(self, start: bytes) -> None:
        """Expire the dentries under a lock that is about to be revoked, and let the kernel cache no further ones.

        Blocks on requests that hold the inode lock of a directory, so call it while the lock still serves requests.
        If it stays blocked, it returns with dentries left; `give_up` then keeps the kernel from using them.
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
        """Yield the dentries to expire for directories under one lock; they count as cached until the block is done.

        A block that is cancelled is not done.
        """
        group, taken = self._group(dir_inos[0]), self._names.take(dir_inos)
        if taken and trio.current_time() - group.named_at < CONSUMED:
            # a LOOKUP that revalidates a dentry does not hold the inode lock, so its reply may come later
            self._follow_ups.repeat(names=taken)
        names = group.expiring = group.expiring | dict.fromkeys(taken)
        yield list(names)
        if group.expiring is names:
            group.expiring = {}

    async def _cancel_if_blocked(self, start: bytes, expiring: trio.CancelScope) -> None:
        """Cancel `expiring` if it takes long, or if a request waits for the lock that this mount has to release first.

        An example is a CREATE that needs the lock for writing while the mount holds it for reading.
        """
        waited = 0.0
        with trio.move_on_after(NAMES_TIMEOUT):
            while waited < DEADLOCK_TIMEOUT:
                await trio.sleep(DEADLOCK_TIMEOUT / 10)
                waited = waited + DEADLOCK_TIMEOUT / 10 if self._client.is_wanted(start) else 0.0
        expiring.cancel()

    def _mark_overdue(self, dir_inos: range) -> None:
        """Record that the dentries which are still cached in these directories outlive their lock."""
        group = self._group(dir_inos.start)
        # a lease begins when the kernel processes the reply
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
        """Return True if a directory may have valid dentries that were cached under an earlier grant of its lock."""
        return dir_ino in self._overdue and trio.current_time() < self._overdue[dir_ino].until

    async def wait_for_dentries(self, dir_ino: int) -> None:
        """Expire the overdue dentries of a directory.  Its GETATTR must not be answered while it has any.

        Before the kernel uses a dentry, it checks the permissions of the directory, and for that it needs valid
        attributes.  So a directory without them keeps all path walks out, even after its lock has been released.  The
        request that blocked the expiry then gets the lock again and ends.

        The caller may hold the inode lock of the directory itself, which FUSE does not tell.  Then the expiry blocks
        again, and only the end of the leases helps.
        """
        overdue = self._overdue[dir_ino]
        with trio.move_on_at(overdue.until):
            await self.expire_dentries([(dir_ino, name) for name in overdue.names])
        if self._overdue.get(dir_ino) is overdue:
            del self._overdue[dir_ino]

    def contended(self, start: bytes) -> None:
        """Record that another mount has used the lock with the name `start` until now."""
        if inos := _inos_under(start):
            self._group(inos.start).taken_at = trio.current_time()

    def items_changed(self, changes: Collection[ItemChange]) -> None:
        """Update the cached directories; called under the mutex of the items, possibly in another thread."""
        self.directories.changed(changes)
        for change in changes:
            if change.key == _ROOT_KEY:
                self._changed_root = change.value

    def take_changed_root(self) -> bytes | None:
        """Return the inode item of the root directory if this mount has changed it since the last call."""
        value, self._changed_root = self._changed_root, None
        return value

    async def deletion_wanted(self, group: int) -> None:
        """Evict unused inodes of a group in which a mount has to delete some.  It cannot while they are cached."""
        await self._unused.deletion_wanted(group)

    async def files_grown(self, sizes: Mapping[int, int]) -> list[int]:
        """Give the kernel the sizes of files that another mount has extended; return the open ones."""
        return await self.growth.received(sizes)

    async def prune_unlinked(self) -> None:
        """Evict the unused inodes that are known to have no links, so that they are deleted."""
        await self._unused.prune_unlinked()

    async def give_up(self, lock: RevokedLock) -> None:
        """Invalidate everything that the kernel has cached under a revoked lock; dirty pages are written back first."""
        zone, first, *_ = key_fields(lock.start)
        if zone != Zone.FS or not may_read(lock.old_mode):
            return
        lost = not may_read(lock.new_mode)
        inodes = [(ino, found) for ino in range(first, first + LOCK_GROUP) if (found := self._inodes.get(ino))]
        group = self._group(first)
        for _, found in inodes:
            found.shared += 1
        await self.pages.give_up(lock, inodes if lost else [(ino, found) for ino, found in inodes if found.writers])
        if lost:
            await self._follow_ups.drop_listings(ino for ino, _ in inodes if ino in self._listings)
            self._mark_overdue(_inos_under(lock.start))
            self._forget(group, inodes)
            self._unused.forget([ino for ino, found in inodes if not found.opens and ino != ROOT_INO])
        self.pages.wake_waiters(first)

    async def expire_dentries(self, names: Iterable[tuple[int, bytes]]) -> None:
        """Expire dentries, each given by its directory and name.  Blocks on the inode locks of the directories."""
        await self._blocking_notifications.expire_dentries(names)

    def dentries_in(self, dir_ino: int) -> list[tuple[int, bytes]]:
        """Return the dentries that the kernel may have cached in a directory."""
        pending = [dentry for dentry in self._group(dir_ino).expiring if dentry[0] == dir_ino]
        return pending + [(dir_ino, name) for name in self._names.names(dir_ino)]

    async def invalidate_inodes(self) -> None:
        """Invalidate all attributes and listings, although their locks are held."""
        inos = list(self._inodes)
        for at in range(0, len(inos), LOCK_GROUP):
            for ino in inos[at : at + LOCK_GROUP]:
                self.changed(ino)
            await trio.lowlevel.checkpoint()
        await self._follow_ups.drop_listings([ino for ino in inos if ino in self._listings])

    async def invalidate_all(self) -> None:
        """Invalidate all attributes and listings, wait for the end of all dentries, and evict unused inodes.

        Call this after the last cacheable reply.
        """
        await trio.sleep(CONSUMED)
        await self.invalidate_inodes()
        named_at = max((group.named_at for group in self._groups.values()), default=NEVER)
        await trio.sleep_until(named_at + CONSUMED + DENTRY_LEASE)
        with trio.move_on_after(CONTENDED):
            await self._unused.evict_all()

    async def spare_closed_files(self) -> None:
        """Drop the pages of the files that are not open, so that they need not be retired; the life has ended.

        A bind mount of such a file keeps its inode for good.  If the call is cancelled, no file is spared.
        """
        closed = [ino for ino, found in self._inodes.items() if found.is_file and not found.opens]
        await self._blocking_notifications.invalidate_pages([(ino, 0, SIZE_MAX) for ino in closed])
        self._spared = set(closed)

    def left_behind(self) -> CachedInodes:
        """Return the inodes that the kernel has, for the next life of the mount."""
        files = {ino: found.lookups for ino, found in self._inodes.items() if found.is_file and ino not in self._spared}
        others = {ino: found for ino, found in self._inodes.items() if ino not in files}
        return CachedInodes(files, others, self.directory_names)

    def inherit(self, inodes: CachedInodes) -> None:
        """Take over the inodes of the previous life after `invalidate_all`, except the retired ones."""
        self.directory_names = inodes.directory_names
        for ino, earlier in inodes.others.items():
            self.known(ino).inherit(earlier)

    async def run(self) -> None:
        """Send deferred notifications for as long as the mount lives."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pages.run)
            nursery.start_soon(self._unused.run)
            nursery.start_soon(self.growth.run)
            nursery.start_soon(self._follow_ups.run)
            nursery.start_soon(self._expire_renamed)

    async def _expire_renamed(self) -> None:
        """Expire the dentries of directories with `renamed` ones, so that no revocation has to wait for that."""
        while True:
            await self._rename_found.wait()
            self._rename_found = trio.Event()
            dir_inos, self._renamed_in = self._renamed_in, set()
            for ino in dir_inos:
                with self._expiring([ino]) as names:
                    await self.expire_dentries(names)

    def _forget(self, group: _Group, inodes: list[tuple[int, CachedInode]]) -> None:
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
        if listings := self._listings.lose((ino for ino, _ in inodes), now - CONSUMED):
            self._follow_ups.repeat(listings=listings)
        group.lost_at = now


def _inos_under(start: bytes) -> range:
    """Return the inodes under the lock that begins at `start`; an empty range if it is not an inode lock."""
    zone, first, *_ = key_fields(start)
    return range(first, first + LOCK_GROUP) if zone == Zone.FS else range(0)
