"""Incremental freeing of an unreferenced B-tree, without modifying any of its blocks (spec 04 §5)."""

from bisect import bisect_left

from scoutfs.format.btree_columns import Parent
from scoutfs.format.keys import Key
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.btree import LAST_KEY, Root, after
from scoutfs.metadata.writer import BlockAllocator, BlockWriter


def free_blocks(writer: BlockWriter, allocator: BlockAllocator, root: Root, key: bytes, budget: int) -> bytes:
    """Free up to `budget` blocks of a tree; return the key to resume from, or `LAST_KEY` once all blocks are freed.

    Leaves are never read.  A parent is freed only after its children, so the next call can still walk the rest of the
    tree.  If `writer` or `allocator` raises an error, this call frees nothing.

    key: `FIRST_KEY` for the first call, and afterwards the previous result
    budget: must be greater than the height of the tree
    """
    if not root.height:
        return LAST_KEY
    freed: list[int] = []
    while key != LAST_KEY:
        if root.height == 1:
            freed.append(root.ref.blkno)
            key = LAST_KEY
            break
        ended: list[int] = []  # parents that have no children left once this step's leaves are freed
        following = LAST_KEY  # first key after those parents
        ref = root.ref
        for level in range(root.height - 1, 0, -1):
            block = writer.btree_block(ref, level)
            assert isinstance(block, Parent)
            parent = block
            index = bisect_left(parent.keys, key)
            if index == len(parent.keys):
                raise DamagedBlock(f"{writer.name(ref)}: no child for keys from {Key.from_sort_bytes(key)} on")
            last = index == len(parent.keys) - 1
            if level > 1 and not last:
                ended = []
                following = after(parent.keys[index])
            else:
                ended.append(ref.blkno)
            ref = parent.refs[index]
        for bound, leaf in zip(parent.keys[index:-1], parent.refs[index:-1]):
            if len(freed) == budget:
                break
            freed.append(leaf.blkno)
            key = after(bound)
        else:
            if len(freed) + 1 + len(ended) <= budget:
                freed += [parent.refs[-1].blkno, *reversed(ended)]
                key = following
                continue
        break
    allocator.exchange(0, freed)
    return key
