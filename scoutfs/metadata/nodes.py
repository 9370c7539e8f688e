"""Mutable B-tree blocks, which are kept in decoded form and only encoded when they are written (spec 04 §3, §4)."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Self

from scoutfs.format.block import Magic, Ref
from scoutfs.format.btree import ITEM_SIZE, MAX_VALUE_SIZE, item_bytes
from scoutfs.format.btree_build import LEAF_SPACE, PARENT_ITEM_SIZE, PARENT_SPACE, build_leaf, build_parent
from scoutfs.format.btree_columns import NO_ITEMS, Leaf, Parent, as_list
from scoutfs.metadata.blocks import leaf_cost, parent_cost
from scoutfs.metadata.item_columns import Columns, merge_columns

LOW_WATER_MARK = PARENT_SPACE // 4
"""Total item size (16,372 bytes) below which a block other than the root is joined with a neighbour."""

ITEM_BYTES = tuple(map(item_bytes, range(MAX_VALUE_SIZE + 1))).__getitem__
"""Function that maps the length of a value to the item's size in a leaf: a faster, table-based `item_bytes`."""


class BtreeNode:
    """Mutable B-tree block, with its sorted items stored as parallel lists.

    `total` is the size of the items in bytes.  It may temporarily exceed `space`, the capacity of a block, until the
    caller splits the block.
    """

    __slots__ = ("columns", "keys", "total")

    magic = Magic.BTREE
    space: int
    low_water_mark = LOW_WATER_MARK

    def __init__(self, columns: tuple[list[Any], ...], total: int) -> None:
        self.columns = columns
        self.keys: list[bytes] = columns[0]
        self.total = total

    def sizes(self, start: int, end: int) -> Sequence[int]:
        """Return the size in bytes of each item in the index range [start, end)."""
        raise NotImplementedError

    def move_first(self, amount: int, target: Self) -> None:
        """Move at least `amount` bytes of items from the start of this block to the end of `target`."""
        count, moved = _count(self.sizes(0, len(self.keys)), amount)
        self._move(0, count, target, len(target.keys), moved)

    def move_last(self, amount: int, target: Self) -> None:
        """Move at least `amount` bytes of items from the end of this block to the start of `target`."""
        end = len(self.keys)
        count, moved = _count(reversed(self.sizes(0, end)), amount)
        self._move(end - count, end, target, 0, moved)

    def _move(self, start: int, end: int, target: Self, at: int, moved: int) -> None:
        for column, others in zip(self.columns, target.columns):
            others[at:at] = column[start:end]
            del column[start:end]
        self.total -= moved
        target.total += moved


