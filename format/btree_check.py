# cython: annotation_typing=False, auto_pickle=False
"""Full consistency check of a B-tree block (spec 04 §3), for fsck and for testing encoders.

Readers use `btree.read_items`, which only checks that the data it uses lies inside the block.

The module is compiled.  It reaches a block only through Python objects, with bounds checks, so a corrupt block cannot
crash it.
"""

from __future__ import annotations

import struct as _struct
from collections.abc import Iterable
from operator import attrgetter

from scoutfs.format.block import LARGE_BLOCK_SIZE, BlockError
from scoutfs.format.btree import (
    ITEM_SIZE,
    ITEMS_OFFSET,
    LEAF_HASH_OFFSET,
    NODE_BASE,
    REF_SIZE,
    VALUE_ALIGN,
    BlockItem,
    ItemBlock,
    ItemFlag,
    item_bytes,
    read_buckets,
    read_items,
)
from scoutfs.format.checksum import Buffer
from scoutfs.format.hashes import LEAF_BUCKETS, hash32_of_columns
from scoutfs.format.keys import KEY_SIZE, Key

_PAD_BYTES = _struct.Struct("7xB27x5s13x3s")
_NO_PAD = (0, bytes(5), bytes(3))
_KEYS_OFFSET = ITEMS_OFFSET + 8
_FLAGS_MAX = int(ItemFlag.DELETION)


def check_items(
    data: Buffer, what: str, *, start: Key = Key.ZEROS, end: Key = Key.ONES, heights: bool = True
) -> ItemBlock:
    """Check a 64 KiB B-tree block whose header has already been verified, and return its items.

    start, end: first and last key allowed in the block
    heights: pass False to ignore wrong AVL heights, which mkfs writes and no reader uses

    Raises BlockError and the problem.
    """
    block = read_items(data, what)
    _check_keys(block, what, start, end)
    _check_pads(data, block, what)
    _check_tree(block, what, heights)
    _check_values(block, what)
    if not block.level:
        _check_buckets(data, block, what)
    return block


def _check_keys(block: ItemBlock, what: str, start: Key, end: Key) -> None:
    # The items are sorted, so it is enough to check the first and the last.
    for item in block.items[:1] + block.items[-1:]:
        if not start <= item.key <= end:
            raise BlockError(f"{what} item {item.key}", "range")
    previous = None
    flags_max = 0 if block.level else _FLAGS_MAX
    for item in block.items:
        if item.key == previous:
            raise BlockError(f"{what} item {item.key}", "uniqueness")
        if item.flags > flags_max:
            raise BlockError(f"{what} item {item.key}", "flags", item.flags)
        previous = item.key
    if block.level and not block.items:
        raise BlockError(what, "nr_items", 0)


def _check_pads(data: Buffer, block: ItemBlock, what: str) -> None:
    if any(data[41:48]):
        raise BlockError(what, "pad")
    for item in block.items:
        if _PAD_BYTES.unpack_from(data, item.offset) != _NO_PAD:
            raise BlockError(f"{what} item {item.key}", "pad")


def _check_tree(block: ItemBlock, what: str, heights: bool) -> None:
    """Check that the AVL tree contains each item once, in key order."""
    nodes = {item.offset - NODE_BASE: item for item in block.items}
    order: list[BlockItem] = []
    path: list[BlockItem] = []
    offset = block.item_root
    parent = 0
    # Checking the parent link also detects cycles: a link back to an ancestor finds a different parent there.
    while offset or path:
        if not offset:
            item = path.pop()
            order.append(item)
            offset = item.right
            parent = item.offset - NODE_BASE
            continue
        if offset not in nodes:
            raise BlockError(what, "avl link", offset)
        item = nodes[offset]
        if item.parent != parent:
            raise BlockError(f"{what} item {item.key}", "avl parent", item.parent, parent)
        if item.left and item.left == item.right:
            raise BlockError(f"{what} item {item.key}", "avl link", item.left)
        path.append(item)
        parent = offset
        offset = item.left
    if tuple(order) != block.items:
        raise BlockError(what, "avl order")
    if heights and not _heights_match_children(nodes, block.items):
        _check_heights(nodes, block, what)


