"""Blocks: sizes, types, common header, sealing and verification (spec 01 §1, §2)."""

from collections.abc import Mapping
from enum import IntEnum
from typing import Any, NamedTuple

from construct import ConstructError as _ConstructError
from construct import Container, Int32ul, Int64ul, Struct

from scoutfs.format.checksum import Buffer, checksum
from scoutfs.format.fixed import FixedStruct

SECTOR_SIZE = 512
"""Size in bytes of the largest write that a power cut cannot tear."""

SMALL_BLOCK_SIZE = 4096
"""Size in bytes of superblocks, quorum blocks and file data blocks.  Also the unit of block numbers 16 to 31."""

LARGE_BLOCK_SIZE = 65536
"""Size in bytes of all other metadata blocks.  Also the unit of the block numbers in references."""

SUPER_BLKNO = 16
SUPER_OFFSET = SUPER_BLKNO * SMALL_BLOCK_SIZE
"""Byte offset of the superblock on either device."""
QUORUM_BLKNO = 17
QUORUM_MAX_SLOTS = 15
META_START_BLKNO = 2
"""Number of the first 64 KiB block on the metadata device that the allocator may use."""
DATA_START_BLKNO = 64
"""Number of the first 4 KiB block on the data device that the allocator may use."""


class Magic(IntEnum):
    """Block types (spec 01 §2.3)."""

    SUPER = 0x103C428B
    QUORUM = 0xBC310868
    BTREE = 0xE597F96D
    BLOOM = 0x31995604
    SRCH_BLOCK = 0x897E4A7D
    SRCH_PARENT = 0xB23A2A05
    ALLOC_LIST = 0x8A93AC83
    INTENT_LOG = 0x6C1D7E52
    """Extension: a 4 KiB page of an intent log (spec 07 §13.2)."""
    BACKUP = 0x5B2E91C7
    """Extension: a 4 KiB page with a second superblock (spec 07 §2.9)."""
    KEY = 0x7A4B19E3
    """Extension: a 4 KiB block with the volume's key (spec 07 §7.7)."""
    LABEL = 0x4C9D36A5
    """Extension: a 4 KiB block with the volume's label (spec 07 §2.12)."""


BlockHeader = FixedStruct(
    "crc" / Int32ul,
    "magic" / Int32ul,
    "fsid" / Int64ul,
    "seq" / Int64ul,
    "blkno" / Int64ul,
)
"""Header of every block, 32 bytes (spec 01 §2.1)."""

BlockRef = Struct("blkno" / Int64ul, "seq" / Int64ul)
"""Reference to a 64 KiB block (16 bytes).  Block number 0 is the null reference (spec 01 §2.4)."""


class Ref(NamedTuple):
    """A decoded reference: the number of a 64 KiB metadata block, and the `seq` expected in its header."""

    blkno: int = 0
    seq: int = 0


NO_REF = Ref()
"""The null reference, which points to no block."""


class FormatError(ValueError):
    """Invalid encoded data, or a value that cannot be encoded."""


class BlockError(FormatError):
    """A block or structure failed verification.

    what: description of the block
    field: the check that failed: `length`, `crc`, `magic`, `fsid`, `blkno`, `seq` or another field of the structure
    stored: the value found in the block, or None if the structure could not be parsed
    expected: the correct value, or None if several values are valid
    """

    def __init__(self, what: str, field: str, stored: int | None = None, expected: int | None = None) -> None:
        self.what = what
        self.field = field
        self.stored = stored
        self.expected = expected
        if stored is None:
            text = f"{what}: bad {field}"
        elif field in ("length", "blkno"):
            text = f"{what}: {field} is {stored}, expected {expected}"
        elif expected is None:
            text = f"{what}: bad {field} {stored:#x}"
        else:
            text = f"{what}: {field} is {stored:#x}, expected {expected:#x}"
        super().__init__(text)


def seal(block: Buffer, size: int) -> bytes:
    """Pad `block` with zeros to `size` bytes, and return it with the checksum stored in its first four bytes."""
    if len(block) > size:
        raise BlockError("block", "length", len(block), size)
    body = memoryview(block)[4:]
    padding = bytes(size - max(len(block), 4))
    return b"".join((checksum(body, padding).to_bytes(4, "little"), body, padding))


def is_sealed(block: Buffer) -> bool:
    """Return True if the first four bytes of a block are its checksum."""
    return int.from_bytes(block[:4], "little") == checksum(memoryview(block)[4:])


def verify_block(
    what: str,
    data: Buffer,
    size: int,
    magic: Magic,
    *,
    fsid: int | None = None,
    blkno: int | None = None,
    seq: int | None = None,
) -> Container[Any]:
    """Verify a block and return its parsed `BlockHeader`.

    Checks length, crc, magic, fsid, blkno and seq in this order; the last three only if an expected value is given.
    Raises BlockError.
    """
    if len(data) != size:
        raise BlockError(what, "length", len(data), size)
    header = BlockHeader.parse(bytes(data[:32]))
    calculated = checksum(memoryview(data)[4:])
    if header.crc != calculated:
        raise BlockError(what, "crc", header.crc, calculated)
    if header.magic != magic:
        raise BlockError(what, "magic", header.magic, magic)
    for field, expected in (("fsid", fsid), ("blkno", blkno), ("seq", seq)):
        if expected is not None and header[field] != expected:
            raise BlockError(what, field, header[field], expected)
    return header


def parse(declaration: Any, data: Buffer, what: str) -> Container[Any]:
    """Parse `data` with a construct declaration.  Raises BlockError for invalid data."""
    try:
        return declaration.parse(bytes(data))
    except _ConstructError as error:
        raise BlockError(what, str(error.path or "structure").rsplit("-> ", 1)[-1]) from error


def build(declaration: Any, fields: Mapping[str, Any], what: str) -> bytes:
    """Encode `fields` with a construct declaration.  Raises FormatError for missing or invalid fields."""
    try:
        return bytes(declaration.build(fields))
    except (_ConstructError, KeyError) as error:
        raise FormatError(f"{what}: {error}") from error
