"""Totals of extended attributes (totl), calculated from the deltas that each tree has (spec 04 §13, spec 06 §8.4)."""

from __future__ import annotations

import struct
from enum import Enum, auto

from scoutfs.format.keys import Key, Zone
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.log_trees import wrong_size

DELTA_FIRST = Key(Zone.XATTR_TOTL).sort_bytes
"""First key of the items that are deltas."""
DELTA_LAST = Key(Zone.XATTR_TOTL, Key.ONES.first, 255, Key.ONES.second, Key.ONES.third, 255).sort_bytes
"""Last key of the items that are deltas."""

_TOTL = struct.Struct("<QQ")
_MASK = 2**64 - 1


class TreeKind(Enum):
    """Kind of the tree of a delta: the file system tree, an input of the current merge, or another log tree."""

    FS = auto()
    INPUT = auto()
    LOG = auto()


Versions = dict[bytes, list[tuple[TreeKind, int, bytes]]]
"""Deltas of all trees by key: kind of the tree, seq, and value of 16 bytes."""


def sum_deltas(blocks: BlockReader, versions: Versions) -> tuple[list[bytes], list[int], list[bytes]]:
    """Return keys, greatest seqs and sums of `versions`, sorted by key; sums of zero are left out.

    Deltas in the inputs of a merge count only if they are not merged yet, which the seqs show.  Raises DamagedBlock for
    a value of the wrong size.
    """
    keys, seqs, values = [], [], []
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
    """Return the sum of two deltas.  Raises DamagedBlock, which names the device `path`, for a wrong size."""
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
    count = sums[TreeKind.INPUT][1]
    if newest[TreeKind.FS]:
        unmerged = newest[TreeKind.INPUT] > newest[TreeKind.FS]
    else:
        unmerged = 0 < count < 1 << 63
    if unmerged:
        result = _added(result, sums[TreeKind.INPUT])
    return _added(result, sums[TreeKind.LOG])


def _added(one: tuple[int, int], other: tuple[int, int]) -> tuple[int, int]:
    return (one[0] + other[0]) & _MASK, (one[1] + other[1]) & _MASK
