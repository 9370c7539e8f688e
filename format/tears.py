"""Superblocks of which a power cut has left only some sectors, and the copies that complete them (spec 07 §2.10).

A device writes only a sector of 512 bytes atomically, and a superblock changes in its first two.  So each new one goes
to the *staging block* first, which is on stable storage before the superblock is overwritten.
"""

from scoutfs.format.block import SECTOR_SIZE, SMALL_BLOCK_SIZE, BlockError
from scoutfs.format.superblock import SuperBlock, SuperBlockStruct

STAGING_BLKNO = 7
"""Number of the 4 KiB staging block.  The kernel module never reads or writes it."""

_COUNTERS = ("id", "seq", "next_ino", "inode_count")
"""The fields of the first sector that ordinary commits change, apart from the header."""


def build_staged(old: bytes, new: bytes) -> bytes:
    """Encode the staging block for a write of the superblock `new` over `old`."""
    return old[:SECTOR_SIZE] + new[:-SECTOR_SIZE]


def completed_by_staged(found: bytes, staged: bytes) -> bytes | None:
    """Return the superblock in a staging block if `found` is a torn write of it or over it, otherwise None."""
    new = staged[SECTOR_SIZE:].ljust(SMALL_BLOCK_SIZE, b"\0")
    if found == staged[:SECTOR_SIZE] + new[SECTOR_SIZE:]:
        return new if _is_intact(new) else None
    return completed_by(found, new)


def completed_by(found: bytes, copy: bytes) -> bytes | None:
    """Return the superblock `copy` if `found` is a torn write of it or over it, otherwise None.

    One of the two sectors must be that of `copy`.  The first has its checksum, and the second the random numbers of its
    blocks.  So the write of `copy` had begun, which it does only after its blocks are durable, and no later commit was
    completed.  Another volume, or another state of this one, has neither sector.
    """
    if not _is_intact(copy) or found[2 * SECTOR_SIZE :] != copy[2 * SECTOR_SIZE :]:
        return None
    if found[:SECTOR_SIZE] == copy[:SECTOR_SIZE]:
        return copy
    theirs = SuperBlockStruct.parse(found)
    ours = SuperBlockStruct.parse(copy)
    if theirs.hdr.seq == ours.hdr.seq:
        return None
    theirs.hdr.seq = ours.hdr.seq
    theirs.update({name: ours[name] for name in _COUNTERS})
    return copy if SuperBlock(theirs).build() == copy else None


def _is_intact(block: bytes) -> bool:
    try:
        SuperBlock.parse(block)
    except BlockError:
        return False
    return True
