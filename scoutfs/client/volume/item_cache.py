# cython: annotation_typing=False, auto_pickle=False
"""Write-back cache of changed items, overlaid on the items in the volume's B-trees (spec 04 §8).

While a node holds a cluster lock, no other node can change the items that it covers.  Roots fetched after the grant
therefore stay valid, and only the node's own changes need to be cached: those of the open transaction, and those of
earlier transactions until newer roots include them.  All other items are read from the B-trees, through the block
cache.  This module never waits for the server; `RootsRefresher` fetches the roots and calls `install`.
"""

from __future__ import annotations

import errno
import struct
from bisect import bisect_right
from collections.abc import Callable, Container, Iterator, Sequence
from itertools import chain

from scoutfs.client.volume.item_map import ChangedItems
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import ItemChange
from scoutfs.files.items import key_of
from scoutfs.files.store import ChangeKind, ItemConflict
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.keys import FsType, Zone
from scoutfs.locks.ranges import LOCK_GROUP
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
_GAPS_MAX, _INODES_MAX = 4, 256
"""Number of runs of deletion items that are remembered for an inode, and number of such inodes."""
_SINGLY = 4
"""Number of items that a range query reads individually before it switches to batches.

Most queries need only a few.
"""
_FEW = 16
"""Number of changed items that are merged into the first batch of a range query."""
_MANY = 1024
"""Maximum number of changed items that are merged into a later batch of one inode."""
_NOTHING = Batch((), (), ())


class RootsNeeded(ScoutfsError):
    """Signal that the caller must fetch and install current roots, and then retry (EAGAIN)."""

    def __init__(self) -> None:
        super().__init__("the roots of the trees are not known", errno.EAGAIN)


class ItemCache:
    """A node's view of the items that its cluster locks cover; implements `scoutfs.files.store.ItemStore`.

    blocks: block reader for the metadata device
    write_seq: returns the sequence number of a lock's current grant, given the lock's name

    Before reading, the caller must check that `known_gen` is at least the lock's generation (see
    `LockClient.refresh_gen`).  Reads raise RootsNeeded or StaleBlockError if newer roots must be installed, and pass on
    errors from `Snapshot`.  Not thread-safe.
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
        self._write_seq = write_seq
        self._snapshot: Snapshot | None = None
        self._points: PointReader | None = None
        self._items = ChangedItems()
        self._deleted: dict[bytes, list[tuple[bytes, bytes]]] = {}
        """Gaps: half-open key ranges with only deletion items, by the key prefix of their inode, newest last.

        A truncate or a deletion queries the same range at each step, and would pass all that it has deleted so far.
        """

    # -- roots -------------------------------------------------------------------------------------------------------

    @property
    def committed_count(self) -> int:
        """Number of committed items that the installed roots do not include yet."""
        return len(self._items) - self.dirty_count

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
            self._points = PointReader(self._snapshot)
        self.known_gen = gen
        if barrier == self.barrier:
            self._items.drop_committed()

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
        if self._deleted:
            for gap in self._deleted.get(key[:_TYPE_AT], ()):
                if gap[0] <= key < gap[1]:
                    begin, key = min(begin, gap[0]), gap[1]
        passed = -self._passed_in_trees()
        found = None
        while key <= last:
            changed = self._items.first(key, last)
            stored = self._stored_first(key, last if changed is None else changed.key)
            if changed is None or (stored is not None and stored[0] != changed.key):
                found = stored
                break
            if not changed.is_deletion:
                found = changed.key, changed.value
                break
            key = after(changed.key)
            passed += 1
        if passed + self._passed_in_trees() > _FEW:
            self._add_gap(begin, after(last) if found is None else found[0])
        return found

    def _passed_in_trees(self) -> int:
        return 0 if self._points is None else self._points.passed

    def _add_gap(self, begin: bytes, end: bytes) -> None:
        gaps = [gap for gap in self._deleted.pop(begin[:_TYPE_AT], ()) if gap[0] < begin or end < gap[1]]
        self._deleted[begin[:_TYPE_AT]] = [*gaps, (begin, end)][-_GAPS_MAX:]
        if len(self._deleted) > _INODES_MAX:
            del self._deleted[next(iter(self._deleted))]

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
            batch = next(self._batches(found[0], last, size))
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

    def _stored_first(self, first: bytes, last: bytes) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the first item from `first` to `last` in the B-trees, or None if there is none.

        Both keys must belong to the same inode.
        """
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
        if self._deleted and key[:_TYPE_AT] in self._deleted:
            self._split_gaps(key)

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

    def _split_gaps(self, key: bytes) -> None:
        """Take the key of a new item out of the gaps of its inode."""
        gaps = []
        for begin, end in self._deleted[key[:_TYPE_AT]]:
            gaps += [(begin, key), (after(key), end)] if begin <= key < end else [(begin, end)]
        self._deleted[key[:_TYPE_AT]] = gaps[-_GAPS_MAX:]

    # -- committing --------------------------------------------------------------------------------------------------

    @property
    def dirty_count(self) -> int:
        """Number of uncommitted items."""
        return self._items.dirty_count

    @property
    def dirty_bytes(self) -> int:
        """Estimated number of bytes that the uncommitted items will take up in a B-tree."""
        return self._items.dirty_bytes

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
        return self._items.dirty_locks()

    def dirty_items(self, log: int) -> DirtyItems:
        """Return the uncommitted items, prepared for a commit to the log tree with `OwnLog.number` equal to `log`."""
        changed, erased = self._items.dirty_items(log)
        return DirtyItems(Leaf(*changed), Leaf(*erased))

    def committed(self, log: int, revived: Container[bytes]) -> None:
        """Mark all items as committed.  No item may have changed since the call to `dirty_items`.

        log: `OwnLog.number` of the log tree that received the items
        revived: keys of items that replaced deletion items in the log tree; older trees may still contain these keys
        """
        self.barrier += 1
        self.new_inodes.clear()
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
        self._deleted = {inode: gaps for inode, gaps in self._deleted.items() if _lock_of(inode) != start}
        self._items.drop_under(start)


def _is_one_inode(first: bytes, last: bytes) -> bool:
    """Return True if all keys from `first` to `last` belong to the same inode."""
    return first[0] == _FS and first[:_TYPE_AT] == last[:_TYPE_AT]


def _second_of(key: bytes) -> int:
    """Return the second field of a key."""
    second = 0
    for byte in key[10:18]:
        second = second << 8 | byte
    return second


def _lock_of(inode: bytes) -> bytes:
    """Return the name of the lock that covers the inode with this key prefix."""
    return key_of(Zone.FS, int.from_bytes(inode[1:], "big") // LOCK_GROUP * LOCK_GROUP, 0, 0, 0, 0)
