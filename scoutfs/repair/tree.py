"""Bottom-up construction of a B-tree from sorted items (spec 04 §3, §4)."""

from typing import Protocol

from scoutfs.format.block import Ref
from scoutfs.format.btree import item_bytes
from scoutfs.format.btree_build import LEAF_SPACE, PARENT_ITEM_SIZE, PARENT_SPACE, build_leaf, build_parent
from scoutfs.metadata.btree import LAST_KEY, NO_ROOT, Root

LEAF_FILL = LEAF_SPACE * 9 // 10
"""Maximum bytes of items in a new leaf.  The remaining 10% lets later changes fit without a split."""
CHILDREN_MAX = PARENT_SPACE // PARENT_ITEM_SIZE * 9 // 10
"""Maximum number of children in a new parent block."""


class BlockSource(Protocol):
    """Allocator and writer of new blocks."""

    def new_ref(self) -> Ref:
        """Return a reference to a new block; raises NoBlocks."""

    def write(self, blkno: int, data: bytes) -> None:
        """Write a new block; raises DeviceError."""


class TreeBuilder:
    """Builder for one B-tree.  It keeps only the current leaf in memory, plus a reference to each finished leaf."""

    def __init__(self, fsid: int, blocks: BlockSource) -> None:
        self._fsid = fsid
        self._blocks = blocks
        self._keys: list[bytes] = []
        self._seqs: list[int] = []
        self._values: list[bytes] = []
        self._size = 0
        self._leaves: list[tuple[bytes, Ref]] = []

    def add(self, key: bytes, seq: int, value: bytes) -> None:
        """Add an item.  Keys must be in sort form, and must arrive in strictly ascending order."""
        size = item_bytes(len(value))
        if self._size + size > LEAF_FILL:
            self._end_leaf()
        self._keys.append(key)
        self._seqs.append(seq)
        self._values.append(value)
        self._size += size

    def finish(self) -> Root:
        """Write the rest of the tree; return its root."""
        if self._keys:
            self._end_leaf()
        children = self._leaves
        level = 0
        if not children:
            return NO_ROOT
        while len(children) > 1:
            level += 1
            children = self._parents(children, level)
        return Root(children[0][1], level + 1)

    def _end_leaf(self) -> None:
        ref = self._blocks.new_ref()
        flags = bytes(len(self._keys))
        self._blocks.write(ref.blkno, build_leaf(self._fsid, ref, self._keys, self._seqs, flags, self._values))
        self._leaves.append((self._keys[-1], ref))
        self._keys = []
        self._seqs = []
        self._values = []
        self._size = 0

    def _parents(self, children: list[tuple[bytes, Ref]], level: int) -> list[tuple[bytes, Ref]]:
        """Write one level of parent blocks, spreading the children evenly so that no parent has only one."""
        children[-1] = LAST_KEY, children[-1][1]
        count = -(-len(children) // CHILDREN_MAX)
        parents = []
        for index in range(count):
            mine = children[len(children) * index // count : len(children) * (index + 1) // count]
            ref = self._blocks.new_ref()
            keys, refs = zip(*mine)
            self._blocks.write(ref.blkno, build_parent(self._fsid, ref, level, keys, refs))
            parents.append((mine[-1][0], ref))
        return parents


def blocks_for(items: int) -> int:
    """Return an upper bound on the number of blocks in a tree that has `items` items with empty values."""
    leaves = -(-items // (LEAF_FILL // item_bytes(0)))
    return 1 + leaves + 2 * -(-leaves // CHILDREN_MAX)
