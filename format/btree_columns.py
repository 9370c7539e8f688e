"""Fast decoder for B-tree blocks, which returns the items as columns sorted by key (spec 04 §3.1, §3.6).

It is a hundred times faster than parsing the declarations in `scoutfs.format.btree`.  If a leaf's items are stored in
key order, the compiled `block_codec` merely validates the leaf, and decodes each item on access.
"""

import struct as _struct
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import add, itemgetter

from scoutfs.format.block import LARGE_BLOCK_SIZE, BlockError, Ref
from scoutfs.format.btree import (
    ITEM_SIZE,
    ITEMS_OFFSET,
    LEAF_HASH_OFFSET,
    MAX_HEIGHT,
    MAX_VALUE_SIZE,
    NODE_BASE,
    REF_SIZE,
)
from scoutfs.format.checksum import Buffer

try:
    from scoutfs.format import block_codec as _compiled
except ImportError:
    _compiled = None  # type: ignore[assignment]


_BLOCK = _struct.Struct("<HHHHB")
_ITEM = _struct.Struct("<8xQQQBBB5xQHHB3x")
_sort_bytes = _struct.Struct(">BQBQQB").pack
_REF = _struct.Struct("<QQ")


@dataclass(frozen=True, slots=True)
class Leaf:
    """The items of a leaf as parallel columns, sorted by key.  Keys are unique.

    keys: 27-byte sort forms
    seqs: the version of each item
    flags: the stored flags; see `btree.ItemFlag`
    total: space that the items take in a block, in bytes; None if it was not computed
    is_encoded: True if the columns decode from the 64 KiB block on each access, and so need no memory of their own
    """

    keys: Sequence[bytes]
    seqs: Sequence[int]
    flags: Sequence[int]
    values: Sequence[bytes]
    total: int | None = field(default=None, compare=False, kw_only=True)
    is_encoded: bool = field(default=False, compare=False, kw_only=True)

    def span(self, first: bytes, last: bytes) -> tuple[int, int]:
        """Return the indexes (start, end) of the items with first <= key <= last; `end` is exclusive."""
        return bisect_left(self.keys, first), bisect_right(self.keys, last)


@dataclass(frozen=True, slots=True)
class Parent:
    """Items of a parent block; `refs[i]` contains the keys up to and including `keys[i]`."""

    level: int
    keys: Sequence[bytes]
    refs: Sequence[Ref]


NO_ITEMS = Leaf((), (), (), ())


def as_list[T](column: Sequence[T]) -> list[T]:
    """Return a column as a list.  A column that is already a list is returned as is, to save the cost of a copy."""
    return column if isinstance(column, list) else list(column)


def decode_block(data: Buffer, what: str) -> Leaf | Parent:
    """Decode a 64 KiB B-tree block whose header has been verified.  A returned `Parent` has at least one item.

    Checks that items and values lie inside the block and that keys are unique.  Ignores AVL links, hash buckets and
    free space.  Raises BlockError.
    """
    if _compiled is not None:
        found = _compiled.decode_leaf(bytes(data))
        if found is not None:
            keys, seqs, flags, values, total = found
            return Leaf(keys, seqs, flags, values, total=total, is_encoded=True) if keys else NO_ITEMS
    return decode_block_in_python(data, what)


def decode_block_in_python(data: Buffer, what: str) -> Leaf | Parent:
    """Decode a block like `decode_block`, but without the compiled codec."""
    if len(data) != LARGE_BLOCK_SIZE:
        raise BlockError(what, "length", len(data), LARGE_BLOCK_SIZE)
    data = bytes(data)
    _, nr_items, _, _, level = _BLOCK.unpack_from(data, NODE_BASE)
    if level >= MAX_HEIGHT:
        raise BlockError(what, "level", level)
    items_end = ITEMS_OFFSET + ITEM_SIZE * nr_items
    values_end = LARGE_BLOCK_SIZE if level else LEAF_HASH_OFFSET
    if items_end > values_end or (level and not nr_items):
        raise BlockError(what, "nr_items", nr_items)
    if not nr_items:
        return NO_ITEMS
    rows = _ITEM.iter_unpack(data[ITEMS_OFFSET:items_end])
    first, second, third, fourth, zone, type_, seqs, val_offs, val_lens, flags = zip(*rows)
    sizes_fit = set(val_lens) == {REF_SIZE} if level else max(val_lens) <= MAX_VALUE_SIZE
    if not sizes_fit or min(val_offs) < items_end or max(map(add, val_offs, val_lens)) > values_end:
        _check_values(val_offs, val_lens, items_end, values_end, level, what)
    keys = list(map(_sort_bytes, zone, first, type_, second, third, fourth))
    if len(set(keys)) != nr_items:
        raise BlockError(what, "uniqueness of keys")
    values = [data[offset : offset + size] for offset, size in zip(val_offs, val_lens)]
    order = sorted(range(nr_items), key=keys.__getitem__)
    if level:
        return Parent(level, [keys[i] for i in order], [Ref(*_REF.unpack(values[i])) for i in order])
    if nr_items == 1:
        return Leaf(keys, seqs, flags, values)
    chosen = itemgetter(*order)
    return Leaf(chosen(keys), chosen(seqs), chosen(flags), chosen(values))


def _check_values(offsets: Sequence[int], sizes: Sequence[int], start: int, end: int, level: int, what: str) -> None:
    """Raise BlockError if a value has an invalid size or lies outside the block.  Empty values may have any offset."""
    for index, (offset, size) in enumerate(zip(offsets, sizes)):
        if size > MAX_VALUE_SIZE or (level and size != REF_SIZE):
            raise BlockError(f"{what} item {index}", "val_len", size)
        if size and not start <= offset <= end - size:
            raise BlockError(f"{what} item {index}", "val_off", offset)
