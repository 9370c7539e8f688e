"""Extended attribute totals (totl), which are the sums of the deltas in all trees (spec 04 §13, spec 06 §8.4)."""

import struct
from enum import Enum, auto

from scoutfs.format.keys import Key, Zone
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.log_trees import wrong_size

DELTA_FIRST = Key(Zone.XATTR_TOTL).sort_bytes
"""First key of the range in which items are deltas."""
DELTA_LAST = Key(Zone.XATTR_TOTL, Key.ONES.first, 255, Key.ONES.second, Key.ONES.third, 255).sort_bytes
"""Last key of the range in which items are deltas."""

_TOTL = struct.Struct("<QQ")
DELTA_SIZE = _TOTL.size
"""Size in bytes of the value of a delta."""
_MASK = 2**64 - 1
_SIGN_BIT = 2**63


class TreeKind(Enum):
    """Kind of tree that a delta was found in: the main tree, an input of the current merge, or any other log tree."""

    FS = auto()
    INPUT = auto()
    LOG = auto()


Versions = dict[bytes, list[tuple[TreeKind, int, bytes]]]
"""Deltas from all trees by key, each as (kind of tree, seq, 16-byte value)."""


def sum_deltas(blocks: BlockReader, versions: Versions) -> tuple[list[bytes], list[int], list[bytes]]:
    """Sum the deltas for each key, and return sorted lists of keys, highest seqs and sums.  Zero sums are omitted.

    Deltas in the inputs of a merge are only counted if their seqs show that they have not been merged yet.  Raises
    DamagedBlock if a value has the wrong size.
    """
    keys: list[bytes] = []
    seqs: list[int] = []
    values: list[bytes] = []
    for key in sorted(versions):
        summed = _sum(blocks, key, versions[key])
        if any(summed):
            keys.append(key)
            seqs.append(max(seq for _, seq, _ in versions[key]))
            values.append(_TOTL.pack(*summed))
    return keys, seqs, values


def is_delta(key: bytes) -> bool:
    """Return True if items with this key are deltas."""
    return key[0] == Zone.XATTR_TOTL


def add_deltas(path: str, key: bytes, one: bytes, other: bytes) -> bytes:
    """Return the sum of two deltas.  Raises DamagedBlock, naming the device `path`, if either has the wrong size."""
    for value in (one, other):
        if len(value) != _TOTL.size:
            raise wrong_size(path, key, value, _TOTL.size)
    return _TOTL.pack(*_added(_TOTL.unpack(one), _TOTL.unpack(other)))


def _sum(blocks: BlockReader, key: bytes, versions: list[tuple[TreeKind, int, bytes]]) -> tuple[int, int]:
    sums = dict.fromkeys(TreeKind, (0, 0))
    newest = dict.fromkeys(TreeKind, 0)
    for kind, seq, value in versions:
        if len(value) != _TOTL.size:
            raise wrong_size(blocks.device.path, key, value, _TOTL.size)
        sums[kind] = _added(sums[kind], _TOTL.unpack(value))
        newest[kind] = max(newest[kind], seq)
    result = sums[TreeKind.FS]
    if newest[TreeKind.FS]:
        unmerged = newest[TreeKind.INPUT] > newest[TreeKind.FS]
    else:
        # A merge of inputs that add attributes would have left an item in the main tree.  If they remove attributes,
        # the item is missing because their merge has brought it to zero.
        _, count = sums[TreeKind.INPUT]
        unmerged = _is_positive(count)
    if unmerged:
        result = _added(result, sums[TreeKind.INPUT])
    return _added(result, sums[TreeKind.LOG])


def _is_positive(number: int) -> bool:
    """Return True if a number is above zero when its 64 bits are read as two's complement."""
    return 0 < number < _SIGN_BIT


def _added(one: tuple[int, int], other: tuple[int, int]) -> tuple[int, int]:
    return (one[0] + other[0]) & _MASK, (one[1] + other[1]) & _MASK
