"""Ordered map of the items that a node has changed (spec 04 §8).

Keys are in their 27-byte sort form.  A lock is named after the first key in its range, and lock ranges do not overlap.
"""

from collections.abc import Container

from scoutfs.metadata.item_columns import Columns

class Item:
    """Copy of a changed item.

    lock: name of the lock that covers the key
    value: current value, empty for a deletion
    seq: version of the item
    persistent: True if a B-tree or the intent log may contain the key, so that removing it requires a deletion item
    only_in: number of this node's log tree if no other tree can contain the item, otherwise 0
    dirty: True if the item is not committed yet
    is_complete: True if this is an inode item and the map contains all items of that inode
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
    """Sorted map of changed items: dirty ones, received ones, and committed ones that have not been dropped yet.

    dirty_count: number of dirty items
    dirty_bytes: estimated number of bytes that they will take up in a B-tree
    received_count: number of items from `put_received` that have not changed since
    """

    dirty_count: int
    dirty_bytes: int
    received_count: int

    def __len__(self) -> int: ...
    def get(self, key: bytes) -> Item | None: ...
    def first(self, first: bytes, last: bytes) -> Item | None: ...
    def between(self, first: bytes, last: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` keys from `first` to `last` inclusive, in ascending order."""

    def is_complete(self, key: bytes) -> bool:
        """Return True if the map has all items of the inode that `key` belongs to, so no B-tree has to be read."""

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
        """Add or replace an item, and mark it dirty."""

    def put_received(self, lock: bytes, key: bytes, value: bytes, seq: int, is_deletion: bool) -> None:
        """Add an uncommitted item of another node.  It is not dirty, and `drop_committed` keeps it."""

    def drop(self, key: bytes) -> None:
        """Remove an item from the map without leaving a deletion item.  Raises KeyError if it does not exist."""

    def is_dirty(self, lock: bytes) -> bool: ...
    def is_inode_dirty(self, key: bytes) -> bool:
        """Return True if the inode that `key` belongs to has a dirty item at or after `key`."""

    def first_dirty(self, key: bytes) -> bytes | None:
        """Return the key of the first dirty item at or after `key`, or None."""

    def dirty_locks(self) -> list[bytes]: ...
    def dirty_between(self, first: bytes, last: bytes, limit: int) -> Columns | None:
        """Return the sorted dirty items from `first` to `last` inclusive, or None if there are more than `limit`."""

    def dirty_items(self, log: int) -> tuple[Columns, Columns]:
        """Return the sorted dirty items in two groups, for a commit to the log tree with the number `log`.

        The first group has the items to insert, including deletion items.  The second has the deleted items that exist
        only in this log tree, and can simply be removed from it.
        """

    def mark_committed(self, log: int, revived: Container[bytes]) -> None:
        """Mark all items as committed, and drop the deltas; see `ItemCache.committed` for the arguments."""

    def take_unlogged(self, limit: int) -> Columns | None:
        """Return the sorted items that have changed since the last call or commit, and make them persistent.

        Returns None, and changes nothing, if there are more than `limit`.
        """

    def mark_logged(self) -> None:
        """Record that the items from `take_unlogged` are on stable storage."""

    def unsynced_items(self) -> Columns:
        """Return the sorted dirty items whose current versions are not on stable storage in the intent log."""

    def is_inode_unsynced(self, key: bytes) -> bool:
        """Return True if the inode that `key` belongs to has one of the `unsynced_items` at or after `key`."""

    def drop_committed(self) -> None: ...
    def drop_under(self, lock: bytes) -> None: ...