class LeafNode(BtreeNode):
    """Mutable copy of a B-tree leaf."""

    __slots__ = ("block", "flags", "items", "seqs", "values")

    space = LEAF_SPACE

    def __init__(self, leaf: Leaf = NO_ITEMS) -> None:
        columns: Columns = as_list(leaf.keys[:]), as_list(leaf.seqs[:]), as_list(leaf.flags[:]), as_list(leaf.values[:])
        total = sum(map(ITEM_BYTES, map(len, columns[3]))) if leaf.total is None else leaf.total
        self._take(columns, total)

    def _take(self, columns: Columns, total: int) -> None:
        """Replace all items with `columns`, taking ownership of the lists without copying them."""
        super().__init__(columns, total)
        self.items = columns
        self.keys, self.seqs, self.flags, self.values = columns
        self.block = Leaf(*columns)
        """Live view of the items as a `Leaf`, for readers."""

    def part(self, start: int, end: int, total: int) -> LeafNode:
        """Return a new leaf with the items in the index range [start, end), whose size is `total` bytes."""
        part = LeafNode.__new__(LeafNode)
        columns = (self.keys[start:end], self.seqs[start:end], self.flags[start:end], self.values[start:end])
        part._take(columns, total)
        return part

    def sizes(self, start: int, end: int) -> Sequence[int]:
        """Return the size in bytes of each item in the index range [start, end)."""
        return list(map(ITEM_BYTES, map(len, self.values[start:end])))

    def merged(
        self, items: Columns, add: Callable[[bytes, bytes, bytes], bytes], *, applies: bool
    ) -> tuple[LeafNode, list[bytes]]:
        """Return a new leaf with `items` merged in, and the keys that replaced deletion items; see `merge_columns`."""
        columns, total, revived = merge_columns(self.items, items, self.total, applies, add)
        node = LeafNode.__new__(LeafNode)
        node._take(columns, total)
        return node, revived

    def assign(self, other: LeafNode) -> None:
        """Take over the items of another leaf, which must not be used afterwards."""
        self._take(other.items, other.total)

    def find(self, key: bytes) -> int | None:
        """Return the index of the item with this key, or None if it does not exist."""
        index = bisect_left(self.keys, key)
        return index if index < len(self.keys) and self.keys[index] == key else None

    def insert(self, index: int, key: bytes, seq: int, flags: int, value: bytes) -> None:
        """Insert an item before the one at `index`."""
        self.keys.insert(index, key)
        self.seqs.insert(index, seq)
        self.flags.insert(index, flags)
        self.values.insert(index, value)
        self.total += item_bytes(len(value))

    def set(self, index: int, seq: int, flags: int, value: bytes) -> None:
        """Replace the seq, flags and value of the item at `index`."""
        self.total += item_bytes(len(value)) - item_bytes(len(self.values[index]))
        self.seqs[index] = seq
        self.flags[index] = flags
        self.values[index] = value

    def delete(self, index: int) -> None:
        """Delete the item at `index`."""
        self.total -= item_bytes(len(self.values[index]))
        for column in self.columns:
            del column[index]

    def encode(self, fsid: int, ref: Ref) -> bytes:
        """Return the encoded 64 KiB block, including its header and checksum."""
        return build_leaf(fsid, ref, self.keys, self.seqs, self.flags, self.values)

    def clean(self) -> tuple[Leaf, int]:
        """Return (block, memory cost in bytes) for a reader's cache.  The leaf must not be modified afterwards."""
        return self._counted(), leaf_cost(len(self.keys), self.total - ITEM_SIZE * len(self.keys))

    def _counted(self) -> Leaf:
        return Leaf(self.keys, self.seqs, self.flags, self.values, total=self.total)


class ParentNode(BtreeNode):
    """Mutable copy of a B-tree parent (interior) block."""

    __slots__ = ("block", "level", "refs")

    space = PARENT_SPACE

    def __init__(self, parent: Parent) -> None:
        columns = (list(parent.keys), list(parent.refs))
        super().__init__(columns, PARENT_ITEM_SIZE * len(parent.keys))
        self.level = parent.level
        self.refs: list[Ref] = columns[1]
        self.block = Parent(self.level, self.keys, self.refs)
        """Live view of the children as a `Parent`, for readers."""

    @property
    def room(self) -> int:
        """Number of children that can be added."""
        return (self.space - self.total) // PARENT_ITEM_SIZE

    def sizes(self, start: int, end: int) -> Sequence[int]:
        """Return the size in bytes of each item in the index range [start, end)."""
        return [PARENT_ITEM_SIZE] * (end - start)

    def insert(self, index: int, keys: Sequence[bytes], refs: Sequence[Ref]) -> None:
        """Insert children before the one at `index`."""
        self.keys[index:index] = keys
        self.refs[index:index] = refs
        self.total += PARENT_ITEM_SIZE * len(keys)

    def delete(self, index: int) -> None:
        """Delete the child at `index`."""
        del self.keys[index]
        del self.refs[index]
        self.total -= PARENT_ITEM_SIZE

    def encode(self, fsid: int, ref: Ref) -> bytes:
        """Return the encoded 64 KiB block, including its header and checksum."""
        return build_parent(fsid, ref, self.level, self.keys, self.refs)

    def clean(self) -> tuple[Parent, int]:
        """Return (block, memory cost in bytes) for a reader's cache.  The block must not be modified afterwards."""
        return self.block, parent_cost(len(self.keys))


def _count(sizes: Iterable[int], amount: int) -> tuple[int, int]:
    """Return (item count, total bytes) of the shortest prefix of `sizes` that adds up to at least `amount` bytes."""
    count = 0
    moved = 0
    for size in sizes:
        if moved >= amount:
            break
        count += 1
        moved += size
    return count, moved
