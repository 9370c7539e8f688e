# cython: annotation_typing=False, auto_pickle=False
"""Write-back cache of changed items, overlaid on the items in the volume's B-trees (spec 04 §8).

While a node holds a cluster lock, no other node can change the items that it covers.  Roots fetched after the grant
therefore stay valid, and only the node's own changes need to be cached: those of the open transaction, and those of
earlier transactions until newer roots include them.  All other items are read from the B-trees, through the block
cache.  This module never waits for the server; `RootsRefresher` fetches the roots and calls `install`.

The items of a parcel (spec 07 §14) are cached too, until the node loses their lock.
"""

from __future__ import annotations

import errno
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Container, Iterator, Sequence
from itertools import chain

from scoutfs.client.volume.item_map import ChangedItems
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import ItemChange
from scoutfs.files.items import key_of
from scoutfs.files.long_scans import ScanPaused
from scoutfs.files.store import ChangeKind, ItemConflict
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.locks.ranges import inode_lock, lock_of
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, after
from scoutfs.metadata.log_tree_writer import DirtyItems
from scoutfs.metadata.point_reads import PointReader
from scoutfs.metadata.snapshot import Batch, Roots, Snapshot

_TOTL = struct.Struct("<QQ")
_CREATE, _DELETE, _DELTA = ChangeKind.CREATE, ChangeKind.DELETE, ChangeKind.DELTA
_CREATE_FORCE, _DELETE_FORCE = ChangeKind.CREATE_FORCE, ChangeKind.DELETE_FORCE
_FS, _INODE_INDEX, _INODE = Zone.FS, Zone.INODE_INDEX, FsType.INODE
_TYPE_AT = 9
"""Offset of the type field in a key of zone FS, right after the inode number."""
PASSED_MAX = 4096
"""Number of deletion items after which a search pauses."""
_BOUNDS_MAX = 1 << 15
"""Number of bounds of gaps at which all are forgotten.  A paused search needs the gaps that its request has passed."""
_SINGLY = 4
"""Number of items that a range query reads individually before it switches to batches.

Most queries need only a few.
"""
_FEW = 16
"""Number of changed items that are merged into the first batch of a range query."""
_MANY = 1024
"""Maximum number of changed items that are merged into a later batch of one inode."""
_INODE_BYTES = 256
"""Number of bytes that an inode item takes up in a B-tree, estimated as in spec 04 §9.1."""
_NOTHING = Batch((), (), ())


class RootsNeeded(ScoutfsError):
    """Signal that the caller must fetch and install current roots, and then retry (EAGAIN)."""

    def __init__(self) -> None:
        super().__init__("the roots of the trees are not known", errno.EAGAIN)


class SearchPaused(ScanPaused):
    """Pause in a long run of deletion items.  The cache remembers the progress for as long as the node has the lock."""

    keeps_locks = True


