"""Write access to B-trees, either one item at a time or for sorted lists of items, leaf by leaf (spec 04 §4, §5).

Keys are in their 27-byte sort form.  Before it changes any item, an operation makes every block on the path dirty and
allocates all the blocks that it needs, so an error leaves the items unchanged.  The exception is an operation that
spans several leaves, which keeps the changes to the leaves that it has already completed.
"""

import errno
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import Ref
from scoutfs.format.btree import ITEM_SIZE, MAX_HEIGHT, MAX_VALUE_SIZE, item_bytes
from scoutfs.format.btree_build import PARENT_ITEM_SIZE
from scoutfs.format.btree_columns import Leaf, Parent, as_list
from scoutfs.format.keys import Key
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, NO_ROOT, Btree, Root, after
from scoutfs.metadata.item_columns import Columns, fitting, is_ascending, longest, shares
from scoutfs.metadata.nodes import BtreeNode, LeafNode, ParentNode
from scoutfs.metadata.totals import add_deltas
from scoutfs.metadata.writer import BlockAllocator, BlockWriter

PIECES_MAX = 4
"""Maximum number of leaves into which one merge step may split a leaf.  This bounds the blocks that a step needs."""


class ItemExists(ScoutfsError):
    """Error for inserting an item whose key already exists (EEXIST)."""

    def __init__(self, key: bytes) -> None:
        super().__init__(f"item {Key.from_sort_bytes(key)} exists", errno.EEXIST)


class NoItem(ScoutfsError):
    """Error for changing or deleting an item that does not exist (ENOENT)."""

    def __init__(self, key: bytes) -> None:
        super().__init__(f"item {Key.from_sort_bytes(key)} does not exist", errno.ENOENT)


@dataclass(slots=True)
class _Place:
    """Dirty leaf with its position in the tree.

    parent: the leaf's parent, or None if the leaf is the root
    index: index of the leaf in its parent
    last: last key that the leaf covers
    """

    ref: Ref
    leaf: LeafNode
    parent: ParentNode | None
    index: int
    last: bytes


