# cython: annotation_typing=False, auto_pickle=False, infer_types=False, cdivision=True
"""Hash functions for names and keys (spec 01 §5)."""

from __future__ import annotations

import struct as _struct
from collections.abc import Iterable

from scoutfs.format.checksum import Buffer, checksum

LEAF_BUCKETS = 1512
"""Number of buckets in the hash table of a leaf."""
BLOOM_BITS = 523968
"""Number of usable bits in a bloom block."""
BLOOM_HASHES = 3
"""Number of bits that each key sets in a bloom block."""

_BLOOM_SHIFT = 19
_FINGERPRINT_BITS = 32


_BASIS_32 = 0x811C9DC5
_PRIME_32 = 0x01000193
_MASK_32 = 0xFFFFFFFF


def hash32(data: bytes) -> int:
    """Return the 32-bit FNV-1a hash of `data`."""
    value = _BASIS_32
    for byte in data:
        value = ((value ^ byte) * _PRIME_32) & _MASK_32
    return value


def hash32_of_columns(columns: Iterable[bytes], count: int) -> tuple[int, ...]:
    """Return the `hash32` of `count` strings of equal length; byte i of `columns[n]` is byte n of string i."""
    # All strings are hashed in parallel, each in a 64-bit lane of one large integer.  A product of two 32-bit numbers
    # cannot overflow its lane.  There are two shortcuts: a column of zeros only defers a multiplication, and a column
    # of equal bytes needs no conversion.  Most columns are of one of these kinds.
    ones = int.from_bytes((1).to_bytes(8, "little") * count, "little")
    mask, value = ones * _MASK_32, ones * _BASIS_32
    lanes = bytearray(8 * count)
    factor = 1
    for column in columns:
        if column.count(column[:1]) == count:
            if column[0]:
                value = (value * factor & mask) ^ ones * column[0]
                factor = 1
        else:
            lanes[::8] = column
            value = (value * factor & mask) ^ int.from_bytes(lanes, "little")
            factor = 1
        factor = factor * _PRIME_32 & _MASK_32
    hashes = (value * factor & mask).to_bytes(8 * count, "little")
    return _struct.unpack(f"<{count}Q", hashes)


def hash64(data: Buffer) -> int:
    """Return the 64-bit FNV-1a hash of `data`.  Search entries contain this hash of the full attribute name."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = ((value ^ byte) * 0x100000001B3) & 0xFFFFFFFFFFFFFFFF
    return value


def leaf_bucket(key: Buffer) -> int:
    """Return the hash bucket (0 to 1511) at which the search for a 32-byte key in a leaf starts."""
    return hash32(bytes(key)) % LEAF_BUCKETS


def dirent_name_hash(name: bytes) -> int:
    """Return the 64-bit hash of a file name: 32 evenly spaced bits of the name, followed by its `hash32`."""
    fingerprint, size = 0, 8 * len(name)
    step = max(size // _FINGERPRINT_BITS, 1)
    for number in range(_FINGERPRINT_BITS):
        at = number * step
        fingerprint = fingerprint << 1 | (name[at // 8] >> 7 - at % 8 & 1 if at < size else 0)
    return fingerprint << 32 | hash32(name)


def xattr_name_hash(name: Buffer) -> int:
    """Return the 32-bit hash of an attribute's full name, including the prefix, for its key."""
    return checksum(name)


def bloom_bits(key: Buffer) -> tuple[int, int, int]:
    """Return the three bit indexes (0 to 523967, not always distinct) that a 32-byte key sets in a bloom block."""
    value = hash64(key)
    first, second, third = ((value >> _BLOOM_SHIFT * i & 0xFFFFFFFF) % BLOOM_BITS for i in range(BLOOM_HASHES))
    return first, second, third
