"""Read access to B-trees: point lookups, and range scans in either direction (spec 04 §3.6, §5).

Keys are in their 27-byte *sort form* (`Key.sort_bytes`), a byte string that sorts in key order.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Protocol

from scoutfs.format.block import NO_REF, Ref
from scoutfs.format.btree import MAX_HEIGHT
from scoutfs.format.btree_columns import NO_ITEMS, Leaf, Parent
from scoutfs.format.keys import SORT_SIZE, Key
from scoutfs.metadata.blocks import BlockReader, DamagedBlock
from scoutfs.storage.volume import Volume

FIRST_KEY = bytes(SORT_SIZE)
"""Sort form of the smallest key."""
LAST_KEY = b"\xff" * SORT_SIZE
"""Sort form of the largest key."""


class Root(NamedTuple):
    """Root of a B-tree; `height` is 0 for an empty tree."""

    ref: Ref = NO_REF
    height: int = 0

    @classmethod
    def of(cls, parsed: Any) -> Root:
        """Convert a parsed `scoutfs.format.btree.BtreeRoot`."""
        return cls(Ref(parsed.ref.blkno, parsed.ref.seq), parsed.height)

    def fields(self) -> dict[str, Any]:
        """Return the fields of a `scoutfs.format.btree.BtreeRoot`."""
        return {"ref": self.ref._asdict(), "height": self.height}


NO_ROOT = Root()
"""Root of an empty tree."""


class TreeItem(NamedTuple):
    """B-tree item: its key in sort form, its seq, its flags (`scoutfs.format.btree.ItemFlag`) and its value."""

    key: bytes
    seq: int
    flags: int
    value: bytes


class BtreeBlocks(Protocol):
    """Source of B-tree blocks: a `BlockReader`, or a `BlockWriter` that also has uncommitted blocks."""

    def name(self, ref: Ref) -> str:
        """Return a block's name for use in messages."""

    def btree_block(self, ref: Ref, level: int) -> Leaf | Parent:
        """Return the decoded block that `ref` refers to: a `Leaf` at level 0, otherwise a `Parent`."""


class CoveringLeaf(NamedTuple):
    """Leaf block together with the key range that it covers, from `first` to `last` inclusive.

    Callers must ignore any items in the leaf that lie outside this range.
    """

    leaf: Leaf
    first: bytes
    last: bytes

    def columns(self) -> tuple[Sequence[bytes], Sequence[int], Sequence[int], Sequence[bytes]]:
        """Return the keys, seqs, flags and values of the items in the range, as four parallel sequences."""
        leaf = self.leaf
        start, end = leaf.span(self.first, self.last)
        return leaf.keys[start:end], leaf.seqs[start:end], leaf.flags[start:end], leaf.values[start:end]


def after(key: bytes) -> bytes:
    """Return the key that immediately follows `key`, wrapping around from the largest key to the smallest."""
    number = (int.from_bytes(key, "big") + 1) & _ONES
    return number.to_bytes(SORT_SIZE, "big")


def before(key: bytes) -> bytes:
    """Return the key that immediately precedes `key`, wrapping around from the smallest key to the largest."""
    number = (int.from_bytes(key, "big") - 1) & _ONES
    return number.to_bytes(SORT_SIZE, "big")


_ONES = (1 << 8 * SORT_SIZE) - 1


class Btree:
    """Read-only view of the B-tree under `root`.

    Methods raise StaleBlockError if later commits have reused its blocks.  They may also raise DamagedBlock or
    DeviceError.
    """

    def __init__(self, blocks: BtreeBlocks, root: Root) -> None:
        self.blocks = blocks
        self.root = root

    def leaf(self, key: bytes) -> CoveringLeaf:
        """Return the leaf that covers `key`.  For an empty tree, return an empty leaf that covers all keys.

        The leaf's range is clipped to the ranges of all its ancestors.  A walk from leaf to leaf therefore always
        advances and terminates, even if corrupt blocks form a cycle.
        """
        ref, height = self.root
        if ref.blkno == 0:
            return _EMPTY
        if not 0 < height <= MAX_HEIGHT:
            text = f"tree height is {height}, expected 1 to {MAX_HEIGHT}"
            raise DamagedBlock(f"{self.blocks.name(ref)}: {text}")
        first, last = FIRST_KEY, LAST_KEY
        for level in range(height - 1, 0, -1):
            parent = self.blocks.btree_block(ref, level)
            assert isinstance(parent, Parent)
            index = bisect_left(parent.keys, key)
            if index == len(parent.keys):
                text = f"no child for keys from {Key.from_sort_bytes(key)} on"
                raise DamagedBlock(f"{self.blocks.name(ref)}: {text}")
            if index:
                first = max(first, after(parent.keys[index - 1]))
            last = min(last, parent.keys[index])
            ref = parent.refs[index]
        leaf = self.blocks.btree_block(ref, 0)
        assert isinstance(leaf, Leaf)
        return CoveringLeaf(leaf, first, last)

    def lookup(self, key: bytes) -> TreeItem | None:
        """Return the item with this key, even if it is a deletion item, or None if there is none."""
        leaf = self.leaf(key).leaf
        index = bisect_left(leaf.keys, key)
        if index == len(leaf.keys) or leaf.keys[index] != key:
            return None
        return TreeItem(key, leaf.seqs[index], leaf.flags[index], leaf.values[index])

    def next(self, key: bytes, last: bytes = LAST_KEY) -> TreeItem | None:
        """Return the first item from `key` to `last`, even if it is a deletion item, or None if there is none."""
        while key <= last:
            leaf, _, end = self.leaf(key)
            index = bisect_left(leaf.keys, key)
            end = min(end, last)
            if index < len(leaf.keys) and leaf.keys[index] <= end:
                return TreeItem(leaf.keys[index], leaf.seqs[index], leaf.flags[index], leaf.values[index])
            if end == LAST_KEY:
                return None
            key = after(end)
        return None

    def leaves(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[CoveringLeaf]:
        """Yield the leaves that cover `first` to `last` in ascending order, with their ranges clipped to fit."""
        while first <= last:
            found = self.leaf(first)
            end = min(found.last, last)
            yield CoveringLeaf(found.leaf, first, end)
            if end == LAST_KEY:
                return
            first = after(end)

    def leaves_reversed(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[CoveringLeaf]:
        """Yield the leaves that cover `first` to `last` in descending order, with their ranges clipped to fit."""
        while first <= last:
            found = self.leaf(last)
            start = max(found.first, first)
            yield CoveringLeaf(found.leaf, start, last)
            if start == FIRST_KEY:
                return
            last = before(start)

    def items(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[TreeItem]:
        """Yield the items with keys from `first` to `last` in ascending order, including deletion items."""
        for found in self.leaves(first, last):
            yield from map(TreeItem, *found.columns())

    def items_reversed(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[TreeItem]:
        """Yield the items with keys from `first` to `last` in descending order, including deletion items."""
        for found in self.leaves_reversed(first, last):
            yield from map(TreeItem, *(column[::-1] for column in found.columns()))


_EMPTY = CoveringLeaf(NO_ITEMS, FIRST_KEY, LAST_KEY)


def tree_of(volume: Volume, root: Any) -> Btree:
    """Return the B-tree under `root`, a parsed `BtreeRoot` of `volume`, with its own block cache."""
    return Btree(BlockReader(volume.meta, volume.fsid), Root.of(root))