def _heights_match_children(nodes: dict[int, BlockItem], items: Iterable[BlockItem]) -> bool:
    """Return True if each AVL node is balanced and has a height consistent with the heights stored in its children."""
    stored = {0: 0} | {offset: item.height for offset, item in nodes.items()}
    for item in items:
        left, right = stored[item.left], stored[item.right]
        if item.height != 1 + (left if left > right else right) or not -1 <= left - right <= 1:
            return False
    return True


def _check_heights(nodes: dict[int, BlockItem], block: ItemBlock, what: str) -> None:
    """Raise BlockError for the first item, working up from the bottom, that is unbalanced or has a wrong height."""
    height = {0: 0}
    pending = [block.item_root] if block.item_root else []
    while pending:
        offset = pending[-1]
        item = nodes[offset]
        missing = [child for child in (item.left, item.right) if child not in height]
        if missing:
            pending += missing
            continue
        pending.pop()
        left, right = height[item.left], height[item.right]
        height[offset] = 1 + max(left, right)
        if abs(left - right) > 1:
            raise BlockError(f"{what} item {item.key}", "avl balance")
        if item.height != height[offset]:
            raise BlockError(f"{what} item {item.key}", "avl height", item.height, height[offset])


def _check_values(block: ItemBlock, what: str) -> None:
    end = LARGE_BLOCK_SIZE if block.level else LEAF_HASH_OFFSET
    items_end = ITEMS_OFFSET + ITEM_SIZE * len(block.items)
    # Few value sizes occur in a block, so this saves most calls.
    sizes = [len(item.value) for item in block.items]
    item_sizes = {size: item_bytes(size) for size in set(sizes)}
    total = sum([item_sizes[size] for size in sizes])
    if block.total_item_bytes != total:
        raise BlockError(what, "total_item_bytes", block.total_item_bytes, total)
    lowest = end
    with_values = [item for item in block.items if item.value]
    with_values.sort(key=attrgetter("val_off"), reverse=True)
    for item in with_values:
        val_off = item.val_off
        if val_off % VALUE_ALIGN or val_off + item_sizes[len(item.value)] - ITEM_SIZE > lowest:
            raise BlockError(f"{what} item {item.key}", "val_off", val_off)
        lowest = val_off
    level = block.level
    for item in block.items:
        if not item.value and item.val_off:
            raise BlockError(f"{what} item {item.key}", "val_off", item.val_off, 0)
        if level and (len(item.value) != REF_SIZE or not item.ref.blkno):
            raise BlockError(f"{what} item {item.key}", "ref")
    if items_end + block.mid_free_len > lowest:
        raise BlockError(what, "mid_free_len", block.mid_free_len, lowest - items_end)


def _check_buckets(data: Buffer, block: ItemBlock, what: str) -> None:
    """Check that each item is in exactly one hash bucket, which linear probing reaches before an empty bucket."""
    buckets = read_buckets(data)
    count = len(block.items)
    end = ITEMS_OFFSET + ITEM_SIZE * count
    if sorted(filter(None, buckets)) != list(range(ITEMS_OFFSET, end, ITEM_SIZE)):
        raise BlockError(what, "item hash")
    if not count:
        return
    columns = [bytes(data[start:end:ITEM_SIZE]) for start in range(_KEYS_OFFSET, _KEYS_OFFSET + KEY_SIZE)]
    bucket_count = LEAF_BUCKETS
    for offset, value in zip(range(ITEMS_OFFSET, end, ITEM_SIZE), hash32_of_columns(columns, count)):
        index = value % bucket_count
        while buckets[index] != offset:
            if not buckets[index]:
                keys = {item.offset: item.key for item in block.items}
                raise BlockError(f"{what} item {keys[offset]}", "item hash")
            index = (index + 1) % bucket_count
