"""The test whether a node has written its last commit completely, for use after the loss of `logs_root`.

Only `logs_root` records that a commit took effect.  The blocks of a commit reach the device in any order, so a crash
can leave new free lists that already give up the old leaves, while the new leaves are still missing.
"""

from collections.abc import Callable, Collection

from scoutfs.format.block import BlockError, Magic, Ref
from scoutfs.format.btree_columns import Leaf, Parent
from scoutfs.storage.device import DeviceError

ReadBlock = Callable[[int], tuple[Ref, Magic, Leaf | Parent | None]]
"""Function that returns a block's reference and type, and its contents if it is a parent or a leaf with file items.

It takes the block number, and raises BlockError or DeviceError.
"""


def is_torn(read: ReadBlock, allocated: Collection[int], replaced: Collection[int]) -> bool:
    """Return True if a commit's new log tree is provably incomplete, and the blocks that it replaces are intact.

    A leaf that does not fit proves nothing by itself: the server may have given its block to another node since.

    allocated, replaced: the blocks that the commit has taken and given up, without those of its free lists
    """
    old_items: set[tuple[bytes, int]] = set()
    try:
        for _, _, block in map(read, replaced):
            if isinstance(block, Leaf):
                old_items.update(zip(block.keys, block.seqs))
    except BlockError, DeviceError:
        return False
    newest = max((seq for _, seq in old_items), default=0)
    present: set[Ref] = set()
    expected: set[Ref] = set()
    has_new_leaf = False
    try:
        for ref, magic, block in map(read, allocated):
            if magic is Magic.ALLOC_LIST:
                return True
            present.add(ref)
            if isinstance(block, Parent):
                expected.update(child for child in block.refs if child.blkno in allocated)
            elif block is not None:
                changed = set(zip(block.keys, block.seqs)) - old_items
                has_new_leaf |= all(seq >= newest for _, seq in changed)
    except BlockError, DeviceError:
        return True
    return not (has_new_leaf and expected <= present)
