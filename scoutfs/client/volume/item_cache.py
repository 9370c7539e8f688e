"""Write-back cache of changed items, merged with the items in the trees of the volume (spec 04 §8).

While a mount holds a lock, no other mount changes the items under it.  So the trees stay valid after the grant, and
only the mount's own changes are cached: those of the open transaction, and those of earlier transactions until newer
roots include them.  All other items are read from the trees, whose blocks are cached.  This module never waits for a
server: `RootsRefresher` fetches roots and calls `install`.
"""

from __future__ import annotations

import errno
import struct
from bisect import bisect_right
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from scoutfs.client.volume.changed_items import INODE_END, Item
from scoutfs.errors import ScoutfsError
from scoutfs.files.items import key_of
from scoutfs.files.store import ChangeKind, ItemChange, ItemConflict
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.locks.ranges import LOCK_GROUP, lock_of
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, after
from scoutfs.metadata.snapshot import Batch, Roots, Snapshot

try:
    from scoutfs.client.volume.item_map import ChangedItems
except ImportError:
    from scoutfs.client.volume.changed_items import ChangedItems

_TOTL = struct.Struct("<QQ")
_DELETIONS = (ChangeKind.DELETE, ChangeKind.DELETE_FORCE)
_FORCED = (ChangeKind.CREATE_FORCE, ChangeKind.DELETE_FORCE)
_INDEXED_SEQ = slice(10, 18)
"""Position of the transaction seq in the sort form of a key of an inode index."""
_HASH_END = 18
"""Length of the sort form of a key up to its second field, the hash of a name in directory entries."""
_LOWEST, _HIGHEST = FIRST_KEY[_HASH_END:], LAST_KEY[_HASH_END:]
_GAP_PREFIXES = {int(FsType.INODE): 8, int(FsType.READDIR): 10}
"""Types of items that are created in ascending order of their keys, with the length of the prefix that they share."""
_NO_GAP = (b"", b"")
MISSING_MAX = 10_000
"""Maximum number of cached missing names, and of cached gaps."""
_FEW = 16
"""Number of changed items in the first merged batch of a range query."""
_NOTHING = Batch((), (), ())


class RootsNeeded(ScoutfsError):
    """The cache has no current roots: fetch and install them, then retry (EAGAIN)."""

    def __init__(self) -> None:
        super().__init__("the roots of the trees are not known", errno.EAGAIN)


class DirtyItems(NamedTuple):
    """Uncommitted items, sorted by key."""

    changed: Leaf
    """Items to insert into the log tree, including deletion items."""
    erased: Leaf
    """Deletions of items that only the log tree holds: the commit removes them without a deletion item."""