class BtreeWriter(Btree):
    """Mutable B-tree, whose `root` always reflects its current state.

    The methods inherited from `Btree` see all changes, but the tree must not be changed while one of their iterators is
    in use.  Every method may raise errors from `writer` and `allocator`.

    writer: holds the dirty blocks
    allocator: allocates and frees block numbers
    """

    def __init__(self, writer: BlockWriter, allocator: BlockAllocator, root: Root = NO_ROOT) -> None:
        super().__init__(writer, root)
        self.writer = writer
        self.allocator = allocator

    def insert(self, key: bytes, value: bytes, seq: int = 0, flags: int = 0) -> None:
        """Insert a new item.  Raises ItemExists if the key is already present."""
        if self.lookup(key) is not None:
            raise ItemExists(key)
        self._put(key, value, seq, flags)

    def update(self, key: bytes, value: bytes) -> None:
        """Replace the value of an item, keeping its seq and flags.  Raises NoItem if it does not exist."""
        found = self.lookup(key)
        if found is None:
            raise NoItem(key)
        self._put(key, value, found.seq, found.flags)

    def force(self, key: bytes, value: bytes) -> None:
        """Insert an item, or replace its value if it already exists."""
        found = self.lookup(key)
        if found is None:
            self._put(key, value, 0, 0)
        else:
            self._put(key, value, found.seq, found.flags)

    def delete(self, key: bytes) -> None:
        """Delete an item.  Raises NoItem if it does not exist."""
        if self.lookup(key) is None:
            raise NoItem(key)
        place = self._walk(key, join=True)
        index = place.leaf.find(key)
        assert index is not None
        if place.parent is None and len(place.leaf.keys) == 1:
            self._free_root(place.ref)
        else:
            place.leaf.delete(index)

    def dirty(self, key: bytes) -> None:
        """Make the path to an item dirty, so that a later update of the same size cannot fail.  Raises NoItem."""
        if self.lookup(key) is None:
            raise NoItem(key)
        self._walk(key)

    def insert_list(self, items: Leaf, revived: set[bytes] | None = None) -> None:
        """Insert or overwrite the items that a client's transaction has changed.

        Deltas are added to any existing delta with the same key.  The item is kept even if the sum is zero.

        items: items with strictly ascending keys
        revived: receives the keys of items that replace deletion items, even if an error is raised
        """
        columns = _checked(items)
        replaced = set[bytes]() if revived is None else revived
        start = 0
        while start < len(items.keys):
            start = self._apply(columns, start, ParentNode.space // PARENT_ITEM_SIZE, replaced)

    def merge_list(
        self, items: Leaf, may_continue: Callable[[], bool] = lambda: True, *, keeps_root: bool = False
    ) -> int:
        """Merge items from log trees into this tree, and return the number of items that were applied.

        A deletion item removes the existing item.  Deltas are added to any existing delta with the same key, and the
        item is removed if the sum is zero (spec 04 §12.5).

        items: items with strictly ascending keys
        may_continue: called before each leaf; the merge stops if it returns False
        keeps_root: True to never split the root; `may_continue` must then ensure that it has room for another child
        """
        columns = _checked(items)
        start = 0
        while start < len(items.keys) and may_continue():
            key = items.keys[start]
            start = self._apply(columns, start, PIECES_MAX, None, keeps_root)
            self._join_above(key)
        return start

    def rebalance(self, key: bytes) -> None:
        """Split full parents on the path to `key`, and join underfull ones.

        Afterwards, `merge` can again merge items into the subtree at `key`.
        """
        self._join_above(key)
        if self.root.height:
            self._walk(key, split=True, join=True)

    def parent_range(self, key: bytes) -> tuple[bytes, bytes]:
        """Return (first key, last key) of the range that the level 1 parent on the path to `key` covers."""
        first, last = FIRST_KEY, LAST_KEY
        ref = self.root.ref
        for level in range(self.root.height - 1, 1, -1):
            parent = self._parent(ref, level)
            index = self._child(parent, key, ref)
            if index:
                first = max(first, after(parent.keys[index - 1]))
            last = min(last, parent.keys[index])
            ref = parent.refs[index]
        return first, last

    def subtree(self, key: bytes) -> Root:
        """Return the root of the height 2 subtree that contains `key`, or of the whole tree if it is not taller."""
        ref = self.root.ref
        if self.root.height <= 2:
            return self.root
        for level in range(self.root.height - 1, 1, -1):
            parent = self._parent(ref, level)
            ref = parent.refs[self._child(parent, key, ref)]
        return Root(ref, 2)

    def set_subtree(self, key: bytes, subtree: Root) -> None:
        """Replace the subtree that contains `key`, without freeing the blocks of the old subtree.

        Raises ScoutfsError if `subtree` does not have height 2.
        """
        if self.root.height <= 2:
            self.root = subtree
            return
        if subtree.height != 2:
            raise ScoutfsError(f"a subtree of height {subtree.height}, expected 2")
        parent, index = self._dirty_parents(key, lowest=2)
        parent.refs[index] = subtree.ref

    def _put(self, key: bytes, value: bytes, seq: int, flags: int) -> None:
        """Add or replace an item."""
        item = Leaf([key], [seq], [flags], [value])
        _checked(item)
        if not self.root.height:
            self._create_root(LeafNode(item))
            return
        leaf = self._walk(key).leaf
        index = leaf.find(key)
        growth = item_bytes(len(value)) - (0 if index is None else item_bytes(len(leaf.values[index])))
        if leaf.total + growth > leaf.space:
            leaf = self._walk(key, split=True, room=growth).leaf
        index = bisect_left(leaf.keys, key)
        if index < len(leaf.keys) and leaf.keys[index] == key:
            leaf.set(index, seq, flags, value)
        else:
            leaf.insert(index, key, seq, flags, value)

    def _apply(
        self, items: Columns, start: int, pieces_max: int, revived: set[bytes] | None, keeps_root: bool = False
    ) -> int:
        """Apply `items[start:]` to the leaf that covers `items[start]`, splitting the leaf if necessary.

        Returns the index of the first item that was not applied, because it belongs in another leaf or would split
        this leaf into more than `pieces_max` leaves.

        revived: see `_changed`
        """
        keys = items[0]
        if self.root.height == 0:
            stop = _limit(items, start, len(keys), pieces_max - 1)
            changed = self._changed(LeafNode(), items, start, stop, revived)
            if changed.keys:
                self._create_root(changed)
            return stop
        place = self._walk(keys[start])
        leaf = place.leaf
        stop = _limit(items, start, bisect_right(keys, place.last, start), pieces_max - 1)
        changed = self._changed(leaf, items, start, stop, revived)
        if place.parent is None and not changed.keys:
            self._free_root(place.ref)
        elif changed.total <= changed.space:
            leaf.assign(changed)
        elif stop == start + 1:
            room = changed.total - leaf.total
            leaf = self._walk(keys[start], split=True, room=room, keeps_root=keeps_root).leaf
            leaf.assign(self._changed(leaf, items, start, stop, revived))
        else:
            place = self._walk(keys[start], split=True, keeps_root=keeps_root)
            if place.parent is not None:
                fitting_stop = _limit(items, start, stop, place.parent.room)
                if fitting_stop < stop:
                    stop = fitting_stop
                    changed = self._changed(leaf, items, start, stop, revived)
            self._split_leaf(place, changed)
        return stop

    def _changed(self, leaf: LeafNode, items: Columns, start: int, stop: int, revived: set[bytes] | None) -> LeafNode:
        """Return a new leaf that combines the items of `leaf` with `items[start:stop]`.

        revived: receives the keys of items that replace deletion items; None to apply deletions instead of storing them
        """
        columns = (items[0][start:stop], items[1][start:stop], items[2][start:stop], items[3][start:stop])
        changed, replaced = leaf.merged(columns, partial(add_deltas, self._path), applies=revived is None)
        if revived is not None:
            revived.update(replaced)
        return changed

    def _create_root(self, leaf: LeafNode) -> None:
        """Populate an empty tree with the items of `leaf`, which may need several leaf blocks and a parent."""
        pieces = _pieces(leaf)
        blknos = self.allocator.exchange(len(pieces) + (len(pieces) > 1))
        keys = [piece.keys[-1] for piece in pieces]
        refs = [self.writer.add(blknos.pop(), piece) for piece in pieces]
        if len(refs) == 1:
            self.root = Root(refs[0], 1)
        else:
            parent = ParentNode(Parent(1, [*keys[:-1], LAST_KEY], refs))
            self.root = Root(self.writer.add(blknos.pop(), parent), 2)

    def _split_leaf(self, place: _Place, changed: LeafNode) -> None:
        """Replace a leaf's items with those of the overfull leaf `changed`, adding leaves to its left as needed."""
        pieces = _pieces(changed)
        parent = place.parent
        index = place.index
        blknos = self.allocator.exchange(len(pieces) - (parent is not None))
        if parent is None:
            parent = ParentNode(Parent(1, [LAST_KEY], [place.ref]))
            self.root = Root(self.writer.add(blknos.pop(), parent), 2)
            index = 0
        place.leaf.assign(pieces.pop())
        keys = [piece.keys[-1] for piece in pieces]
        parent.insert(index, keys, [self.writer.add(blknos.pop(), piece) for piece in pieces])

    @property
    def _path(self) -> str:
        return self.writer.reader.device.path

    def _free_root(self, ref: Ref) -> None:
        self.allocator.exchange(0, [ref.blkno])
        self.writer.drop(ref.blkno)
        self.root = NO_ROOT

    def _join_above(self, key: bytes) -> None:
        """Join underfull blocks on the path to `key`.  If no items remain, all of the tree's blocks are freed."""
        while self.root.height > 1 and self._descend(key, room=0, split=False, join=True, keeps_root=False) is None:
            pass

    def _walk(
        self, key: bytes, *, room: int = 0, split: bool = False, join: bool = False, keeps_root: bool = False
    ) -> _Place:
        """Make the path to the leaf for `key` dirty, and return that leaf.  The tree must not be empty.

        room: number of free bytes that the leaf needs; only used with `split`
        split: True to split blocks until the leaf has `room` and every parent has room for another child
        join: True to join underfull blocks with a neighbour
        keeps_root: True to never split a root that is a parent; it must already have room for another child
        """
        while True:
            place = self._descend(key, room, split, join, keeps_root)
            if place is not None:
                return place

    def _descend(self, key: bytes, room: int, split: bool, join: bool, keeps_root: bool) -> _Place | None:
        """Walk from the root to a leaf once.

        Return None if a split or join changed the path, so the walk must restart.
        """
        height = self._height()
        parent = None
        index = 0
        last = LAST_KEY
        ref = self.root.ref
        for level in range(height - 1, -1, -1):
            ref, node = self._dirty(ref, level, parent, index)
            is_kept = keeps_root and parent is None and level > 0
            needed = PARENT_ITEM_SIZE if level else room
            if split and not is_kept and node.total + needed > node.space:
                self._split(ref, node, parent, index)
                return None
            if join and parent is not None and node.total < node.low_water_mark and len(parent.keys) > 1:
                self._join(ref, node, parent, index)
                return None
            if isinstance(node, ParentNode):
                index = self._child(node.block, key, ref)
                last = min(last, node.keys[index])
                parent = node
                ref = node.refs[index]
        assert isinstance(node, LeafNode)
        return _Place(ref, node, parent, index, last)

    def _dirty_parents(self, key: bytes, lowest: int) -> tuple[ParentNode, int]:
        """Make the path to `key` dirty, from the root down to level `lowest`.

        Returns the parent block at that level, and the index of the child that covers `key`.
        """
        parent = None
        index = 0
        ref = self.root.ref
        for level in range(self._height() - 1, lowest - 1, -1):
            ref, node = self._dirty(ref, level, parent, index)
            assert isinstance(node, ParentNode)
            index = self._child(node.block, key, ref)
            parent = node
            ref = node.refs[index]
        assert parent is not None
        return parent, index

    def _height(self) -> int:
        if not 0 < self.root.height <= MAX_HEIGHT:
            text = f"tree height is {self.root.height}, expected 1 to {MAX_HEIGHT}"
            raise DamagedBlock(f"{self.writer.name(self.root.ref)}: {text}")
        return self.root.height

    def _dirty(self, ref: Ref, level: int, parent: ParentNode | None, index: int) -> tuple[Ref, BtreeNode]:
        """Make a block dirty, and update the reference to it in `parent`, or in the root if `parent` is None."""
        node: LeafNode | ParentNode = self.writer.parent(ref, level) if level else self.writer.leaf(ref)
        new = self.writer.replace(ref, node, self.allocator)
        if parent is None:
            self.root = Root(new, self.root.height)
        else:
            parent.refs[index] = new
        return new, node

    def _parent(self, ref: Ref, level: int) -> Parent:
        block = self.writer.btree_block(ref, level)
        assert isinstance(block, Parent)
        return block

    def _child(self, parent: Parent, key: bytes, ref: Ref) -> int:
        index = bisect_left(parent.keys, key)
        if index == len(parent.keys):
            raise DamagedBlock(f"{self.writer.name(ref)}: no child for keys from {Key.from_sort_bytes(key)} on")
        return index

    def _split(self, ref: Ref, node: BtreeNode, parent: ParentNode | None, index: int) -> None:
        """Move the first half of a block into a new left sibling.  Splitting the root adds a new root above it."""
        blknos = self.allocator.exchange(1 if parent is not None else 2)
        left: LeafNode | ParentNode
        left = ParentNode(Parent(node.level, [], [])) if isinstance(node, ParentNode) else LeafNode()
        node.move_first(node.total // 2, left)
        if parent is None:
            height = self.root.height
            parent = ParentNode(Parent(height, [LAST_KEY], [ref]))
            self.root = Root(self.writer.add(blknos.pop(), parent), height + 1)
        parent.insert(index, [left.keys[-1]], [self.writer.add(blknos.pop(), left)])

    def _join(self, ref: Ref, node: BtreeNode, parent: ParentNode, index: int) -> None:
        """Refill an underfull block from its left neighbour, or from its right neighbour if it is the first child.

        A neighbour that becomes empty is freed.
        """
        on_left = index > 0
        other_index = index - 1 if on_left else 1
        level = node.level if isinstance(node, ParentNode) else 0
        other_ref, other = self._dirty(parent.refs[other_index], level, parent, other_index)
        whole = other.total <= 2 * node.low_water_mark  # take all of the neighbour's items
        ends_parent = whole and len(parent.keys) == 2 and self.root.height == level + 2  # the root has one child left
        ends_tree = ends_parent and not node.keys and not other.keys  # no items remain at all
        if whole:
            freed = [other_ref.blkno]
            if ends_parent:
                freed.append(self.root.ref.blkno)
            if ends_tree:
                freed.append(ref.blkno)
            self.allocator.exchange(0, freed)
            self.writer.drop(*freed)
        if ends_tree:
            self.root = NO_ROOT
            return
        amount = other.total if whole else node.low_water_mark
        if on_left:
            other.move_last(amount, node)
            if not whole:
                parent.keys[other_index] = other.keys[-1]
        else:
            other.move_first(amount, node)
            # A parent's last key must stay equal to the key under which its own parent refers to it.
            ends = whole and (len(parent.keys) == 2 or not node.keys)
            parent.keys[0] = parent.keys[1] if ends else node.keys[-1]
        if whole:
            parent.delete(other_index)
        if ends_parent:
            self.root = Root(ref, self.root.height - 1)


def _checked(items: Leaf) -> Columns:
    """Return the items as columns of lists.  Raises ScoutfsError if a value is too large or the keys are unsorted."""
    keys, values = as_list(items.keys), as_list(items.values)
    size = longest(values)
    if size > MAX_VALUE_SIZE:
        raise ScoutfsError(f"value of {size} bytes, the maximum is {MAX_VALUE_SIZE}")
    if not is_ascending(keys):
        raise ScoutfsError("items are not sorted by key")
    return keys, as_list(items.seqs), as_list(items.flags), values


def _limit(items: Columns, start: int, stop: int, room: int) -> int:
    """Return the index, at most `stop`, up to which the items from `start` fit into one leaf plus `room` new leaves.

    Each new leaf is assumed to be only half full, so that the result holds for items of any size.
    """
    size = room * LeafNode.space // 2
    if (stop - start) * item_bytes(MAX_VALUE_SIZE) <= size:
        return max(stop, start + 1)
    values = items[3][start : min(stop, start + size // ITEM_SIZE + 1)]
    return start + max(fitting(values, size), 1)


def _pieces(leaf: LeafNode) -> list[LeafNode]:
    """Split an overfull leaf into leaves of about equal size."""
    if leaf.total <= leaf.space:
        return [leaf]
    usable_space = leaf.space - item_bytes(longest(leaf.values))
    count = -(-leaf.total // usable_space)  # rounded up
    pieces: list[LeafNode] = []
    start = 0
    for stop, total in shares(leaf.values, leaf.total, count):
        pieces.append(leaf.part(start, stop, total))
        start = stop
    return pieces
