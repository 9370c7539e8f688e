"""Encoder for B-tree blocks (spec 04 §3).

Items are stored in key order, the AVL tree is perfectly balanced, and values are packed downwards from the end of the
value area.  The format also allows other layouts.  The compiled `block_codec` does the same job ten times faster.
"""

import struct as _struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from scoutfs.format.block import LARGE_BLOCK_SIZE, FormatError, Magic, Ref, seal
from scoutfs.format.btree import (
    ITEM_SIZE,
    ITEMS_OFFSET,
    LEAF_HASH_OFFSET,
    MAX_HEIGHT,
    MAX_VALUE_SIZE,
    NODE_BASE,
    REF_SIZE,
    VALUE_ALIGN,
    item_bytes,
)
from scoutfs.format.btree_columns import as_list
from scoutfs.format.hashes import LEAF_BUCKETS, hash32_of_columns
from scoutfs.format.keys import KEY_SIZE, SORT_SIZE

try:
    from scoutfs.format import block_codec as _compiled
except ImportError:
    _compiled = None  # type: ignore[assignment]

LEAF_SPACE = LEAF_HASH_OFFSET - ITEMS_OFFSET
"""Space for items in a leaf (62464 bytes), as counted by `btree.item_bytes`."""
PARENT_SPACE = LARGE_BLOCK_SIZE - ITEMS_OFFSET
"""Space for items in a parent block (65488 bytes)."""
PARENT_ITEM_SIZE = item_bytes(REF_SIZE)
"""Size of an item in a parent block, including its value (72 bytes)."""

