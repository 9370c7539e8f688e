"""Extents that claim the same blocks.  Pure.

If items are lost, an older version of an extent may be all that is left.  Its blocks may be free by now, or have the
contents of another file.  The later claim is the true one, and the records of free space are later than all extents.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from scoutfs.format.extent import Extent

_RECORD = struct.Struct(">QQQQBQ")
_LATEST = 2**64 - 1


class Claim(NamedTuple):
    """Claim on `length` blocks from `blkno` on.

    ino: the file, 0 for free space
    start, flags, seq: first block in the file, flags and seq of the extent's item
    """

    blkno: int
    length: int
    ino: int
    start: int
    flags: int
    seq: int

    @classmethod
    def free(cls, extent: Extent) -> Claim:
        """Return the claim of a record of free space."""
        return cls(extent.start, extent.length, 0, 0, 0, _LATEST)

    @classmethod
    def parse(cls, record: bytes) -> Claim:
        """Decode the result of `build`."""
        return cls(*_RECORD.unpack(record))

    def build(self) -> bytes:
        """Return a record that sorts like the claim."""
        return _RECORD.pack(*self)

    @property
    def end(self) -> int:
        """Block behind the claim."""
        return self.blkno + self.length


def conflicts(claims: Iterable[Claim]) -> Iterator[tuple[Claim, Claim]]:
    """Yield the older and the newer one of all pairs that overlap; the older one belongs to a file.

    claims: in ascending order
    """
    reaching: list[Claim] = []
    for claim in claims:
        reaching = [other for other in reaching if other.end > claim.blkno]
        for other in reaching:
            older, newer = (other, claim) if other.seq < claim.seq or not claim.ino else (claim, other)
            if older.ino:
                yield older, newer
        reaching.append(claim)
