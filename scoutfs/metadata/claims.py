"""Detection of extents that claim the same data blocks on a damaged volume.  Pure.

If items are lost, an outdated version of an extent may be all that remains.  Its blocks may since have been freed or
given to another file.  The newer claim wins, and a record of free space counts as newer than any extent.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from scoutfs.format.extent import Extent

_RECORD = struct.Struct(">QQQQBQ")
_LATEST = 2**64 - 1


class BlockClaim(NamedTuple):
    """Claim by a file, or by free space, to `length` device blocks starting at `blkno`.

    ino: the file's inode number, or 0 for free space
    start: the extent's first logical block in the file
    flags, seq: the flags and seq of the extent's item
    """

    blkno: int
    length: int
    ino: int
    start: int
    flags: int
    seq: int

    @classmethod
    def free(cls, extent: Extent) -> BlockClaim:
        """Return the claim for an extent that is recorded as free."""
        return cls(extent.start, extent.length, 0, 0, 0, _LATEST)

    @classmethod
    def parse(cls, record: bytes) -> BlockClaim:
        """Decode a claim that was encoded by `build`."""
        return cls(*_RECORD.unpack(record))

    def build(self) -> bytes:
        """Encode the claim as bytes that sort in the same order as claims do."""
        return _RECORD.pack(*self)

    @property
    def end(self) -> int:
        """First block after the claimed range."""
        return self.blkno + self.length


def conflicts(claims: Iterable[BlockClaim]) -> Iterator[tuple[BlockClaim, BlockClaim]]:
    """Yield (older, newer) for each pair of overlapping claims in which the older claim belongs to a file.

    claims: claims in ascending order
    """
    active: list[BlockClaim] = []  # earlier claims that extend into the current one
    for claim in claims:
        active = [other for other in active if other.end > claim.blkno]
        for other in active:
            older, newer = (other, claim) if other.seq < claim.seq or not claim.ino else (claim, other)
            if older.ino:
                yield older, newer
        active.append(claim)