_PADDED = tuple(-(-size // VALUE_ALIGN) * VALUE_ALIGN for size in range(MAX_VALUE_SIZE + 1))
"""Padded size of a value, indexed by its actual size."""
_HEAD = _struct.Struct("<IIQQQHHHHB7x")
_NODE = _struct.Struct("<HHHBx")
_REF = _struct.Struct("<QQ")
_BUCKETS = _struct.Struct(f"<{LEAF_BUCKETS}H")
_KEY_OFFSET = 8
_SEQ_OFFSET = 40
_VAL_OFF_OFFSET = 48
_KEY_BYTES = (33, *range(15, 7, -1), 34, *range(23, 15, -1), *range(31, 23, -1), 32)
"""Offset within an item for each byte of the key's sort form: zone, first, type, second, third, fourth."""
_FIRST_NODE = ITEMS_OFFSET - NODE_BASE


def build_leaf(
    fsid: int, ref: Ref, keys: Sequence[bytes], seqs: Sequence[int], flags: Sequence[int], values: Sequence[bytes]
) -> bytes:
    """Encode and seal the 64 KiB leaf that `ref` will point to.

    keys: 27-byte sort forms in strictly ascending order; may be empty
    seqs, flags, values: one element per key, in the same order

    Raises FormatError if the items do not fit, or for a field out of range.
    """
    if _compiled is not None:
        columns = as_list(keys), as_list(seqs), as_list(flags), as_list(values)
        block = _compiled.encode_leaf(fsid, ref.blkno, ref.seq, *columns)
        if block is not None:
            return block
    return build_leaf_in_python(fsid, ref, keys, seqs, flags, values)


def build_leaf_in_python(
    fsid: int, ref: Ref, keys: Sequence[bytes], seqs: Sequence[int], flags: Sequence[int], values: Sequence[bytes]
) -> bytes:
    """Encode a leaf like `build_leaf`, but without the compiled encoder."""
    count = len(keys)
    sizes = list(map(len, values))
    most = max(sizes, default=0)
    if most > MAX_VALUE_SIZE:
        raise FormatError(f"value of {most} bytes exceeds the maximum of {MAX_VALUE_SIZE}")
    ends = list(accumulate(map(_PADDED.__getitem__, sizes)))
    val_offs = [LEAF_HASH_OFFSET - end if size else 0 for size, end in zip(sizes, ends)]
    packed = [value if len(value) % VALUE_ALIGN == 0 else value.ljust(_PADDED[len(value)], b"\0") for value in values]
    packed.reverse()
    items = _items(b"".join(keys), seqs, val_offs, sizes, flags)
    free = LEAF_SPACE - len(items) - (ends[-1] if ends else 0)
    if free < 0:
        raise FormatError(f"{count} items of {LEAF_SPACE - free} bytes exceed the {LEAF_SPACE} of a leaf")
    head = _head(fsid, ref, count, LEAF_SPACE - free, free, 0)
    return seal(b"".join((head, items, bytes(free), *packed, _hash_table(items, count))), LARGE_BLOCK_SIZE)


def build_parent(fsid: int, ref: Ref, level: int, keys: Sequence[bytes], refs: Sequence[Ref]) -> bytes:
    """Encode and seal the 64 KiB parent block that `ref` will point to.

    keys: 27-byte sort forms in strictly ascending order
    refs: the children; `refs[i]` contains the keys up to and including `keys[i]`

    Raises FormatError if there are no children or too many, or if a field is out of range.
    """
    if _compiled is not None:
        block = _compiled.encode_parent(fsid, ref.blkno, ref.seq, level, list(keys), list(refs))
        if block is not None:
            return block
    return build_parent_in_python(fsid, ref, level, keys, refs)


def build_parent_in_python(fsid: int, ref: Ref, level: int, keys: Sequence[bytes], refs: Sequence[Ref]) -> bytes:
    """Encode a parent block like `build_parent`, but without the compiled encoder."""
    count = len(keys)
    free = PARENT_SPACE - PARENT_ITEM_SIZE * count
    if not count or free < 0 or not 0 < level < MAX_HEIGHT:
        raise FormatError(f"invalid parent of level {level} with {count} children")
    val_offs = range(LARGE_BLOCK_SIZE - REF_SIZE, LARGE_BLOCK_SIZE - REF_SIZE * (count + 1), -REF_SIZE)
    none = (0,) * count
    items = _items(b"".join(keys), none, val_offs, (REF_SIZE,) * count, none)
    values = [_REF.pack(*child) for child in reversed(refs)]
    head = _head(fsid, ref, count, PARENT_SPACE - free, free, level)
    return seal(b"".join((head, items, bytes(free), *values)), LARGE_BLOCK_SIZE)


def _head(fsid: int, ref: Ref, count: int, item_bytes: int, free: int, level: int) -> bytes:
    root = _shape(count)[0]
    return _HEAD.pack(0, Magic.BTREE, fsid, ref.seq, ref.blkno, root, count, item_bytes, free, level)


def _items(
    keys: bytes,
    seqs: Sequence[int],
    val_offs: Sequence[int],
    val_lens: Sequence[int],
    flags: Sequence[int],
) -> bytes:
    """Encode the array of items column by column, which is five times faster than item by item."""
    count = len(seqs)
    items = bytearray(_keyed_items(keys, count))
    try:
        numbers = _struct.pack(f"<{count}Q{2 * count}H{count}B", *seqs, *val_offs, *val_lens, *flags)
    except _struct.error as error:
        raise FormatError("seq or flags of an item out of range") from error
    for source, offset, size in (
        (numbers, _SEQ_OFFSET, 8),
        (numbers[8 * count :], _VAL_OFF_OFFSET, 2),
        (numbers[10 * count :], _VAL_OFF_OFFSET + 2, 2),
        (numbers[12 * count :], _VAL_OFF_OFFSET + 4, 1),
    ):
        for index in range(size):
            items[offset + index :: ITEM_SIZE] = source[index : size * count : size]
    return bytes(items)


@lru_cache(maxsize=4)  # Repeated fsync calls rewrite parent blocks whose keys have not changed.
def _keyed_items(keys: bytes, count: int) -> bytes:
    """Encode an item array with only the AVL links and keys filled in.  `keys` is the concatenated sort forms."""
    if len(keys) != SORT_SIZE * count:
        raise FormatError(f"sort forms of {count} keys take {len(keys)} bytes")
    items = bytearray(ITEM_SIZE * count)
    links = _shape(count)[1]
    for index in range(_NODE.size):
        items[index::ITEM_SIZE] = links[index :: _NODE.size]
    for index, offset in enumerate(_KEY_BYTES):
        items[offset::ITEM_SIZE] = keys[index::SORT_SIZE]
    return bytes(items)


def _hash_table(items: bytes, count: int) -> bytes:
    """Build the hash table of a leaf from its encoded items."""
    table = [0] * LEAF_BUCKETS
    hashes = hash32_of_columns((items[_KEY_OFFSET + i :: ITEM_SIZE] for i in range(KEY_SIZE)), count)
    for offset, value in zip(range(ITEMS_OFFSET, ITEMS_OFFSET + len(items), ITEM_SIZE), hashes):
        bucket = value % LEAF_BUCKETS
        while table[bucket]:
            bucket = (bucket + 1) % LEAF_BUCKETS
        table[bucket] = offset
    return _BUCKETS.pack(*table)


@lru_cache(maxsize=256)
def _shape(count: int) -> tuple[int, bytes]:
    """Return the root link and the encoded 8-byte AVL nodes of a balanced tree over `count` sorted items."""
    if not count:
        return 0, b""
    subtree = _subtree(count)
    return _FIRST_NODE + ITEM_SIZE * subtree.middle, subtree.placed(0).to_bytes(_NODE.size * count, "little")


class _Subtree(NamedTuple):
    """The encoded AVL nodes of consecutive items, packed into one large integer so that they are cheap to relocate.

    middle: index of the subtree's root item, which has no parent link
    nodes: the AVL nodes, encoded as if the first item were at `_FIRST_NODE`
    links: has a 1 in each nonzero link field, so adding a multiple of it to `nodes` relocates all links at once
    """

    middle: int
    height: int
    nodes: int
    links: int

    def placed(self, index: int) -> int:
        """Return the encoded AVL nodes, relocated so that the subtree starts at item `index`."""
        relocated = self.nodes + ITEM_SIZE * index * self.links
        return relocated << 8 * _NODE.size * index


@lru_cache(maxsize=256)
def _subtree(count: int) -> _Subtree:
    """Return the balanced AVL tree for `count` sorted items.

    Results are cached, because the subtrees on each level have at most two different sizes.
    """
    middle = count // 2
    top = _FIRST_NODE + ITEM_SIZE * middle
    children = [0, 0]
    nodes = 0
    links = 0
    height = 0
    for side, (start, size) in enumerate(((0, middle), (middle + 1, count - middle - 1))):
        if size:
            child = _subtree(size)
            place = start + child.middle
            children[side] = _FIRST_NODE + ITEM_SIZE * place
            height = max(height, child.height)
            nodes += child.placed(start) + (top << 8 * _NODE.size * place)
            links += (child.links << 8 * _NODE.size * start) + (1 << 8 * _NODE.size * place)
    own = int.from_bytes(_NODE.pack(0, *children, height + 1), "little")
    own_links = int.from_bytes(_NODE.pack(0, *map(bool, children), 0), "little")
    shift = 8 * _NODE.size * middle
    return _Subtree(middle, height + 1, nodes + (own << shift), links + (own_links << shift))
