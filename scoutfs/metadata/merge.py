"""Merge of the items of finalized log trees into a part of the file system tree (spec 04 §12.5)."""

from __future__ import annotations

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
    may_go_on: Callable[[], bool] = lambda: True,
) -> bytes | None:
    """Merge the items from `first` to `last` of `inputs` into `tree`; return the first key that is left, None if done.

    Raises the errors of `inputs` and `tree`; after an error the blocks of `tree` must not be used.

    subtree: `tree` is a part of a higher tree; the merge stops before its root would have to be split or joined
    may_go_on: called before each leaf, which needs fewer than ten blocks; False ends the merge
    """

    def goes_on() -> bool:
        return may_go_on() and not (subtree and _is_at_a_limit(tree))

    for items in merged_items(inputs, first, last, tree.writer.reader.device.path):
        done = tree.merge_list(items, goes_on, keeps_root=subtree)
        if done < len(items.keys):
            return items.keys[done]
    return None


def merged_items(inputs: Sequence[Btree], first: bytes, last: bytes, path: str) -> Iterator[Leaf]:
    """Yield the merged items of `inputs` in non-empty batches, with one leaf of each input in memory.

    Of items with the same key the newest counts, deletions included.  Deltas are added up; a sum of zero is left out.

    path: path of the device, for errors
    """
    found: list[CoveringLeaf | None] = [None] * len(inputs)
    while inputs and first <= last:
        end = last
        for index, tree in enumerate(inputs):
            leaf = found[index]
            if leaf is None or not leaf.first <= first <= leaf.last:
                found[index] = leaf = tree.leaf(first)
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
