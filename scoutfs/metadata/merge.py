"""Merging of the items in finalized log trees into a part of the main tree (spec 04 §12.5)."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from scoutfs.format.btree_columns import Leaf, Parent, as_list
from scoutfs.metadata.btree import LAST_KEY, Btree, CoveringLeaf, after
from scoutfs.metadata.btree_writer import BtreeWriter
from scoutfs.metadata.item_columns import Columns, newest_items
from scoutfs.metadata.nodes import ParentNode
from scoutfs.metadata.totals import add_deltas


def merge(
    tree: BtreeWriter,
    inputs: Sequence[Btree],
    first: bytes,
    last: bytes,
    *,
    subtree: bool,
    may_continue: Callable[[], bool] = lambda: True,
) -> bytes | None:
    """Merge the items of `inputs` from `first` to `last` into `tree`; return the key to resume from, or None if done.

    Passes on errors from `inputs` and `tree`.  After an error, the blocks of `tree` must be discarded.

    subtree: True if `tree` is part of a taller tree; the merge then stops before its root needs a split or a join
    may_continue: called before each leaf, which needs fewer than ten blocks; the merge stops if it returns False
    """

    def goes_on() -> bool:
        return may_continue() and not (subtree and _is_at_a_limit(tree))

    for items in merged_items(inputs, first, last, tree.writer.reader.device.path):
        done = tree.merge_list(items, goes_on, keeps_root=subtree)
        if done < len(items.keys):
            return items.keys[done]
    return None


def merged_items(inputs: Sequence[Btree], first: bytes, last: bytes, path: str) -> Iterator[Leaf]:
    """Yield the merged items of `inputs` in non-empty batches, keeping only one leaf of each input in memory.

    For each key, the newest version wins, even if it is a deletion item.  Deltas are summed, and dropped if the sum is
    zero.

    path: path of the device, for error messages
    """
    found: list[CoveringLeaf | None] = [None] * len(inputs)
    while inputs and first <= last:
        end = last
        for index, tree in enumerate(inputs):
            leaf = found[index]
            if leaf is None or not leaf.first <= first <= leaf.last:
                leaf = tree.leaf(first)
                found[index] = leaf
            end = min(end, leaf.last)
        parts = []
        for leaf in found:
            assert leaf is not None
            start, stop = leaf.leaf.span(first, end)
            if start < stop:
                parts.append(_columns(leaf.leaf, start, stop))
        if parts:
            merged = newest_items(parts, partial(add_deltas, path))
            if merged[0]:
                yield Leaf(*merged)
        if end == LAST_KEY:
            return
        first = after(end)


def _columns(leaf: Leaf, start: int, stop: int) -> Columns:
    keys, seqs, flags, values = (leaf.keys, leaf.seqs, leaf.flags, leaf.values)
    return as_list(keys[start:stop]), as_list(seqs[start:stop]), as_list(flags[start:stop]), as_list(values[start:stop])


def _is_at_a_limit(tree: BtreeWriter) -> bool:
    """Return True if the root of a subtree is underfull, or has no room for another child."""
    block = tree.writer.btree_block(tree.root.ref, tree.root.height - 1)
    if not isinstance(block, Parent):
        return False
    node = ParentNode(block)
    return node.total < node.low_water_mark or node.room < 1
