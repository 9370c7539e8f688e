# cython: annotation_typing=False, auto_pickle=False
"""Inodes that the kernel has cached, and the invalidation of their attributes, dentries and listings.

The package docstring gives the order of the steps after the revocation of a lock (docs/internals/kernel-caches.md).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice
from stat import S_ISDIR
from typing import NamedTuple

import trio

from scoutfs.client.volume.held_locks import RevokedLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.batch import ItemChange
from scoutfs.files.inode import SIZE_MAX
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import fs_key, key_fields
from scoutfs.files.namespace.rename import Names
from scoutfs.format.keys import FsType, Zone
from scoutfs.format.notices import Notice, NoticeKind
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.memory import scaled
from scoutfs.locks.messages import may_read
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import BlockingNotifications, Notifications
from scoutfs.mount.host.malloc import return_freed_memory
from scoutfs.mount.kernel_cache.birth_times import BirthTimes
from scoutfs.mount.kernel_cache.dentries import CachedDentries, DirectoryDentries
from scoutfs.mount.kernel_cache.directories import DirectoryCache
from scoutfs.mount.kernel_cache.directory_modes import DirectoryModes
from scoutfs.mount.kernel_cache.directory_names import DirectoryNames
from scoutfs.mount.kernel_cache.file_size import FileSizes
from scoutfs.mount.kernel_cache.follow_ups import NAMES_TIMEOUT, FollowUps
from scoutfs.mount.kernel_cache.forced_lookups import ForcedLookups
from scoutfs.mount.kernel_cache.growth import GrowthAnnouncer
from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.kernel_cache.listings import ReaddirCache
from scoutfs.mount.kernel_cache.moved_directories import MovedDirectories
from scoutfs.mount.kernel_cache.name_checks import NameChecks
from scoutfs.mount.kernel_cache.notifier import Notifier
from scoutfs.mount.kernel_cache.own_calls import OwnCalls
from scoutfs.mount.kernel_cache.owners import Owners
from scoutfs.mount.kernel_cache.pages import EndLoans, PageCacheInvalidator
from scoutfs.mount.kernel_cache.pruning import InodePruning
from scoutfs.mount.kernel_cache.removed_directories import RemovedDirectories

KEPT = 3600.0
"""Timeout of cached attributes, dentries and listings, in seconds.  They are invalidated earlier if necessary."""
DENTRY_LEASE = 2.0
"""Timeout, in seconds, of the dentries that the node may be unable to expire; see `KernelInodeCache.keep_name`."""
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
EVICT_TIMEOUT = 10.0
"""Seconds for which a fenced node waits for the eviction of unused inodes."""
NAMES_MAX = KNOWN_MAX * 3 // 2
"""Maximum number of recorded dentries."""
RECIPIENTS_MAX = 1000
"""Number of threads whose latest reply with a cacheable dentry is remembered."""
REACH_INTERVAL = 10.0
"""Seconds for which the node relies on a finding that it can, or cannot, force lookups."""

NEVER = float("-inf")
_ROOT_KEY = fs_key(ROOT_INO, FsType.INODE)


class _Group:
    """Recent history of the lock of one inode group.  All times are monotonic seconds.

    lost_at: time of the last revocation
    taken_at: time of the last grant for which another node had to release the lock
    """

    def __init__(self) -> None:
        self.lost_at = NEVER
        self.taken_at = NEVER

    def matters(self, now: float) -> bool:
        """Return True unless a new, empty history would lead to the same decisions."""
        return now - max(self.lost_at, self.taken_at) < CONTENDED


class CachedInodes(NamedTuple):
    """Inodes that the kernel still has cached when a node is fenced.

    files: lookup counts of the regular files that must be retired, by inode number
    others: state of all other inodes, which the rejoining node takes over
    """

    files: Mapping[int, int]
    others: Mapping[int, CachedInode]
    directory_names: DirectoryNames
    dentries: Mapping[int, DirectoryDentries]


class KernelInodeCache:
    """Record of what the kernel has cached.  It chooses the timeouts for replies, and invalidates the kernel's caches.

    Use it from a single event loop.

    device: MAJOR:MINOR of the mount
    is_root_in_doubt: true while the root's attributes may be stale; see `RootGuard.is_in_doubt`
    pages: invalidates cached file data
    sizes: keeps the kernel's file sizes correct
    growth: exchanges new file sizes with other nodes
    """

    def __init__(
        self,
        client: VolumeClient,
        notifications: Notifications,
        own_calls: OwnCalls,
        end_loans: EndLoans,
        device: str = "",
        is_root_in_doubt: Callable[[], bool] = lambda: False,
    ) -> None:
        self.own_calls = own_calls
        self._client = client
        self._notifications = notifications
        self._inodes: dict[int, CachedInode] = {}
        self._groups = defaultdict[int, _Group](_Group)
        self._groups_swept_at = NEVER
        self._listings = ReaddirCache(KEPT)
        self.dentries = CachedDentries(client.generation, self._inodes)
        self._room_for_names = NAMES_MAX
        """Lower bound for the number of further dentries that may be recorded."""
        self._is_shrinking = False
        self._recipients: dict[int, tuple[int, bytes]] = {}
        self._can_force = False
        self._reach_due = NEVER
        self.directories = DirectoryCache(self._inodes)
        self._drop_above = KNOWN_MAX
        """Number of cached inodes above which the next batch is evicted."""
        self._blocking_notifications = BlockingNotifications(notifications)
        self._follow_ups = FollowUps(self._blocking_notifications, self._listings, self._inodes)
        self._unused = InodePruning(client, self._inodes, notifications, own_calls)
        self.pages = PageCacheInvalidator(
            client, self.known, self._inodes, self._blocking_notifications, own_calls, end_loans
        )
        self.sizes = FileSizes(client, self.known, self.pages, self._blocking_notifications, own_calls, device)
        self.growth = GrowthAnnouncer(client, self._inodes, self.sizes)
        self.notifier = Notifier(client)
        self.owners = Owners(client, self._inodes, self.sizes, self.notifier, own_calls)
        self.directory_modes = DirectoryModes(own_calls)
        self.birth_times = BirthTimes(self._inodes, own_calls, self.pages.defer)
        self.watched: set[int] = set()
        """Files whose dentries the kernel must not cache, because requests are waiting for their offline data."""
        self._changed_root: bytes | None = None
        self._is_root_in_doubt = is_root_in_doubt
        self.directory_names = DirectoryNames(device)
        self._spared: set[int] = set()
        """Closed files whose kernel inodes can stay valid after a fence; see `spare_closed_files`."""
        self.moved_directories = MovedDirectories(
            client,
            self._inodes,
            notifications,
            self.notifier,
            own_calls,
            lambda ino: self.directory_names.path(ino),
            self.pages.defer,
        )
        self.removed_directories = RemovedDirectories(
            self._blocking_notifications, self.notifier, lambda ino: self.directory_names.name_of(ino), self.pages.defer
        )
        self.forced_lookups = ForcedLookups(own_calls)
        self.name_checks = NameChecks(
            client,
            self.dentries,
            self._recipients,
            self._blocking_notifications,
            self.forced_lookups,
            self._follow_ups,
            lambda ino: self.directory_names.path(ino),
            self.pages.defer,
        )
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
        if use and not found.mappable_handles:
            self.pages.mapped.discard(ino)
        self._drop_if_unused(ino, found)

    def is_open(self, ino: int) -> bool:
        """Return True if a regular file has a handle.  A mapping keeps its handle."""
        found = self._inodes.get(ino)
        return found is not None and found.opens > 0

    def is_flushed(self, ino: int) -> bool:
        """Return True if a file has a handle for which the kernel sends a FLUSH at each close(2)."""
        found = self._inodes.get(ino)
        return found is not None and found.flushers > 0

    def moved(self, ino: int) -> None:
        """Record that blocks were moved to or from a file, so that its open handles read the extents again."""
        found = self._inodes.get(ino)
        if found is not None and found.opens:
            found.data_changes += 1

    def changed(self, ino: int) -> None:
        """Invalidate the attributes of an inode after a change that the kernel does not know about."""
        found = self._inodes.get(ino)
        if found is not None and (found.kept or found.has_acls):
            self._invalidate_attributes(ino, found)

    def acl_replied(self, ino: int) -> None:
        """Record that an ACL was read under its lock.  Reply without a checkpoint."""
        if (found := self._inodes.get(ino)) is not None:
            found.has_acls = True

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

    def resized(self, ino: int, size: int) -> None:
        """Record that a truncate or a fallocate has just left a file with this size."""
        self.known(ino).size_state().seen(size)
        # The kernel's own truncation blocks on the pages of readers that wait for offline data past the new EOF.
        self.pages.wake_waiters(ino)
        self.written(ino)

    def _invalidate_attributes(self, ino: int, found: CachedInode) -> None:
        found.kept = found.has_acls = False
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
            self.dentries.directories.pop(ino, None)  # the kernel evicts a directory only after all dentries in it
            if ino in self._listings:
                self._listings.lose((ino,), 0)
            if not found.unlinked and self._listings.lacks_attributes(found.listed_in):
                self._follow_ups.wake()
            self._drop_above = max(KNOWN_MAX, min(self._drop_above, len(self._inodes) + DROPPED_AT_ONCE))
            self._client.drop_inode(ino, found.unlinked)

    # -- timeouts of replies -------------------------------------------------------------------------------------------

    def attribute_timeout(self, ino: int, named: bool = False) -> float:
        """Return the timeout, in seconds, for the attributes in a reply that is sent at once.

        The lock must not have moved since the attributes were read.

        named: the request was for this inode, so the kernel certainly knows it
        """
        found = self._inodes.get(ino)
        if found is None or not self._client.generation(ino):
            return 0.0
        if self.dentries.is_unsafe(ino):
            return 0.0
        if found.has_old_birth_time:
            self.birth_times.refresh_soon(ino)
            return 0.0
        found.proved |= named
        if not found.proved and self._is_contended(self._group(ino).lost_at):
            return 0.0
        found.kept = True
        return KEPT

    def setattr_timeout(self, ino: int) -> float:
        """Return the timeout, in seconds, for the attributes in a SETATTR reply; see `attribute_timeout`.

        It is 0 before Linux 6.16, which would cache these attributes even if an invalidation has overtaken them.
        """
        return 0.0 if self._notifications.is_before_6_16 else self.attribute_timeout(ino, True)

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

    def name_timeout(self, dir_ino: int, name: bytes, ino: int, pid: int) -> float:
        """Return the timeout, in seconds, for a dentry, and record it if it is cacheable.

        ino: the inode that it names, or 0 for a negative dentry
        pid: the thread that gets the reply

        The lock must not have moved since the directory was read.
        """
        if not self.keeps_dentries(dir_ino, None):
            return 0.0
        self._replied(dir_ino, name, pid)
        return self.keep_name(dir_ino, name, ino, pid)

    def keep_name(self, dir_ino: int, name: bytes, ino: int, pid: int) -> float:
        """Do the same as `name_timeout`, for an entry of a listing for which `listed` has just returned True."""
        if ino in self.watched or (self.dentries.moving and (dir_ino, name) in self.dentries.moving):
            return 0.0
        if self._room_for_names < NAMES_MAX // 16 and not self._is_shrinking:
            self._is_shrinking = True
            self.pages.defer(self._shrink_names)
        if self._room_for_names <= 0:
            return 0.0
        self._room_for_names -= 1
        now = trio.current_time()
        if now >= self._reach_due:
            self._check_reach(now)
        # The root gets attributes even during an outage, and a thread without an ID cannot be watched.
        timeout = KEPT if self._can_force and dir_ino != ROOT_INO and pid else DENTRY_LEASE
        # A timeout begins only when the kernel processes the reply, so each gets the margin that the short one needs.
        self.dentries.add(dir_ino, name, ino, now + timeout * (1 + CONSUMED / DENTRY_LEASE))
        return timeout

    def renamed(self, moves: Sequence[Names], pid: int) -> None:
        """Record a rename, or the two halves of an exchange.  Pass no checkpoint after making it."""
        self.dentries.move(moves)
        for move in moves:
            self._replied(move.new_dir, move.new_name, pid)
            record = self.dentries.directories.get(move.new_dir)
            if record is not None and (found := self._inodes.get(record.trusted.get(move.new_name, 0))) is not None:
                found.listed_in = move.new_dir
            if self.dentries.is_unsafe(move.new_dir):
                self.name_checks.expire_suspects([move.new_dir])
                self.changed(move.new_dir)

    def named_unnoticed(self, dir_ino: int, name: bytes) -> None:
        """Record that a request fails after it has created a name, so that the kernel keeps its negative dentry."""
        if (record := self.dentries.directories.get(dir_ino)) is not None:
            record.suspect({name: 0}, record.trusted_until)
            self.changed(dir_ino)

    def _replied(self, dir_ino: int, name: bytes, pid: int) -> None:
        recipients = self._recipients
        if recipients.pop(pid, None) is None and len(recipients) >= RECIPIENTS_MAX:
            del recipients[next(iter(recipients))]
        recipients[pid] = dir_ino, name

    def _check_reach(self, now: float) -> None:
        """Find out if lookups can be forced.  If the mount has been covered or detached, expire all dentries."""
        could_force = self._can_force
        self._can_force = self.own_calls.mount.can_force_lookups()
        self._reach_due = now + REACH_INTERVAL
        if could_force and not self._can_force:
            self.pages.defer(partial(self.name_checks.shrink, 0))

    async def _shrink_names(self) -> None:
        await self.name_checks.shrink(NAMES_MAX * 3 // 4)
        self._room_for_names = NAMES_MAX - self.dentries.count()
        if self._room_for_names < NAMES_MAX // 8:
            await trio.sleep(NAMES_TIMEOUT)  # without a pause, a blocked expiry would keep the node sweeping
        self._is_shrinking = False

    @property
    def flush_blocks(self) -> bool:
        """True if the kernel waits for writes in flight before it sends a FLUSH."""
        return self._notifications.is_before_6_16

    @property
    def maps_direct_io(self) -> bool:
        """True if the kernel allows mmap(2) of a handle that was opened with FUSE's `direct_io` flag."""
        return self._notifications.maps_direct_io

    def keeps_dentries(self, dir_ino: int, generation: int | None) -> bool:
        """Return True if the kernel may cache further dentries in a directory.

        generation: generation of the lock when the directory was read; None if it has not moved since
        """
        current = self._client.generation(dir_ino)
        if not current or generation not in (None, current):
            return False
        if dir_ino == ROOT_INO and self._is_root_in_doubt():
            return False
        return not self._is_contended(self._group(dir_ino).lost_at)

    def was_taken(self, ino: int) -> bool:
        """Return True if this node recently took the lock of an inode away from another node."""
        return self._is_contended(self._group(ino).taken_at)

    def entries_used(self, dir_ino: int) -> None:
        """Record a lookup in a directory: its entries are in use, so its listings should include attributes again."""
        if self.was_taken(dir_ino):
            self._group(dir_ino).taken_at = NEVER
            if self._listings.lacks_attributes(dir_ino):
                self._follow_ups.wake()

    def listed(self, dir_ino: int, generation: int, pid: int = 0) -> bool:
        """Record a READDIRPLUS reply, and return True if the kernel may cache its dentries.

        generation: generation of the lock when the names were read
        pid: the thread that gets the reply

        A reply cannot set a timeout for the listing itself.  So a listing that must not be cached is invalidated
        shortly afterwards.
        """
        if self._listings.deadline == float("inf"):
            # `FollowUps.run` is sleeping without a deadline.
            self._follow_ups.wake()
        self._listings.hand_out(dir_ino, trio.current_time())
        if self.keeps_dentries(dir_ino, generation):
            self._replied(dir_ino, b"", pid)
            return True
        self._follow_ups.repeat(listings=[dir_ino])
        return False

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

    async def noticed(self, notice: Notice) -> None:
        """Pass the change that another node reports to the kernel."""
        if notice.kind == NoticeKind.OWNER:
            await self.owners.received(notice)
        elif notice.kind == NoticeKind.MOVED:
            await self.moved_directories.received(notice.ino)
        elif notice.kind == NoticeKind.REMOVED:
            await self.removed_directories.received(notice.ino)

    async def prune_unlinked(self) -> None:
        """Evict the unused inodes that are known to have no links, so that they can be deleted."""
        await self._unused.prune_unlinked()

    async def give_up(self, lock: RevokedLock) -> None:
        """Invalidate everything that the kernel has cached under a revoked lock; dirty pages are written back first."""
        zone, first, *_ = key_fields(lock.start)
        if zone != Zone.FS or not may_read(lock.old_mode):
            return
        self.notifier.lock_moved(first // LOCK_GROUP)
        lost = not may_read(lock.new_mode)
        inodes = [(ino, self._inodes[ino]) for ino in filter(self._inodes.__contains__, _inos_under(lock.start))]
        for _, found in inodes:
            found.shared += 1
        # After a downgrade, pages stay valid unless a mapping could dirty them.
        with_stale_pages = inodes if lost else [(ino, found) for ino, found in inodes if found.mappable_handles]
        await self.pages.give_up(lock, with_stale_pages)
        for _, found in inodes:
            found.has_lock_moved = True  # not earlier, because writes can run during the invalidation
        if lost:
            await self._follow_ups.drop_listings(ino for ino, _ in inodes if ino in self._listings)
            self._forget(self._group(first), inodes)
            self._sweep_groups()
            self._unused.forget([ino for ino, found in inodes if not found.opens and ino != ROOT_INO])
        self.pages.wake_waiters(first)

    async def drop_link_targets(self, inos: Iterable[int]) -> None:
        """Make the kernel request the targets of symbolic links again.  Blocks on pending requests for them."""
        await self._blocking_notifications.invalidate_pages([(ino, 0, SIZE_MAX) for ino in inos if ino in self._inodes])

    async def expire_dentries(self, names: Iterable[tuple[int, bytes]]) -> None:
        """Expire the dentries with these (directory, name) pairs.  Blocks on the inode locks of the directories."""
        await self._blocking_notifications.expire_dentries(names)

    def dentries_in(self, dir_ino: int) -> list[tuple[int, bytes]]:
        """Return (directory, name) for each dentry that the kernel may have cached in a directory."""
        record = self.dentries.directories.get(dir_ino, DirectoryDentries())
        return [(dir_ino, name) for name in record.trusted | record.suspects | record.expiring]

    async def invalidate_inodes(self) -> None:
        """Invalidate all cached attributes and listings, even though the node still holds their locks."""
        inos = list(self._inodes)
        for at in range(0, len(inos), LOCK_GROUP):
            for ino in inos[at : at + LOCK_GROUP]:
                self.changed(ino)
            await trio.lowlevel.checkpoint()
        await self._follow_ups.drop_listings([ino for ino in inos if ino in self._listings])

    async def invalidate_all(self) -> None:
        """Invalidate all attributes and listings, expire the dentries in the root, and evict unused inodes.

        Call this after the last cacheable reply.
        """
        await trio.sleep(CONSUMED)
        await self.invalidate_inodes()
        with trio.move_on_after(DENTRY_LEASE):
            await self.expire_dentries(self.dentries_in(ROOT_INO))
        with trio.move_on_after(EVICT_TIMEOUT):
            await self._unused.evict_all()

    async def spare_closed_files(self, also: Collection[int] = ()) -> None:
        """Drop the pages of closed files after a fence, so that their kernel inodes can stay valid.

        Otherwise the inodes would be retired (marked bad), and a bind mount would pin such an inode forever.  If the
        call is cancelled, no further file is spared.

        also: open files to treat in the same way
        """
        closed = [ino for ino, found in self._inodes.items() if found.is_file and (ino in also or not found.opens)]
        await self._blocking_notifications.invalidate_pages([(ino, 0, SIZE_MAX) for ino in closed])
        self._spared = set(closed)

    def left_behind(self) -> CachedInodes:
        """Return the inodes that the kernel still has cached, for the node that rejoins after a fence."""
        files = {ino: found.lookups for ino, found in self._inodes.items() if found.is_file and ino not in self._spared}
        others = {ino: found for ino, found in self._inodes.items() if ino not in files}
        return CachedInodes(files, others, self.directory_names, self.dentries.directories)

    def inherit(self, inodes: CachedInodes) -> None:
        """Take over the cached inodes of a fenced node, except the files that were retired (marked bad).

        `invalidate_all` must have run on the fenced node first.
        """
        self.directory_names = inodes.directory_names
        for ino, earlier in inodes.others.items():
            self.known(ino).inherit(earlier)
        self.dentries.directories.update(inodes.dentries)
        for record in inodes.dentries.values():
            record.suspect_all()
        self._room_for_names -= self.dentries.count()
        self.moved_directories.follow_all(
            [ino for ino, found in inodes.others.items() if S_ISDIR(found.permissions()[0])]
        )

    async def run(self) -> None:
        """Send deferred notifications until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pages.run)
            nursery.start_soon(self._unused.run)
            nursery.start_soon(self.growth.run)
            nursery.start_soon(self._follow_ups.run)

    def _forget(self, group: _Group, inodes: list[tuple[int, CachedInode]]) -> None:
        """Invalidate the attributes of inodes whose cluster lock was revoked.

        An invalidation that may have overtaken a reply is scheduled to be repeated.
        """
        now = trio.current_time()
        missed = []
        for ino, found in inodes:
            found.lock_revoked()
            if (record := self.dentries.directories.get(ino)) is not None:
                record.revoked()
            if found.kept or found.has_acls:
                found.kept = found.has_acls = False
                self.directories.outdate(ino)
                if not self._notifications.invalidate_attributes(ino) and found.lookups:
                    missed.append(ino)
        if missed:
            self._follow_ups.repeat(inos=missed)
        listings = self._listings.lose((ino for ino, _ in inodes), now - CONSUMED)
        if listings:
            self._follow_ups.repeat(listings=listings)
        group.lost_at = now
        self.name_checks.expire_suspects({each for ino, found in inodes for each in (ino, found.listed_in)})
        if self._can_force and now >= self._reach_due:
            self._check_reach(now)


def _inos_under(start: bytes) -> range:
    """Return the inode numbers under the lock whose key is `start`, or an empty range if it is not an inode lock."""
    zone, first, *_ = key_fields(start)
    return range(first, first + LOCK_GROUP) if zone == Zone.FS else range(0)
