"""The backup: a second copy of the first MiB of the metadata device, far from its start (spec 07 §2.9).

The backup's 16 blocks stay recorded as free, as the first entries of the server's two free lists.  A server that keeps
the backup skips them.  Any other server overwrites block 0 or 1 of them with its first commit, so a backup that is no
longer being updated destroys itself.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass

from construct import Bytes, Int64ul

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE, BlockHeader, Magic, seal, verify_block
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.superblock import SuperBlock, SuperBlockStruct

START_BYTES = 1 << 20
"""Size of the start of a device, which partitioning tools and volume managers overwrite."""
BACKUP_BLOCKS = START_BYTES // LARGE_BLOCK_SIZE
"""Number of 64 KiB blocks in a backup, and in the start of a device."""

WITNESS_BLKNO = BACKUP_BLOCKS
"""The first 64 KiB block after the start.  It changes after a repair by a version that knows no backups."""
FIRST_ALLOCATED_BLKNO = WITNESS_BLKNO + 1
"""The lowest 64 KiB block that a server allocates if the volume can have a backup."""

SAMPLED_BLKNO = START_BYTES // SMALL_BLOCK_SIZE
"""The 4 KiB block of the data device whose digest a backup holds: the first one after the start."""
NO_SAMPLE = bytes(16)

_LEAST_ORDER = 10
_PLACES_PER_ORDER = 8

BackupPage = FixedStruct(
    "hdr" / BlockHeader,
    "sample" / Bytes(len(NO_SAMPLE)),
    "witness" / Int64ul,
    "super_block" / Bytes(SuperBlockStruct.sizeof()),
)
"""First 1544 bytes of blocks 0 and 1 of a backup; the rest of their first 4096 bytes is zero."""


@dataclass(frozen=True, slots=True)
class Page:
    """The first 4 KiB of block 0 or 1 of a backup.  Block 0 has the current superblock.

    blkno: number of the 64 KiB block that holds the page
    tag: a random number that both pages of a backup share
    sample: `sample_of` the data block `SAMPLED_BLKNO`, or `NO_SAMPLE`
    witness: the seq of the block `WITNESS_BLKNO`, or 0 if that is not an intact block of the volume
    super_block: the 4096 bytes of the metadata device's superblock
    """

    fsid: int
    blkno: int
    tag: int
    sample: bytes
    witness: int
    super_block: bytes

    @classmethod
    def parse(cls, data: bytes, blkno: int, fsid: int | None) -> Page:
        """Decode and verify a page of the volume `fsid`, or of any volume if that is None.  Raises BlockError."""
        header = verify_block("backup", data, SMALL_BLOCK_SIZE, Magic.BACKUP, fsid=fsid, blkno=blkno)
        raw = BackupPage.parse(data)
        super_block = bytes(raw.super_block).ljust(SMALL_BLOCK_SIZE, b"\0")
        SuperBlock.parse(super_block, "backup")
        return cls(header.fsid, blkno, header.seq, bytes(raw.sample), raw.witness, super_block)

    def build(self) -> bytes:
        """Encode the page as 4096 bytes with a valid checksum."""
        hdr = {"crc": 0, "magic": Magic.BACKUP, "fsid": self.fsid, "seq": self.tag, "blkno": self.blkno}
        start = self.super_block[: SuperBlockStruct.sizeof()]
        fields = {"hdr": hdr, "sample": self.sample, "witness": self.witness, "super_block": start}
        return seal(BackupPage.build(fields), SMALL_BLOCK_SIZE)


def places(total_blocks: int) -> Iterator[int]:
    """Yield the 64 KiB blocks at which a backup can begin on a device of `total_blocks`, in ascending order.

    There are eight for each doubling of the size.  They do not move if the device grows.
    """
    step = (1 << _LEAST_ORDER) // _PLACES_PER_ORDER
    place = (1 << _LEAST_ORDER) + step
    while place + BACKUP_BLOCKS <= total_blocks:
        yield place
        if place == 2 * _PLACES_PER_ORDER * step:
            step *= 2
        place += step


def list_front(place: int, index: int) -> tuple[int, ...]:
    """Return the entries with which the server's free list `index` begins if the backup is at `place`.

    The order is one that sorting and refilling a list never produce.
    """
    first, *others = range(place + index, place + BACKUP_BLOCKS, 2)
    return first, *reversed(others)


def sample_of(block: bytes) -> bytes:
    """Return the 16-byte digest by which a backup recognizes a data block."""
    return hashlib.sha256(block).digest()[: len(NO_SAMPLE)]
