"""Search files, which map hashes of attribute names to inodes (spec 01 §3.9)."""

import struct as _struct
from collections.abc import Iterator
from enum import IntFlag
from typing import NamedTuple

from construct import Array, Int8ul, Int32ul, Int64ul, Padding, Struct

from scoutfs.format.alloc import AllocListHead
from scoutfs.format.block import LARGE_BLOCK_SIZE, BlockError, BlockHeader, BlockRef, FormatError, Ref
from scoutfs.format.checksum import Buffer
from scoutfs.format.fixed import FixedStruct

PARENT_REFS = 4094
"""Number of references in a parent block."""
ENTRY_MAX_SIZE = 26
"""Maximum size of an encoded entry in bytes."""
BLOCK_SAFE_SIZE = 65398
"""Highest offset within a block's entry area at which an entry may start."""
LOG_BLOCK_LIMIT = 16
"""Size in blocks at which a node's search log is handed over for compaction."""
COMPACT_FILES = 4
"""Maximum number of input files of a compaction."""
ENTRIES_OFFSET = 112

SrchEntry = Struct("hash" / Int64ul, "ino" / Int64ul, "id" / Int64ul)
"""A search entry in uncompressed form, which is also its sort key (24 bytes)."""

SrchFile = FixedStruct(
    "first" / SrchEntry,
    "last" / SrchEntry,
    "ref" / BlockRef,
    "blocks" / Int64ul,
    "entries" / Int64ul,
    "height" / Int8ul,
    "pad" / Padding(7),
)
"""Root of a search file, with its first and last entries (88 bytes)."""

SrchParent = Struct("hdr" / BlockHeader, "refs" / Array(PARENT_REFS, BlockRef))
"""A parent block of a search file.  Any of its references may be null."""

SrchBlock = Struct(
    "hdr" / BlockHeader,
    "first" / SrchEntry,
    "last" / SrchEntry,
    "tail" / SrchEntry,
    "entry_nr" / Int32ul,
    "entry_bytes" / Int32ul,
)
"""Header of a leaf block of a search file (112 bytes), which is followed by the encoded entries."""

SrchCompactInput = Struct("sfl" / SrchFile, "blk" / Int64ul, "pos" / Int64ul)
"""An input file of a compaction, with the position at which to resume (104 bytes)."""

SrchCompact = FixedStruct(
    "meta_avail" / AllocListHead,
    "meta_freed" / AllocListHead,
    "id" / Int64ul,
    "nr" / Int8ul,
    "flags" / Int8ul,
    "pad" / Padding(6),
    "out" / SrchFile,
    "in" / Array(COMPACT_FILES, SrchCompactInput),
)
"""A pending or running compaction (584 bytes).  Also the payload of compaction requests and responses."""


class SrchCompactFlag(IntFlag):
    """Flags of a compaction, which give its operation and its result."""

    LOG = 0x01
    SORTED = 0x02
    DELETE = 0x04
    DONE = 0x10
    ERROR = 0x20


class SearchEntry(NamedTuple):
    """An entry in a search file.  Entries compare in the order in which a sorted file stores them."""

    hash: int = 0
    ino: int = 0
    id: int = 0


FIRST_BASE = SearchEntry()
"""The base for delta-encoding the first entry in a block."""

_MASK = 2**64 - 1
_LENGTHS = _struct.Struct("<H")
_BLOCK_COUNTS = _struct.Struct("<II")
_COUNTS_OFFSET = 104
_SIZES = (*range(8), *(8,) * 8)
"""Size of a field in bytes, indexed by its stored 4-bit length."""
_PARENT = _struct.Struct("<QQ")


def encode_entry(entry: SearchEntry, base: SearchEntry = FIRST_BASE) -> bytes:
    """Encode `entry` as a delta from `base`, in 2 to 26 bytes.  Raises FormatError if a field is out of range."""
    lengths = 0
    coded = b""
    for index, (number, previous) in enumerate(zip(entry, base, strict=True)):
        if not 0 <= number <= _MASK:
            raise FormatError(f"{entry}: field out of range")
        difference = (number - previous) & _MASK
        zigzag = (difference << 1 & _MASK) ^ (_MASK if difference >> 63 else 0)
        length = (zigzag.bit_length() + 7) // 8
        lengths |= length << 4 * index
        coded += zigzag.to_bytes(length, "little")
    return _LENGTHS.pack(lengths) + coded


def decode_entry(data: Buffer, offset: int, base: SearchEntry, what: str = "srch entry") -> tuple[SearchEntry, int]:
    """Decode the entry at `offset`, encoded relative to `base`; return it and its encoded size.

    Raises BlockError if the entry exceeds `data`.
    """
    if offset + 2 > len(data):
        raise BlockError(what, "lengths")
    (lengths,) = _LENGTHS.unpack_from(data, offset)
    position = offset + 2
    # Search files have millions of entries, so convert all three fields at once instead of looping over them.
    first, second, third = _SIZES[lengths & 0xF], _SIZES[lengths >> 4 & 0xF], _SIZES[lengths >> 8 & 0xF]
    end = position + first + second + third
    if end > len(data):
        raise BlockError(what, "lengths", lengths)
    coded = int.from_bytes(data[position:end], "little")
    hash_ = coded & (1 << 8 * first) - 1
    coded >>= 8 * first
    ino = coded & (1 << 8 * second) - 1
    id_ = coded >> 8 * second
    # Each field is a zigzag-encoded difference from the base.
    entry = SearchEntry(
        base[0] + (hash_ >> 1 ^ -(hash_ & 1)) & _MASK,
        base[1] + (ino >> 1 ^ -(ino & 1)) & _MASK,
        base[2] + (id_ >> 1 ^ -(id_ & 1)) & _MASK,
    )
    return entry, end - offset


def read_entries(data: Buffer, what: str) -> Iterator[tuple[SearchEntry, int]]:
    """Yield the entries of a verified 64 KiB search block, each with its encoded size.

    Raises BlockError at the first invalid entry, after yielding those before it.
    """
    if len(data) != LARGE_BLOCK_SIZE:
        raise BlockError(what, "length", len(data), LARGE_BLOCK_SIZE)
    entry_nr, entry_bytes = _BLOCK_COUNTS.unpack_from(data, _COUNTS_OFFSET)
    if entry_bytes > LARGE_BLOCK_SIZE - ENTRIES_OFFSET:
        raise BlockError(what, "entry_bytes", entry_bytes)
    coded = bytes(data[ENTRIES_OFFSET : ENTRIES_OFFSET + entry_bytes])
    entry = FIRST_BASE
    offset = 0
    for index in range(entry_nr):
        if offset > BLOCK_SAFE_SIZE:
            raise BlockError(what, "entry_nr", entry_nr)
        try:
            entry, size = decode_entry(coded, offset, entry)
        except BlockError as error:
            raise BlockError(f"{what} entry {index}", error.field, error.stored) from None
        yield entry, size
        offset += size


def read_parent(data: Buffer, what: str) -> dict[int, Ref]:
    """Return the children of a verified 64 KiB parent block by their index.

    Empty references are omitted.  Raises BlockError.
    """
    if len(data) != LARGE_BLOCK_SIZE:
        raise BlockError(what, "length", len(data), LARGE_BLOCK_SIZE)
    refs = (Ref(*fields) for fields in _PARENT.iter_unpack(memoryview(data)[32:]))
    return {index: ref for index, ref in enumerate(refs) if ref.blkno}
