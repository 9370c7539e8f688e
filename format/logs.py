"""Per-node log trees, their bloom blocks, and log merges (spec 01 §3.7, §3.8, §3.10)."""

from collections.abc import Iterable
from enum import IntFlag

from construct import Array, Int64sl, Int64ul

from scoutfs.format.alloc import AllocListHead, AllocRoot
from scoutfs.format.block import BlockHeader, BlockRef
from scoutfs.format.btree import BtreeRoot
from scoutfs.format.checksum import Buffer
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.keys import KeyStruct
from scoutfs.format.srch import SrchFile

MAX_ZONES = 1024
"""Maximum number of data zones in the bitmap of a log tree."""
BLOOM_BITS_OFFSET = 40
_TOTAL_SET = slice(32, BLOOM_BITS_OFFSET)


class LogTreesFlag(IntFlag):
    """Flags of a log tree."""

    FINALIZED = 1


class MergeRequestFlag(IntFlag):
    """Flags of a merge request."""

    SUBTREE = 1


class MergeCompleteFlag(IntFlag):
    """Flags in the result of a merge request."""

    ERROR = 1
    REMAIN = 2


LogTrees = FixedStruct(
    "meta_avail" / AllocListHead,
    "meta_freed" / AllocListHead,
    "item_root" / BtreeRoot,
    "bloom_ref" / BlockRef,
    "data_avail" / AllocRoot,
    "data_freed" / AllocRoot,
    "srch_file" / SrchFile,
    "data_alloc_zone_blocks" / Int64ul,
    "data_alloc_zones" / Array(MAX_ZONES // 64, Int64ul),
    "inode_count_delta" / Int64sl,
    "get_trans_seq" / Int64ul,
    "commit_trans_seq" / Int64ul,
    "max_item_seq" / Int64ul,
    "finalize_seq" / Int64ul,
    "rid" / Int64ul,
    "nr" / Int64ul,
    "flags" / Int64ul,
)
"""A node's log tree and allocators (472 bytes).  `inode_count_delta` is signed; `data_alloc_zones` is a bitmap."""

BloomBlock = FixedStruct("hdr" / BlockHeader, "total_set" / Int64ul)
"""Header of a bloom block (40 bytes).  In the filter that follows, bit n is bit n % 8 of byte n // 8."""

LogMergeStatus = FixedStruct(
    "next_range_key" / KeyStruct, "nr_requests" / Int64ul, "nr_complete" / Int64ul, "seq" / Int64ul
)
"""State of the merge in progress (56 bytes)."""

LogMergeRange = FixedStruct("start" / KeyStruct, "end" / KeyStruct)
"""A key range that has yet to be merged (64 bytes).  `end` is inclusive."""

LogMergeRequest = FixedStruct(
    "meta_avail" / AllocListHead,
    "meta_freed" / AllocListHead,
    "logs_root" / BtreeRoot,
    "root" / BtreeRoot,
    "start" / KeyStruct,
    "end" / KeyStruct,
    "input_seq" / Int64ul,
    "rid" / Int64ul,
    "seq" / Int64ul,
    "flags" / Int64ul,
)
"""A piece of merge work that is assigned to a client (208 bytes)."""

LogMergeComplete = FixedStruct(
    "meta_avail" / AllocListHead,
    "meta_freed" / AllocListHead,
    "root" / BtreeRoot,
    "start" / KeyStruct,
    "end" / KeyStruct,
    "remain" / KeyStruct,
    "rid" / Int64ul,
    "seq" / Int64ul,
    "flags" / Int64ul,
)
"""The result of a merge request (208 bytes)."""

LogMergeFreeing = FixedStruct("root" / BtreeRoot, "key" / KeyStruct, "seq" / Int64ul)
"""A merged log tree whose blocks are being freed (64 bytes)."""


def bloom_has(data: Buffer, bits: Iterable[int]) -> bool:
    """Return True if a 64 KiB bloom block has all of `bits` set; see `hashes.bloom_bits`."""
    return all(data[BLOOM_BITS_OFFSET + bit // 8] >> bit % 8 & 1 for bit in bits)


def bloom_set(data: bytearray, bits: Iterable[int]) -> None:
    """Set `bits` (from `hashes.bloom_bits`) in a 64 KiB bloom block, and update its `total_set` count."""
    added = 0
    for bit in bits:
        index = BLOOM_BITS_OFFSET + bit // 8
        mask = 1 << bit % 8
        if not data[index] & mask:
            added += 1
        data[index] |= mask
    total = int.from_bytes(data[_TOTAL_SET], "little") + added
    data[_TOTAL_SET] = total.to_bytes(8, "little")
