"""Ordered map of the items that a mount has changed (spec 04 §8).

Keys are sort forms of 27 bytes.  A lock is named by the first key of its range, and the ranges do not overlap.
"""

from collections.abc import Container

from scoutfs.metadata.item_columns import Columns

class Item:
    """Copy of a changed item.

    lock: name of the lock that covers the key
    value: current value, empty for a deletion
    seq: version of the item
    persistent: a tree may hold an item with the key, so that removing it takes a deletion item
    only_in: number of the mount's log tree that alone may hold the item, which can be removed there; 0 for any tree
    dirty: the item is not committed
    is_complete: the item is an inode, and the map has all items of this inode
    """

    key: bytes
    lock: bytes
    value: bytes
    seq: int
    only_in: int
    is_deletion: bool
    is_delta: bool
    persistent: bool
    dirty: bool
    is_complete: bool

class ChangedItems:
    """Changed items by key: dirty ones, and committed ones until they are dropped.

    dirty_count, dirty_bytes: number of dirty items, and their estimated size in a tree
    """

    dirty_count: int
    dirty_bytes: int

    def __len__(self) -> int: ...
    def get(self, key: bytes) -> Item | None: ...
    def first(self, first: bytes, last: bytes) -> Item | None: ...
    def between(self, first: bytes, last: bytes, limit: int) -> list[bytes]:
        """Return the first `limit` keys from `first` to `last`, both included."""

    def is_complete(self, key: bytes) -> bool:
        """Return True if the map has all items of the inode that a key belongs to, so that no tree need be read."""

    def put(
        self,
        lock: bytes,
        key: bytes,
        value: bytes,
        seq: int,
        persistent: bool = True,
        is_new_inode: bool = False,
        is_deletion: bool = False,
        is_delta: bool = False,
    ) -> None:
        """Add or replace an item, which is dirty then."""

    def drop(self, key: bytes) -> None:
        """Drop an item without a deletion item.  Raises KeyError if there is none."""

    def is_dirty(self, lock: bytes) -> bool: ...
    def is_inode_dirty(self, key: bytes) -> bool:
        """Return True if the inode of `key` has a dirty item from that key on."""

    def dirty_locks(self) -> list[bytes]: ...
    def dirty_items(self, log: int) -> tuple[Columns, Columns]:
        """Return the dirty items, sorted, for a commit to the mount's log tree with the number `log`.

        First those to insert, including deletions, then the deletions of items that only this log tree holds.
        """

    def mark_committed(self, log: int, revived: Container[bytes]) -> None:
        """Mark all items as committed, and drop the deltas; see `ItemCache.committed` for the arguments."""

    def drop_committed(self) -> None: ...
    def drop_under(self, lock: bytes) -> None: ...
