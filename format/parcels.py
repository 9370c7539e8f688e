"""Parcels: the uncommitted items that travel with a cluster lock (spec 07 §14)."""

import struct

from scoutfs.format.block import FormatError
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.intent_log import build_items, parse_items

ALLOWS_PARCEL = b"\1"
"""The byte after the lock in an invalidation that a node may answer with a parcel."""

UNCHANGED = b"\0"
"""The byte in place of a parcel with which a writer says that the parcel of its grant still holds."""

_HEADER = struct.Struct("<QI")
"""Start of a parcel: the seq of the sender's transaction, and the number of items."""


def build_parcel(trans_seq: int, items: Leaf) -> bytes:
    """Encode a parcel."""
    return _HEADER.pack(trans_seq, len(items.keys)) + build_items(items)


def parcel_seq(parcel: bytes) -> int:
    """Return the seq of the transaction that has the items of a parcel.  Raises FormatError."""
    return _header(parcel)[0]


def parse_parcel(parcel: bytes) -> Leaf:
    """Decode the items of a parcel.  Raises FormatError."""
    items, end = parse_items(parcel, _HEADER.size, _header(parcel)[1])
    if end != len(parcel):
        raise FormatError(f"a parcel has {len(parcel) - end} bytes after its items")
    return items


def _header(parcel: bytes) -> tuple[int, int]:
    if len(parcel) < _HEADER.size:
        raise FormatError(f"a parcel of {len(parcel)} bytes")
    return _HEADER.unpack_from(parcel)
