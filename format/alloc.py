"""Allocator roots and lists of free blocks (spec 01 §3.6)."""

import struct as _struct
import sys
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum

from construct import Int32ul, Int64ul, Padding, Struct

from scoutfs.format.block import (
    LARGE_BLOCK_SIZE,
    NO_REF,
    BlockError,
    BlockHeader,
    BlockRef,
    FormatError,
    Magic,
    Ref,
    build,
    seal,
)
from scoutfs.format.btree import BtreeRoot
from scoutfs.format.checksum import Buffer
from scoutfs.format.fixed import FixedStruct

LIST_MAX_BLOCKS = 8185
"""Maximum number of entries in a list block."""


class AllocFlag(IntEnum):  # IntFlag operations are eight times slower
    """Flags of an allocator root or a free list head."""

    LOW = 1


AllocRoot = Struct("total_len" / Int64ul, "flags" / Int32ul, "pad" / Padding(4), "root" / BtreeRoot)
"""Root of a B-tree of free extents, with their total length in blocks (40 bytes)."""

AllocListHead = Struct("ref" / BlockRef, "total_nr" / Int64ul, "first_nr" / Int32ul, "flags" / Int32ul)
"""Head of a chain of list blocks, with their total number of entries (32 bytes)."""

AllocListBlock = FixedStruct("hdr" / BlockHeader, "next" / BlockRef, "start" / Int32ul, "nr" / Int32ul)
"""Header of a list block (56 bytes).  It is followed by the entries, which are 64-bit block numbers."""

_ENTRIES_OFFSET = 56
_HEAD = _struct.Struct("<QQII")
_HEAD_OFFSET = 32


@dataclass(frozen=True, slots=True)
class ListBlock:
    """A decoded list block.  `blknos` holds its valid entries in stored order, the first of them at index `start`."""

    next: Ref
    blknos: tuple[int, ...]
    start: int = 0


def read_list_block(data: Buffer, what: str) -> ListBlock:
    """Decode a verified 64 KiB list block.  Raises BlockError."""
    if len(data) != LARGE_BLOCK_SIZE:
        raise BlockError(what, "length", len(data), LARGE_BLOCK_SIZE)
    blkno, seq, start, nr = _HEAD.unpack_from(data, _HEAD_OFFSET)
    if start > LIST_MAX_BLOCKS:
        raise BlockError(what, "start", start)
    if nr > LIST_MAX_BLOCKS - start:
        raise BlockError(what, "nr", nr)
    return ListBlock(Ref(blkno, seq), _struct.unpack_from(f"<{nr}Q", data, _ENTRIES_OFFSET + 8 * start), start)


def build_list_block(fsid: int, ref: Ref, blknos: Sequence[int], *, start: int = 0, next: Ref = NO_REF) -> bytes:
    """Encode and seal the list block for `ref`.  Raises FormatError if there are too many entries."""
    if start < 0 or start + len(blknos) > LIST_MAX_BLOCKS:
        raise FormatError(f"{len(blknos)} entries at {start} exceed the {LIST_MAX_BLOCKS} of a list block")
    header = {"crc": 0, "magic": Magic.ALLOC_LIST, "fsid": fsid, "seq": ref.seq, "blkno": ref.blkno}
    fields = {"hdr": header, "next": next._asdict(), "start": start, "nr": len(blknos)}
    head = build(AllocListBlock, fields, "list block")
    try:
        entries = blknos if isinstance(blknos, array) else array("Q", blknos)
    except OverflowError as error:
        raise FormatError("block number out of range") from error
    if sys.byteorder == "big":
        entries = entries[:]
        entries.byteswap()
    return seal(b"".join((head, bytes(8 * start), entries)), LARGE_BLOCK_SIZE)
