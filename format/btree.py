"""B-tree roots, blocks and items, and a decoder for the items in a block (spec 01 §3.5, spec 04 §3)."""

import struct as _struct
from dataclasses import dataclass
from enum import IntEnum
from operator import attrgetter
from typing import NamedTuple

from construct import Int8ul, Int16ul, Int64ul, Padding, Struct

from scoutfs.format.block import LARGE_BLOCK_SIZE, BlockError, BlockHeader, BlockRef, Ref
from scoutfs.format.checksum import Buffer
from scoutfs.format.hashes import LEAF_BUCKETS
from scoutfs.format.keys import Key, KeyStruct

MAX_HEIGHT = 20
MAX_VALUE_SIZE = 896
"""Maximum size of an item value in bytes."""
VALUE_ALIGN = 8
"""Alignment and size granularity of values in bytes."""
LEAF_HASH_OFFSET = LARGE_BLOCK_SIZE - 2 * LEAF_BUCKETS
"""Offset (62512) at which a leaf's values end and its hash buckets begin.  A parent block has no hash buckets."""
NODE_BASE = 32
"""Offset to which AVL links and `item_root` are relative.  `val_off` and hash buckets are relative to the block."""

BtreeRoot = Struct("ref" / BlockRef, "height" / Int8ul, "pad" / Padding(7))
"""Root of a B-tree (24 bytes).  It is all zeros for an empty tree."""

AvlRoot = Struct("node" / Int16ul)
"""Link to the root item of a block's AVL tree, or 0 if the block is empty (2 bytes, at `NODE_BASE`)."""

AvlNode = Struct("parent" / Int16ul, "left" / Int16ul, "right" / Int16ul, "height" / Int8ul, "pad" / Padding(1))
"""AVL node at the start of each item (8 bytes).  It links to other items; 0 means no link."""

BtreeItem = Struct(
    "node" / AvlNode,
    "key" / KeyStruct,
    "seq" / Int64ul,
    "val_off" / Int16ul,
    "val_len" / Int16ul,
    "flags" / Int8ul,
    "pad" / Padding(3),
)
"""Item in a B-tree block (56 bytes).  Its value is stored separately, at `val_off`."""

BtreeBlock = Struct(
    "hdr" / BlockHeader,
    "item_root" / AvlRoot,
    "nr_items" / Int16ul,
    "total_item_bytes" / Int16ul,
    "mid_free_len" / Int16ul,
    "level" / Int8ul,
    "pad" / Padding(7),
)
"""Header of a B-tree block (48 bytes), which is followed by the array of items."""

ITEM_SIZE = 56
ITEMS_OFFSET = 48
REF_SIZE = 16
"""Size in bytes of the value of a parent item, which is a reference to the child."""

_BLOCK = _struct.Struct("<HHHHB")
_ITEM = _struct.Struct("<HHHBxQQQBBB5xQHHB3x")
_REF = _struct.Struct("<QQ")
_BUCKETS = _struct.Struct(f"<{LEAF_BUCKETS}H")


class ItemFlag(IntEnum):  # IntFlag operations are eight times slower
    """Flags of a B-tree item."""

    DELETION = 1


class BlockItem(NamedTuple):
    """Decoded item of a block.

    offset: offset of the item from the start of the block
    val_off: stored offset of the value; usually 0 for an empty value
    parent, left, right: AVL links, relative to `NODE_BASE`
    height: stored height in the AVL tree
    """

    key: Key
    value: bytes
    seq: int
    flags: int
    offset: int
    val_off: int
    parent: int
    left: int
    right: int
    height: int

    @property
    def deleted(self) -> bool:
        """True for a tombstone, which hides older versions of the item."""
        return bool(self.flags & ItemFlag.DELETION)

    @property
    def ref(self) -> Ref:
        """The reference to the child block.  Valid only for an item in a parent block."""
        return Ref(*_REF.unpack(self.value))


@dataclass(frozen=True, slots=True)
class ItemBlock:
    """Decoded B-tree block; `items` are sorted by key."""

    level: int
    items: tuple[BlockItem, ...]
    item_root: int
    total_item_bytes: int
    mid_free_len: int


def read_items(data: Buffer, what: str) -> ItemBlock:
    """Decode the items of a verified 64 KiB B-tree block.

    Checks that items and values lie inside the block, and that each item of a parent block holds a reference.  Ignores
    AVL links, hash buckets and free space.  Raises BlockError.
    """
    if len(data) != LARGE_BLOCK_SIZE:
        raise BlockError(what, "length", len(data), LARGE_BLOCK_SIZE)
    data = bytes(data)
    item_root, nr_items, total_item_bytes, mid_free_len, level = _BLOCK.unpack_from(data, NODE_BASE)
    if level >= MAX_HEIGHT:
        raise BlockError(what, "level", level)
    items_end = ITEMS_OFFSET + ITEM_SIZE * nr_items
    values_end = LARGE_BLOCK_SIZE if level else LEAF_HASH_OFFSET
    if items_end > values_end:
        raise BlockError(what, "nr_items", nr_items)
    items = []
    for index, fields in enumerate(_ITEM.iter_unpack(data[ITEMS_OFFSET:items_end])):
        parent, left, right, height, first, second, third, fourth, zone, type_, seq, val_off, val_len, flags = fields
        if val_len > MAX_VALUE_SIZE or (level and val_len != REF_SIZE):
            raise BlockError(f"{what} item {index}", "val_len", val_len)
        if val_len and not items_end <= val_off <= values_end - val_len:
            raise BlockError(f"{what} item {index}", "val_off", val_off)
        value = data[val_off : val_off + val_len] if val_len else b""
        # The constructor of a NamedTuple is a Python function, and would double the cost of this loop.
        key = tuple.__new__(Key, (zone, first, type_, second, third, fourth))
        offset = ITEMS_OFFSET + ITEM_SIZE * index
        items.append(tuple.__new__(BlockItem, (key, value, seq, flags, offset, val_off, parent, left, right, height)))
    items.sort(key=attrgetter("key"))
    return ItemBlock(level, tuple(items), item_root, total_item_bytes, mid_free_len)


def read_buckets(data: Buffer) -> tuple[int, ...]:
    """Return the 1512 hash buckets of a 64 KiB leaf.  Each holds an item's offset in the block, or 0 if it is empty."""
    buckets: tuple[int, ...] = _BUCKETS.unpack_from(data, LEAF_HASH_OFFSET)
    return buckets


def item_bytes(value_size: int) -> int:
    """Return the space that an item with a `value_size`-byte value takes, as counted in `total_item_bytes`."""
    padded_size = -(-value_size // VALUE_ALIGN) * VALUE_ALIGN
    return ITEM_SIZE + padded_size
