"""Ordered map of the items that a mount has changed (spec 04 §8).

This is the reference for `item_map.pyx`.  Keys are sort forms of 27 bytes.  A lock
is named by the first key of its range, and the ranges do not overlap.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Container, Iterator
from dataclasses import dataclass
from itertools import islice, takewhile

from scoutfs.format.keys import FsType
from scoutfs.metadata.item_columns import Columns

ITEM_OVERHEAD = 88
"""Bytes that spec 04 §9.1 counts for each item in addition to its value."""
INODE_END = 9
"""Offset of the type in a key of zone FS, behind the inode number."""
CHUNK_MAX = 512
"""Maximum number of keys in a chunk."""

_INODE_SUFFIX = bytes([FsType.INODE]) + bytes(17)


@dataclass(slots=True)
class Item:
    """Changed item.

    lock: name of the lock that covers the key
    value: current value, empty for a deletion
    seq: version of the item
    is_deletion, is_delta: kind of the item
    persistent: a tree may hold an item with the key, so that removing it takes a deletion item
    only_in: number of the mount's log tree that alone may hold the item, which can be removed there; 0 for any tree
    dirty: the item is not committed
    is_complete: the item is an inode, and the map has all items of this inode
    """

    lock: bytes
    value: bytes = b""
    seq: int = 0
    is_deletion: bool = False
    is_delta: bool = False
    persistent: bool = False
    only_in: int = 0
    dirty: bool = False
    is_complete: bool = False


class ChangedItems:
    """Changed items by key: dirty ones, and committed ones until they are dropped.

    Not thread-safe, except that `is_dirty` and `is_inode_dirty` may be called while another thread changes the map.
    """

    def __init__(self) -> None:
        self.dirty_count = 0
        """Number of dirty items."""
        self.dirty_bytes = 0
        """Estimated size of the dirty items in a tree."""
        self._items: dict[bytes, Item] = {}
        self._keys = _SortedKeys([])
        self._dirty = defaultdict[bytes, set[bytes]](set)
        """Keys of the dirty items by lock."""
        self._unlogged: set[bytes] = set()
        """Keys of the items that were put since the last commit or call of `take_unlogged`."""
        self._being_logged: set[bytes] = set()
        """Keys that `take_unlogged` has returned since the last commit or call of `mark_logged`."""

    def __len__(self) -> int:
        return len(self._items)

    def get(self, key: bytes) -> Item | None:
        """Return the item with a key, None if there is none.  It is read-only, and valid until the next change."""
        return self._items.get(key)

    def between(self, first: bytes, last: bytes, limit: int) -> list[bytes]:
        """Return the first `limit` keys from `first` to `last`, both included."""
        return list(islice(takewhile(last.__ge__, self._keys.ascending(first)), limit))

    def is_complete(self, key: bytes) -> bool:
        """Return True if the map has all items of the inode that a key belongs to, so that no tree need be read."""
        inode = self._items.get(key[:INODE_END] + _INODE_SUFFIX)
        return inode is not None and inode.is_complete

    def put(
        self,
        lock: bytes,
        key: bytes,
        value: bytes,
        seq: int,
        *,
        persistent: bool = True,
        is_deletion: bool = False,
        is_delta: bool = False,
        is_new_inode: bool = False,
    ) -> None:
        """Add or replace an item, which is dirty then; see `Item` for the arguments.

        is_new_inode: the item creates an inode.  Inode numbers are used once, so no tree has any item of it.
        """
        item = self._items.get(key)
        if item is None:
            item = self._items[key] = Item(lock)
            self._keys.add(key)
        if item.dirty:
            self.dirty_bytes += len(value) - len(item.value)
        else:
            item.dirty = True
            self.dirty_count += 1
            self.dirty_bytes += ITEM_OVERHEAD + len(value)
            self._dirty[lock].add(key)
        item.value, item.seq, item.persistent = value, seq, persistent
        item.is_deletion, item.is_delta = is_deletion, is_delta
        item.is_complete |= is_new_inode
        self._unlogged.add(key)

    def drop(self, key: bytes) -> None:
        """Drop an item without a deletion item.  Raises KeyError if there is none."""
        item = self._items.pop(key)
        self._keys.remove(key)
        self._unlogged.discard(key)
        self._being_logged.discard(key)
        if item.dirty:
            self.dirty_count -= 1
            self.dirty_bytes -= ITEM_OVERHEAD + len(item.value)
            self._dirty[item.lock].remove(key)

    def is_dirty(self, lock: bytes) -> bool:
        """Return True if there are dirty items under a lock."""
        return bool(self._dirty.get(lock))

    def is_inode_dirty(self, key: bytes) -> bool:
        """Return True if the inode that a key belongs to has dirty items from that key on."""
        dirty = (each for keys in self._dirty.values() for each in keys)
        return any(each >= key and each[:INODE_END] == key[:INODE_END] for each in dirty)

    def dirty_locks(self) -> list[bytes]:
        """Return the names of the locks with dirty items, sorted."""
        return sorted(lock for lock, keys in self._dirty.items() if keys)

    def dirty_items(self, log: int) -> tuple[Columns, Columns]:
        """Return the dirty items, sorted, for a commit to the mount's log tree with the number `log`.

        First those to insert, including deletions, then the deletions of items that only this log tree holds.
        """
        changed: Columns = ([], [], [], [])
        erased: Columns = ([], [], [], [])
        for lock in self.dirty_locks():
            for key in sorted(self._dirty[lock]):
                item = self._items[key]
                keys, seqs, flags, values = erased if item.is_deletion and item.only_in == log else changed
                keys.append(key)
                seqs.append(item.seq)
                flags.append(int(item.is_deletion))
                values.append(item.value)
        return changed, erased

    def mark_committed(self, log: int, revived: Container[bytes]) -> None:
        """Mark all items as committed, and drop the deltas; see `ItemCache.committed` for the arguments."""
        for keys in self._dirty.values():
            for key in keys:
                item = self._items[key]
                if not item.persistent and key not in revived:
                    item.only_in = log
                item.dirty, item.persistent = False, True
                if item.is_delta:
                    self.drop(key)
        self._dirty.clear()
        self._unlogged.clear()
        self._being_logged.clear()
        self.dirty_count = self.dirty_bytes = 0

    def take_unlogged(self, limit: int) -> Columns | None:
        """Return the items for a record of the intent log, or None if there are more than `limit`."""
        if len(self._unlogged) > limit:
            return None
        taken, self._unlogged = self._unlogged, set()
        self._being_logged |= taken
        for key in taken:
            self._items[key].persistent = True
        return self._columns(taken)

    def mark_logged(self) -> None:
        """Record that the items from `take_unlogged` are durable."""
        self._being_logged.clear()

    def unsynced_items(self) -> Columns:
        """Return the items that are neither committed nor durable in the intent log."""
        return self._columns(self._unlogged | self._being_logged)

    def is_inode_unsynced(self, key: bytes) -> bool:
        """Return True if the inode that a key belongs to has unsynced items from that key on."""
        unsynced = (each for keys in (self._unlogged, self._being_logged) for each in keys)
        return any(each >= key and each[:INODE_END] == key[:INODE_END] for each in unsynced)

    def _columns(self, keys: set[bytes]) -> Columns:
        items = [self._items[key] for key in sorted(keys)]
        flags = [int(item.is_deletion) for item in items]
        return sorted(keys), [item.seq for item in items], flags, [item.value for item in items]

    def drop_committed(self) -> None:
        """Drop all items that are not dirty."""
        if len(self) == self.dirty_count:
            return
        self._items = {key: item for key, item in self._items.items() if item.dirty}
        self._keys = _SortedKeys(sorted(self._items))
        for item in self._items.values():
            # an inode that was never committed has only dirty items
            item.is_complete &= not item.persistent

    def drop_under(self, lock: bytes) -> None:
        """Drop all items under a lock."""
        for key in list(takewhile(lambda key: self._items[key].lock == lock, self._keys.ascending(lock))):
            self.drop(key)


class _SortedKeys:
    """Different keys in ascending order.  They are in chunks, because an insertion into one list moves half of it.

    keys: keys to begin with, sorted
    """

    __slots__ = ("chunks", "lasts")

    def __init__(self, keys: list[bytes]) -> None:
        self.chunks = [keys[start : start + CHUNK_MAX] for start in range(0, len(keys), CHUNK_MAX)]
        self.lasts = [chunk[-1] for chunk in self.chunks]
        """Last key of each chunk."""

    def add(self, key: bytes) -> None:
        """Add a key, which must not be there yet."""
        chunks, lasts = self.chunks, self.lasts
        if not lasts:
            chunks.append([key])
            lasts.append(key)
            return
        at = len(lasts) - 1
        if key > lasts[at]:
            chunk = chunks[at]
            chunk.append(key)
            lasts[at] = key
        else:
            at = bisect_left(lasts, key)
            chunk = chunks[at]
            chunk.insert(bisect_left(chunk, key), key)
        if len(chunk) > CHUNK_MAX:
            half = CHUNK_MAX // 2
            chunks.insert(at, chunk[:half])
            lasts.insert(at, chunk[half - 1])
            del chunk[:half]

    def remove(self, key: bytes) -> None:
        """Remove a key, which must be there."""
        at = bisect_left(self.lasts, key)
        chunk = self.chunks[at]
        del chunk[bisect_left(chunk, key)]
        if chunk:
            self.lasts[at] = chunk[-1]
        else:
            del self.chunks[at], self.lasts[at]

    def ascending(self, first: bytes) -> Iterator[bytes]:
        """Yield the keys from `first` on; none may be added or removed meanwhile."""
        for at in range(bisect_left(self.lasts, first), len(self.lasts)):
            chunk = self.chunks[at]
            for index in range(bisect_left(chunk, first), len(chunk)):
                yield chunk[index]
