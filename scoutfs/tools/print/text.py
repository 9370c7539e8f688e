"""Formatting of the values that appear throughout `scoutfs print`: references, keys, names (spec 01 §7.2, §7.3)."""

from typing import Any

from scoutfs.format.block import BlockHeader
from scoutfs.format.checksum import checksum

NAME_MAX = 255
"""Maximum number of bytes printed for a name or a symlink target."""

_PRINTABLE = bytes(byte if 0x20 <= byte <= 0x7E else ord(".") for byte in range(256))


def header_line(data: bytes) -> str:
    """Format a block's header as one line.  If the checksum is wrong, show the calculated one next to it."""
    header = BlockHeader.parse(data[:32])
    calculated = checksum(memoryview(data)[4:])
    mismatch = "" if calculated == header.crc else f" (!= {calculated:08x})"
    return (
        f"  hdr: crc {header.crc:08x}{mismatch} magic {header.magic:08x} fsid {header.fsid:x}"
        f" blkno {header.blkno} seq {header.seq}\n"
    )


def ref(parsed: Any) -> str:
    """Format a block reference (`BlockRef`)."""
    return f"blkno {parsed.blkno} seq {parsed.seq}"


def tree_root(parsed: Any) -> str:
    """Format a B-tree root (`BtreeRoot`)."""
    return f"{ref(parsed.ref)} height {parsed.height}"


def alloc_root(parsed: Any) -> str:
    """Format the root of an allocator tree (`AllocRoot`)."""
    return f"{tree_root(parsed.root)} total_len {parsed.total_len} flags 0x{parsed.flags:x}"


def list_head(parsed: Any) -> str:
    """Format the head of an allocator list (`AllocListHead`)."""
    return f"{ref(parsed.ref)} total_nr {parsed.total_nr} first_nr {parsed.first_nr} flags 0x{parsed.flags:x}"


def srch_entry(parsed: Any) -> str:
    """Format a search entry (`SrchEntry`) as HASH.INO.ID."""
    return f"{parsed.hash:016x}.{parsed.ino}.{parsed.id}"


def srch_file(parsed: Any) -> str:
    """Format a search file descriptor (`SrchFile`).  Unlike in `ref`, the seq is printed in hexadecimal."""
    return (
        f"f {srch_entry(parsed.first)} l {srch_entry(parsed.last)} blks {parsed.blocks} ents {parsed.entries}"
        f" hei {parsed.height} blkno {parsed.ref.blkno} seq {parsed.ref.seq:016x}"
    )


def key(parsed: Any) -> str:
    """Format a key (`KeyStruct`) as its six fields, separated by dots."""
    return f"{parsed.zone}.{parsed.first}.{parsed.type}.{parsed.second}.{parsed.third}.{parsed.fourth}"


def time(sec: int, nsec: int) -> str:
    """Format a timestamp like the kernel module's tool, which pads the nanoseconds to 8 digits rather than 9."""
    return f"{sec}.{nsec:08d}"


def name(raw: bytes) -> str:
    """Format the first 255 bytes of a name, replacing anything but printable ASCII with dots."""
    return raw[:NAME_MAX].translate(_PRINTABLE).decode("ascii")


def signed(number: int) -> int:
    """Convert an unsigned 64-bit number to a signed one."""
    return number - 2**64 if number >= 2**63 else number
