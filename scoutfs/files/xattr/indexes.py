"""Indexes of inodes by seq, orphans and `indx` attributes, and the `totl` totals (spec 06 §1.1, §8.4, §8.5)."""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from scoutfs.files.items import NUMBER_MAX, Items, damaged, key_fields, key_of
from scoutfs.format.keys import ORPHAN_TYPE, InodeIndexType, Key, Zone
from scoutfs.format.xattr import IndxEntry, indx_entry, indx_key

_TOTL = struct.Struct("<qq")
_INDEXED = struct.Struct(">10xQQx")
"""Layout that extracts the `second` and `third` fields from a key in sort form."""


class IndexedInode(NamedTuple):
    """Entry of an inode index: the seq of the last change to the inode or its data, and the inode number."""

    seq: int
    ino: int


@dataclass(frozen=True, slots=True)
class Total:
    """Signed sum and count of all `totl` xattrs whose names end in the three numbers in `name`."""

    name: tuple[int, int, int]
    total: int
    count: int


FIRST_INDEXED = IndexedInode(0, 0)
"""First possible entry of the inode indexes."""
LAST_INDEXED = IndexedInode(NUMBER_MAX, NUMBER_MAX)
"""Last possible entry of the inode indexes."""
FIRST_INDX = IndxEntry(0, 0, 0, 0)
LAST_INDX = IndxEntry(255, NUMBER_MAX, NUMBER_MAX, NUMBER_MAX)


def walk_inodes(
    items: Items, index: InodeIndexType, first: IndexedInode = FIRST_INDEXED, last: IndexedInode = LAST_INDEXED
) -> Iterator[IndexedInode]:
    """Yield the inodes of an index from `first` to `last`, ordered by seq and number.

    While other nodes are writing, an inode may already have a newer seq or be deleted.  Raises errors from reading
    items.
    """
    for batch in walk_inode_batches(items, index, first, last):
        yield from map(IndexedInode._make, batch)


def walk_inode_batches(
    items: Items, index: InodeIndexType, first: tuple[int, int], last: tuple[int, int]
) -> Iterator[list[tuple[int, int]]]:
    """Yield the entries of `walk_inodes` as non-empty lists of plain (seq, ino) tuples, which is much faster."""
    low, high = (key_of(Zone.INODE_INDEX, 0, index, seq, ino, 0) for seq, ino in (first, last))
    for batch in items.batches(low, high):
        yield list(_INDEXED.iter_unpack(b"".join(batch.keys)))


def orphans(items: Items, first: int = 0, last: int = NUMBER_MAX) -> Iterator[int]:
    """Yield the numbers of unlinked inodes that still exist, from `first` to `last`.  Raises errors from `items`."""
    high = key_of(Zone.ORPHAN, 0, ORPHAN_TYPE, last, NUMBER_MAX, 255)
    for key, _ in items.items(key_of(Zone.ORPHAN, 0, ORPHAN_TYPE, first, 0, 0), high):
        yield key_fields(key)[3]


def read_totals(items: Items, first: tuple[int, int, int] = (0, 0, 0)) -> Iterator[Total]:
    """Yield the totals of totl attributes, ordered by name, starting at `first`.  Raises errors from reading items."""
    low = key_of(Zone.XATTR_TOTL, first[0], 0, first[1], first[2], 0)
    for key, value in items.items(low, key_of(Zone.XATTR_TOTL, NUMBER_MAX, 0, NUMBER_MAX, NUMBER_MAX, 255)):
        if len(value) != _TOTL.size:
            damaged(items, key, f"attribute total of {len(value)} bytes")
        _, a, _, b, c, _ = key_fields(key)
        yield Total((a, b, c), *_TOTL.unpack(value))


def read_xattr_index(
    items: Items, first: IndxEntry = FIRST_INDX, last: IndxEntry = LAST_INDX
) -> Iterator[tuple[int, int, int]]:
    """Yield unique (major, minor, ino) of indx attributes from `first` to `last`.  Raises errors from reading items."""
    previous = None
    for key, _ in items.items(indx_key(first).sort_bytes, indx_key(last).sort_bytes):
        found = indx_entry(Key.from_sort_bytes(key))[:3]
        if found != previous:
            yield found
        previous = found