class ItemCache:
    """Items under the locks of a mount; implements `scoutfs.files.store.ItemStore`.

    blocks: reader of the metadata device
    write_seq: returns the number of the grant of a lock, given its name

    Before a read, the caller checks that `known_gen` is at least the generation of the lock, see
    `LockClient.refresh_gen`.  Reads raise RootsNeeded, StaleBlockError if newer roots must be installed, and the errors
    of `Snapshot`.  Not thread-safe.
    """

    def __init__(self, blocks: BlockReader, write_seq: Callable[[bytes], int]) -> None:
        self.blocks = blocks
        self.transaction_seq = 0
        """Seq of the open transaction: lower limit for the seq of its items."""
        self.barrier = 0
        """Number of committed transactions; sampled before roots are fetched."""
        self.known_gen = -1
        """Generation of the last lock grant before the roots were fetched."""
        self.report_changes: Callable[[Collection[ItemChange]], None] = lambda changes: None
        """Called with all changes after they were applied."""
        self._write_seq = write_seq
        self._snapshot: Snapshot | None = None
        self._items = ChangedItems()
        self._deleted: dict[bytes, tuple[bytes, bytes]] = {}
        """Half-open key range with many deletion items and no other item, by lock."""
        self._absent: set[bytes] = set()
        """Key prefixes of 18 bytes without an item in the trees, for example the hashes of missing names."""
        self._gaps: dict[bytes, tuple[bytes, bytes]] = {}
        """Half-open key ranges without an item in the trees, by key prefix."""

    # -- roots -------------------------------------------------------------------------------------------------------

    @property
    def committed_count(self) -> int:
        """Number of committed items that the installed roots do not include yet."""
        return len(self._items) - self.dirty_count

    @property
    def roots(self) -> Roots | None:
        """Installed roots."""
        return None if self._snapshot is None else self._snapshot.roots

    def install(self, roots: Roots, gen: int, barrier: int) -> None:
        """Read from new roots from now on.

        roots: roots that were fetched after all locks up to generation `gen` were granted
        barrier: value of `barrier` before the fetch; if it is unchanged, the roots include all committed items
        """
        if self._snapshot is None or self._snapshot.roots != roots:
            self._snapshot = Snapshot(self.blocks, roots)
            self._forget_missing()
        self.known_gen = gen
        if barrier == self.barrier:
            self._items.drop_committed()
            self._deleted.clear()

    def outdated(self) -> None:
        """Drop roots that are too old: reads raise RootsNeeded until new roots are installed."""
        self._snapshot = None
        self.known_gen = -1
        self._forget_missing()

    def _forget_missing(self) -> None:
        self._absent.clear()
        self._gaps.clear()

    # -- reading -----------------------------------------------------------------------------------------------------

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value of the item with `key`, None if there is none."""
        item = self._items.get(key)
        if item is None:
            return self._stored_value(key)
        return None if item.is_deletion else item.value

    def next(self, key: bytes, last: bytes = LAST_KEY) -> tuple[bytes, bytes] | None:
        """Return key and value of the first item from `key` to `last`, None if there is none."""
        return next(self.items(key, last), None)

    def items(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) of the items from `first` to `last`, all under one lock, ascending."""
        prefix = first[:_HASH_END]
        is_empty = last.startswith(prefix) and not self._items.between(first, last, 1)
        if is_empty and prefix in self._absent:
            return
        for batch in self.batches(first, last):
            is_empty = False
            yield from zip(batch.keys, batch.values)
        if is_empty and first[_HASH_END:] == _LOWEST and last == prefix + _HIGHEST:
            # creat(2) looks up a name twice: for the dentry, and before the entry is added
            if len(self._absent) >= MISSING_MAX:
                self._absent.clear()
            self._absent.add(prefix)

    def batches(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[Batch]:
        """Yield the items from `first` to `last`, all under one lock, in batches, none of them empty, ascending."""
        begin, gap = first, self._deleted.get(_range_of(first), _NO_GAP) if self._deleted else _NO_GAP
        if gap[0] <= first <= gap[1]:
            begin, first = gap
            if first > last:
                return
        changed = self._items.between(first, last, _FEW + 1)
        batches = self._batches(first, last, changed)
        found = next(batches, None)
        # a caller that deletes many items one by one queries the rest of the range each time
        if begin < first or len(changed) > _FEW:
            end = after(last) if found is None else found.keys[0]
            if begin < first or end > changed[_FEW]:
                self._deleted[_range_of(begin)] = (begin, end)
        if found is not None:
            yield found
            yield from batches

    def _batches(self, first: bytes, last: bytes, changed: Sequence[bytes]) -> Iterator[Batch]:
        """Yield the items from `first` to `last`: stored items merged with the changed ones.

        changed: keys of the first `_FEW` + 1 changed items, or of all if there are fewer
        """
        size = _FEW + 1
        has_more = len(changed) == size
        is_complete = last[:INODE_END] == first[:INODE_END] and self._items.is_complete(first)
        for stored in chain(() if is_complete else self._stored.batches(first, last), (_NOTHING,)):
            rest, end = stored, stored.keys[-1] if stored.keys else last
            while count := bisect_right(changed, end):
                used, changed = changed[:count], changed[count:]
                cut = bisect_right(rest.keys, used[-1])
                keys, seqs, values = rest
                merged = self._merged(Batch(keys[:cut], seqs[:cut], values[:cut]), used)
                rest = Batch(keys[cut:], seqs[cut:], values[cut:])
                if has_more and not changed:
                    # small batches first: a caller that wants one item must not merge thousands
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

    def _stored_value(self, key: bytes) -> bytes | None:
        if self._items.is_complete(key) or key[:_HASH_END] in self._absent:
            return None
        prefix = key[: _GAP_PREFIXES.get(key[INODE_END], 0)]
        first, end = self._gaps.get(prefix, _NO_GAP)
        if first <= key < end:
            return None
        value = self._stored.lookup(key)
        if value is None and prefix:
            # new inodes and entries have ascending keys: each is at the start of the same gap
            last = prefix + b"\xff" * (len(key) - len(prefix))
            found = next(self._stored.batches(key, last), None)
            if len(self._gaps) >= MISSING_MAX:
                self._gaps.clear()
            self._gaps[prefix] = key, after(last) if found is None else found.keys[0]
        return value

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

    def apply(self, changes: Collection[ItemChange], write: Callable[[], None] = lambda: None) -> None:
        """Apply all changes or none.  Raises ItemConflict.

        changes: changes with different keys
        write: called after all checks and before the first change; if it raises, nothing is changed
        """
        items, created = self._items, set[bytes]()
        for kind, key, *_ in changes:
            if kind is ChangeKind.CREATE and key[INODE_END] == FsType.INODE and key[0] == Zone.FS:
                created.add(key[:INODE_END])
        persistent, seqs = [], dict[bytes | None, int]()
        for kind, key, _, lock, primary in changes:
            known = items.get(key)
            if known is not None and kind in _FORCED:
                persistent.append(known.persistent)
            elif known is None and key[0] == Zone.INODE_INDEX and kind is ChangeKind.CREATE_FORCE:
                # a seq is used for one transaction: no tree has index items with the seq of the open one
                persistent.append(int.from_bytes(key[_INDEXED_SEQ], "big") != self.transaction_seq)
            elif known is None and key[:INODE_END] in created and key[INODE_END] != FsType.INODE:
                if kind is not ChangeKind.CREATE:
                    raise _conflict(kind, key, exists=False)
                persistent.append(False)
            else:
                persistent.append(self._check(kind, key, known))
            for name in (lock, primary):
                if name is not None and name not in seqs:
                    seqs[name] = max(self.transaction_seq, self._write_seq(name))
        write()
        for change, was_persistent in zip(changes, persistent):
            kind, key, value, lock, primary = change
            seq = seqs[lock] if primary is None else max(seqs[lock], seqs[primary])
            if kind is ChangeKind.DELTA:
                self._add(change, seq)
            elif kind not in _DELETIONS:
                is_new = kind is ChangeKind.CREATE and key[INODE_END] == FsType.INODE and key[0] == Zone.FS
                items.put(lock, key, value, seq, persistent=was_persistent, is_new_inode=is_new)
            elif was_persistent:
                items.put(lock, key, value, seq, is_deletion=True)
            else:
                items.drop(key)
            if self._deleted and kind not in _DELETIONS:
                self._shorten_deleted(lock, key)
        self.report_changes(changes)

    def _check(self, kind: ChangeKind, key: bytes, known: Item | None) -> bool:
        """Return True if a tree may hold an item with the key.  Raises ItemConflict if the change is impossible."""
        if kind in _FORCED:
            return True
        if kind is ChangeKind.DELTA:
            if known is not None and not known.is_delta:
                raise ItemConflict(f"delta: item {Key.from_sort_bytes(key)} is not a delta")
            return True
        exists = self._stored_value(key) is not None if known is None else not known.is_deletion
        if exists == (kind is ChangeKind.CREATE):
            raise _conflict(kind, key, exists=exists)
        return exists if known is None else known.persistent

    def _add(self, change: ItemChange, seq: int) -> None:
        """Add a delta to the uncommitted delta item of the same total."""
        known = self._items.get(change.key)
        value = change.value
        if known is not None and known.is_delta:
            value = _TOTL.pack(
                *((a + b) % (1 << 64) for a, b in zip(_TOTL.unpack(known.value), _TOTL.unpack(change.value)))
            )
        if any(value):
            self._items.put(change.lock, change.key, value, seq, is_delta=True)
        elif known is not None:
            self._items.drop(change.key)

    def _shorten_deleted(self, lock: bytes, key: bytes) -> None:
        """Exclude the key of a new item from the range of deletions under its lock."""
        first, end = self._deleted.get(lock, _NO_GAP)
        if first <= key < end:
            self._deleted[lock] = after(key), end

    # -- committing --------------------------------------------------------------------------------------------------

    @property
    def dirty_count(self) -> int:
        """Number of uncommitted items."""
        return self._items.dirty_count

    @property
    def dirty_bytes(self) -> int:
        """Estimated size of the uncommitted items in a tree."""
        return self._items.dirty_bytes

    def is_inode_dirty(self, ino: int) -> bool:
        """Return True if an inode has uncommitted changes: of its attributes, data, entries, or names."""
        return self._items.is_inode_dirty(key_of(Zone.FS, ino, 0, 0, 0, 0))

    def is_dirty(self, start: bytes) -> bool:
        """Return True if uncommitted items exist under the lock with the name `start`."""
        return self._items.is_dirty(start)

    def dirty_locks(self) -> list[bytes]:
        """Return the names of the locks with uncommitted items, sorted."""
        return self._items.dirty_locks()

    def dirty_items(self, log: int) -> DirtyItems:
        """Return the uncommitted items for a commit to the mount's log tree with the number `log`."""
        changed, erased = self._items.dirty_items(log)
        return DirtyItems(Leaf(*changed), Leaf(*erased))

    def committed(self, log: int, revived: Container[bytes]) -> None:
        """Mark all items as committed; none may have changed since `dirty_items`.

        log: number of the mount's log tree that has the items
        revived: keys of items that replaced deletion items in the log tree: older trees may have items with these keys
        """
        self.barrier += 1
        self._items.mark_committed(log, revived)

    def forget(self, start: bytes) -> None:
        """Drop the cached items under a revoked lock; all must be committed."""
        self._forget_missing()
        if self._items.is_dirty(start):
            raise ScoutfsError("items under a revoked lock are not committed", errno.EIO)
        self._deleted.pop(start, None)
        self._items.drop_under(start)


def _conflict(kind: ChangeKind, key: bytes, *, exists: bool) -> ItemConflict:
    text = "exists already" if exists else "does not exist"
    return ItemConflict(f"{kind.value}: item {Key.from_sort_bytes(key)} {text}")


def _range_of(key: bytes) -> bytes:
    """Return the name of the lock that covers a key."""
    if key[0] == Zone.FS:
        group = int.from_bytes(key[1:9], "big") // LOCK_GROUP * LOCK_GROUP
        return key[:1] + group.to_bytes(8, "big") + bytes(18)
    found = lock_of(Key.from_sort_bytes(key))
    return key if found is None else found.start.sort_bytes