class ItemCache:
    """A node's view of the items that its cluster locks cover; implements `scoutfs.files.store.ItemStore`.

    blocks: block reader for the metadata device
    write_seq: returns the sequence number of a lock's current grant, given the lock's name

    Before reading, the caller must check that `known_gen` is at least the lock's generation (see
    `LockClient.refresh_gen`).  Reads raise RootsNeeded or StaleBlockError if newer roots must be installed, and pass on
    errors from `Snapshot`.  Reads of a range also raise SearchPaused.  Not thread-safe.
    """

    def __init__(self, blocks: BlockReader, write_seq: Callable[[bytes], int]) -> None:
        self.blocks = blocks
        self.transaction_seq = 0
        """Seq of the open transaction, which is a lower bound for the seqs of its items."""
        self.barrier = 0
        """Number of commits so far.  It is sampled before fetching roots, to detect a commit during the fetch."""
        self.known_gen = -1
        """Newest lock generation that the installed roots are valid for; -1 if no roots are installed."""
        self.report_changes: Callable[[list[ItemChange]], None] = lambda changes: None
        """Callback that receives each list of changes after it has been applied."""
        self.new_inodes: set[bytes] = set()
        """Keys of the inode items that were created since the last commit."""
        self.deletions = 0
        """Upper bound on the number of uncommitted deletion items."""
        self._write_seq = write_seq
        self._snapshot: Snapshot | None = None
        self._points: PointReader | None = None
        self._items = ChangedItems()
        self._gaps: list[bytes] = []
        """Sorted bounds of the gaps, which are half-open key ranges of zone FS with only deletion items.

        A truncate or a deletion queries the same range at each step, and would pass all that it has deleted so far.
        """
        self._barrier_of_roots = -1
        """Value of `barrier` before the installed roots were fetched."""
        self._arrived: dict[bytes, Leaf] = {}
        """Items of the parcels that have arrived since the last `install`, by lock name."""
        self._adoptable: dict[bytes, Leaf] = {}
        """Items of the parcels that become this node's own changes with its first change under their lock."""
        self._passed_on: dict[bytes, tuple[int, bytes]] = {}
        """(Seq, value) of the uncommitted items whose lock this node has lost, by key.  Only the commit reads them."""

    # -- roots -------------------------------------------------------------------------------------------------------

    @property
    def committed_count(self) -> int:
        """Number of committed items that the installed roots do not include yet."""
        return len(self._items) - self._items.dirty_count - self._items.received_count

    @property
    def roots(self) -> Roots | None:
        """Roots that reads currently use, or None if none are installed."""
        return None if self._snapshot is None else self._snapshot.roots

    def install(self, roots: Roots, gen: int, barrier: int) -> None:
        """Switch all further reads to new roots.

        roots: roots that were fetched after all locks up to generation `gen` were granted
        barrier: value of `self.barrier` before the fetch; if it has not changed, the roots include all committed items
        """
        if self._snapshot is None or self._snapshot.roots != roots:
            self._snapshot = Snapshot(self.blocks, roots)
            self._points = PointReader(self._snapshot, PASSED_MAX)
        self.known_gen = gen
        self._barrier_of_roots = barrier
        if barrier == self.barrier:
            self._items.drop_committed()
        while self._arrived:
            start, items = self._arrived.popitem()
            for key, seq, flags, value in zip(items.keys, items.seqs, items.flags, items.values):
                if key[0] == _FS:
                    self._items.put_received(start, key, value, seq, bool(flags))

    def outdated(self) -> None:
        """Drop the installed roots because they are stale.  Reads raise RootsNeeded until new ones are installed."""
        self._snapshot = self._points = None
        self.known_gen = -1

    # -- reading -----------------------------------------------------------------------------------------------------

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value of the item with `key`, or None if it does not exist."""
        item = self._items.get(key)
        if item is None:
            return self._stored_value(key)
        return None if item.is_deletion else item.value

    def next(self, key: bytes, last: bytes = LAST_KEY) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the first item from `key` to `last` inclusive, or None if there is none."""
        if not _is_one_inode(key, last):
            batch = next(self._batches(key, last, _FEW), None)
            return None if batch is None else (batch.keys[0], batch.values[0])
        begin = key
        if self._gaps and (at := bisect_right(self._gaps, key)) & 1:
            key = self._gaps[at]
        passed = -self._passed_in_trees()
        found = None
        while key <= last:
            changed = self._items.first(key, last)
            stored = self._stored_first(key, last if changed is None else changed.key)
            if changed is not None and (stored is None or stored[0] == changed.key):
                stored = changed.key, None if changed.is_deletion else changed.value
                passed += changed.is_deletion
            if stored is None:
                break
            if stored[1] is not None:
                found = stored[0], stored[1]
                break
            key = after(stored[0])
            if passed + self._passed_in_trees() >= PASSED_MAX:
                self._mark(begin, key, True)
                raise SearchPaused
        if passed + self._passed_in_trees() > _FEW:
            self._mark(begin, after(last) if found is None else found[0], True)
        return found

    def _passed_in_trees(self) -> int:
        return 0 if self._points is None else self._points.passed

    def _mark(self, begin: bytes, end: bytes, is_gap: bool) -> None:
        """Add the half-open range from `begin` to `end` to the gaps, or take it out of them."""
        if len(self._gaps) >= _BOUNDS_MAX:
            self._gaps.clear()
        low, high = bisect_left(self._gaps, begin), bisect_right(self._gaps, end)
        self._gaps[low:high] = [bound for bound, at in ((begin, low), (end, high)) if at % 2 != is_gap]

    def items(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) for the items from `first` to `last`, in key order.  One lock must cover the range."""
        for _ in range(_SINGLY):
            found = self.next(first, last)
            if found is None:
                return
            yield found
            if found[0] == last:
                return
            first = after(found[0])
        for batch in self.batches(first, last):
            yield from zip(batch.keys, batch.values)

    def batches(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in sorted, non-empty batches.  One lock must cover the range."""
        size = _FEW
        if not _is_one_inode(first, last):
            yield from self._batches(first, last, size)
            return
        # Begin each batch at an item, because `next` passes deletion items much faster than a merge does.
        while first <= last and (found := self.next(first, last)) is not None:
            end = last
            if self._items.get(found[0]) is not None and not self._items.is_complete(first):
                end = self._stored.end_of_leaves(found[0], last)  # the next stored item may be behind a long gap
            batch = next(self._batches(found[0], end, size))
            yield batch
            first, size = after(batch.keys[-1]), min(4 * size, _MANY)

    def _batches(self, first: bytes, last: bytes, size: int) -> Iterator[Batch]:
        """Yield the items from `first` to `last`, merging the changed items into the stored ones.

        size: maximum number of changed items in the first batch
        """
        changed = self._items.between(first, last, size)
        has_more = len(changed) == size
        is_complete = _is_one_inode(first, last) and self._items.is_complete(first)
        for stored in chain(() if is_complete else self._stored.batches(first, last), (_NOTHING,)):
            rest, end = stored, stored.keys[-1] if stored.keys else last
            while count := bisect_right(changed, end):
                used, changed = changed[:count], changed[count:]
                cut = bisect_right(rest.keys, used[-1])
                keys, seqs, values = rest
                merged = self._merged(Batch(keys[:cut], seqs[:cut], values[:cut]), used)
                rest = Batch(keys[cut:], seqs[cut:], values[cut:])
                if has_more and not changed:
                    # Start with small batches, so that a caller that needs one item does not merge thousands.
                    size *= 4
                    changed = self._items.between(after(used[-1]), last, size)
                    has_more = len(changed) == size
                if merged.keys:
                    yield merged
            if rest.keys:
                yield rest

    @property
    def _stored(self) -> Snapshot:
        if self._snapshot is None:
            raise RootsNeeded
        return self._snapshot

    def _stored_first(self, first: bytes, last: bytes) -> tuple[bytes, bytes | None] | None:
        """Search the B-trees like `PointReader.first`."""
        if self._items.is_complete(first):
            return None
        if self._points is None:
            raise RootsNeeded
        return self._points.first(first, last)

    def _stored_value(self, key: bytes) -> bytes | None:
        if key[0] != _FS:
            return self._stored.lookup(key)
        found = self._stored_first(key, key)
        return None if found is None else found[1]

    def _merged(self, batch: Batch, changed: Sequence[bytes]) -> Batch:
        if not batch.keys:
            keys, seqs, values = list[bytes](), list[int](), list[bytes]()
            for key in changed:
                item = self._items.get(key)
                assert item is not None
                if not item.is_deletion:
                    keys.append(key)
                    seqs.append(item.seq)
                    values.append(item.value)
            return Batch(keys, seqs, values)
        rows = {row[0]: row for row in zip(*batch)}
        for key in changed:
            item = self._items.get(key)
            assert item is not None
            if item.is_deletion:
                rows.pop(key, None)
            else:
                rows[key] = (key, item.seq, item.value)
        if not rows:
            return _NOTHING
        return Batch(*zip(*sorted(rows.values())))

    # -- changing ----------------------------------------------------------------------------------------------------

    def apply(self, changes: list[ItemChange], write: Callable[[], None] | None = None) -> None:
        """Apply a list of changes atomically.  Raises ItemConflict if any of them is impossible.

        changes: changes to distinct keys
        write: callback that runs after all checks and before the first change; if it raises, nothing is changed
        """
        if self._adoptable:
            for change in changes:
                self.adopt(change.lock)
        persistent = []
        for change in changes:
            persistent.append(self._check(change))
        if write is not None:
            write()
        for at in range(len(changes)):
            self._apply(changes[at], persistent[at])
        self.report_changes(changes)

    def _check(self, change: ItemChange) -> bool:
        """Validate a change, and return the `Item.persistent` of its result.  Raises ItemConflict if it is invalid."""
        kind, key = change.kind, change.key
        known = self._items.get(key)
        if kind is _CREATE_FORCE and known is None and key[0] == _INODE_INDEX:
            # Each transaction has its own seq, so no B-tree has index items with the seq of the open transaction yet.
            return _second_of(key) != self.transaction_seq
        if kind is _CREATE_FORCE or kind is _DELETE_FORCE:
            return known is None or known.persistent
        if kind is _DELTA:
            if known is not None and not known.is_delta:
                raise ItemConflict(f"{change} is not a delta")
            return known is not None and known.persistent
        exists = self._stored_value(key) is not None if known is None else not known.is_deletion
        if exists == (kind is _CREATE):
            raise ItemConflict(f"{change} {'already exists' if exists else 'does not exist'}")
        return exists if known is None else known.persistent

    def _apply(self, change: ItemChange, persistent: bool) -> None:
        kind, key = change.kind, change.key
        seq, other = self._write_seq(change.lock), 0 if change.primary is None else self._write_seq(change.primary)
        seq = max(seq, other, self.transaction_seq)
        if kind is _DELETE or kind is _DELETE_FORCE:
            if persistent:
                self._items.put(change.lock, key, b"", seq, True, False, is_deletion=True)
                self.deletions += 1
            else:
                self._items.drop(key)
            return
        if kind is _DELTA:
            self._add(change, seq, persistent)
        else:
            is_new_inode = kind is _CREATE and key[_TYPE_AT] == _INODE and key[0] == _FS
            self._items.put(change.lock, key, change.value, seq, persistent, is_new_inode)
            if is_new_inode:
                self.new_inodes.add(key)
        if self._gaps and bisect_right(self._gaps, key) & 1:
            self._mark(key, after(key), False)

    def _add(self, change: ItemChange, seq: int, persistent: bool) -> None:
        """Accumulate a delta into the uncommitted delta item with the same key.

        A sum of zero is dropped, unless it has to replace an earlier sum in the intent log.
        """
        known = self._items.get(change.key)
        value = change.value
        if known is not None and known.is_delta:
            value = _TOTL.pack(
                *((a + b) % (1 << 64) for a, b in zip(_TOTL.unpack(known.value), _TOTL.unpack(change.value)))
            )
        if any(value) or persistent:
            self._items.put(change.lock, change.key, value, seq, persistent, False, False, is_delta=True)
        elif known is not None:
            self._items.drop(change.key)

    # -- parcels -----------------------------------------------------------------------------------------------------

    def received(self, start: bytes, items: Leaf) -> None:
        """Queue the items that have come with the grant that made a lock readable.  This needs no mutex.

        They take effect with the next `install`, which has to precede any read under that grant.
        """
        self._arrived[start] = items

    def adopt_later(self, start: bytes, items: Leaf) -> None:
        """Make the items that have come with a write grant dirty, once this node changes anything under the lock.

        Its commit is then consistent without the sender's.
        """
        self._adoptable[start] = items

    def has_unadopted(self, start: bytes) -> bool:
        """Return True if nothing has changed under a lock since `adopt_later`."""
        return start in self._adoptable

    def adopt(self, start: bytes) -> None:
        """Make the items from `adopt_later` dirty now, if a lock has any."""
        items = self._adoptable.pop(start, None)
        if items is None:
            return
        seq = max(self._write_seq(start), self.transaction_seq)
        for key, flags, value in zip(items.keys, items.flags, items.values):
            lock = start if key[0] == _FS else _lock_of(key)
            self._items.put(lock, key, value, seq, True, False, bool(flags))
            self.deletions += bool(flags)

    def dirty_between(self, first: bytes, last: bytes, limit: int) -> Leaf | None:
        """Return the uncommitted items from `first` to `last`, or None if there are more than `limit`."""
        columns = self._items.dirty_between(first, last, limit)
        return None if columns is None else Leaf(*columns)

    def committed_value(self, key: bytes) -> bytes | None:
        """Return the value that an item has without any uncommitted changes, or None if it does not exist then."""
        if self._barrier_of_roots != self.barrier:
            raise RootsNeeded
        return self._stored.lookup(key)

    def pass_on(self, items: Leaf) -> None:
        """Set logged inode items aside for the commit, so that `forget` accepts their lock."""
        for key, seq, value in zip(items.keys, items.seqs, items.values):
            self._passed_on[key] = seq, value
            self._items.drop(key)

    # -- committing --------------------------------------------------------------------------------------------------

    @property
    def dirty_count(self) -> int:
        """Number of uncommitted items."""
        return self._items.dirty_count + len(self._passed_on)

    @property
    def dirty_bytes(self) -> int:
        """Estimated number of bytes that the uncommitted items will take up in a B-tree."""
        return self._items.dirty_bytes + _INODE_BYTES * len(self._passed_on)

    def ranges_changed(self, lasts: Sequence[bytes]) -> int:
        """Return how many of the consecutive key ranges that end at `lasts` have uncommitted items, at most."""
        count, first = 0, FIRST_KEY
        while (key := self._items.first_dirty(first)) is not None:
            count += 1
            at = bisect_left(lasts, key)
            if at >= len(lasts) - 1:
                break
            first = after(lasts[at])
        return count + len(self._passed_on)

    def is_inode_dirty(self, ino: int) -> bool:
        """Return True if an inode has uncommitted changes to its attributes, data, directory entries or links."""
        return self._items.is_inode_dirty(key_of(Zone.FS, ino, 0, 0, 0, 0))

    def is_only_inode_item_dirty(self, ino: int) -> bool:
        """Return True if the inode item is the only item of an inode that has uncommitted changes."""
        return self.is_inode_dirty(ino) and not self._items.is_inode_dirty(key_of(Zone.FS, ino, _INODE + 1, 0, 0, 0))

    def is_dirty(self, start: bytes) -> bool:
        """Return True if the lock named `start` covers any uncommitted items."""
        return self._items.is_dirty(start)

    def dirty_locks(self) -> list[bytes]:
        """Return the sorted names of all locks that cover uncommitted items."""
        return sorted({*self._items.dirty_locks(), *[_lock_of(key) for key in self._passed_on]})

    def dirty_items(self, log: int) -> DirtyItems:
        """Return the uncommitted items, prepared for a commit to the log tree with `OwnLog.number` equal to `log`."""
        changed, erased = self._items.dirty_items(log)
        if self._passed_on:
            rows = {key: (key, seq, 0, value) for key, (seq, value) in self._passed_on.items()}
            rows.update({row[0]: row for row in zip(*changed)})
            return DirtyItems(Leaf(*zip(*sorted(rows.values()))), Leaf(*erased))
        return DirtyItems(Leaf(*changed), Leaf(*erased))

    def committed(self, log: int, revived: Container[bytes]) -> None:
        """Mark all items as committed.  No item may have changed since the call to `dirty_items`.

        log: `OwnLog.number` of the log tree that received the items
        revived: keys of items that replaced deletion items in the log tree; older trees may still contain these keys
        """
        self.barrier += 1
        self.deletions = 0
        self.new_inodes.clear()
        self._passed_on.clear()
        self._items.mark_committed(log, revived)

    def is_inode_unsynced(self, ino: int) -> bool:
        """Return True if an inode has changes that are neither committed nor in the intent log."""
        return self._items.is_inode_unsynced(key_of(Zone.FS, ino, 0, 0, 0, 0))

    def unsynced_items(self) -> Leaf:
        """Return the items whose changes are neither committed nor in the intent log, including deletion items."""
        return Leaf(*self._items.unsynced_items())

    def take_unlogged(self, limit: int) -> Leaf | None:
        """Return the items for the next record of the intent log, or None if there are more than `limit`.

        A replay would bring them back.  So deleting one of them from now on leaves a deletion item, which goes into a
        later record and keeps its lock from being released without a commit.
        """
        columns = self._items.take_unlogged(limit)
        return None if columns is None else Leaf(*columns)

    def record_written(self) -> None:
        """Mark the items from `take_unlogged` as synced, except those that have changed again."""
        self._items.mark_logged()

    def forget(self, start: bytes) -> None:
        """Drop the cached items that a revoked lock covers.  Raises ScoutfsError (EIO) if any are uncommitted."""
        if self._items.is_dirty(start):
            raise ScoutfsError("items under a revoked lock are not committed", errno.EIO)
        if self._gaps and start[0] == _FS:
            self._mark(start, after(inode_lock(int.from_bytes(start[1:_TYPE_AT], "big")).end.sort_bytes), False)
        self._items.drop_under(start)
        self._arrived.pop(start, None)
        self._adoptable.pop(start, None)


def _is_one_inode(first: bytes, last: bytes) -> bool:
    """Return True if all keys from `first` to `last` belong to the same inode."""
    return first[0] == _FS and first[:_TYPE_AT] == last[:_TYPE_AT]


def _second_of(key: bytes) -> int:
    """Return the second field of a key."""
    second = 0
    for byte in key[10:18]:
        second = second << 8 | byte
    return second


def _lock_of(key: bytes) -> bytes:
    """Return the name of the lock that covers an item."""
    lock = lock_of(Key.from_sort_bytes(key))
    assert lock is not None
    return lock.start.sort_bytes
