"""Cache of a file's extents, for repeated reads (spec 06 §5.1, §5.4)."""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from scoutfs.files.data.extents import BLOCK_MAX, DataExtent, read_extents
from scoutfs.files.errors import OfflineError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.items import Items

EXTENTS_MAX = 1024
"""Maximum number of extents to read ahead."""
EXTENTS_FEW = 64
"""Number of extents to read ahead for random access."""
MAPS_MAX = 64
"""Maximum number of extent maps that are cached per file."""


class Piece(NamedTuple):
    """Run of `length` contiguous device blocks starting at `blkno`.  A `blkno` of 0 means that it reads as zeros."""

    blkno: int
    length: int


class ExtentMap(NamedTuple):
    """Mapping of the blocks `first` to `last` of file `ino`; blocks without an extent are a hole."""

    ino: int
    first: int
    last: int
    extents: Sequence[DataExtent]

    def covers(self, first: int, last: int) -> bool:
        """Return True if the map covers the file blocks from `first` to `last`."""
        return self.first <= first and last <= self.last

    def pieces(self, first: int, last: int) -> list[Piece]:
        """Return the device locations of the file's blocks `first` to `last`, which the map must cover.

        Raises OfflineError if any of them is offline.
        """
        pieces: list[Piece] = []
        at = first
        begin = bisect_right(self.extents, first, key=_end)
        for extent in islice(self.extents, begin, None):
            if extent.start > last:
                break
            start = max(extent.start, first)
            end = min(extent.end, last + 1)
            if extent.offline:
                raise OfflineError(self.ino, start * BLOCK_SIZE, (end - start) * BLOCK_SIZE)
            _add(pieces, 0, start - at)
            _add(pieces, extent.blkno + start - extent.start if extent.written else 0, end - start)
            at = end
        _add(pieces, 0, last + 1 - at)
        return pieces


class KnownExtents:
    """Cached extent maps of parts of one file, so that random reads do not load thousands of extents."""

    def __init__(self) -> None:
        self._maps: deque[ExtentMap] = deque(maxlen=MAPS_MAX)

    def find(self, first: int, last: int) -> ExtentMap | None:
        """Return a map that covers these blocks, or None if there is none."""
        for known in self._maps:
            if known.covers(first, last):
                return known
        return None

    def add(self, known: ExtentMap) -> None:
        """Add an extent map to the cache, evicting the oldest map if the cache is full."""
        self._maps.appendleft(known)

    def ahead(self, first: int) -> int:
        """Return the number of extents to read ahead from block `first`.  The number grows during sequential reads."""
        for known in self._maps:
            if known.first <= first <= known.last + 1:
                return min(4 * len(known.extents), EXTENTS_MAX)
        return EXTENTS_FEW


def read_map(
    items: Items, ino: int, total_data_blocks: int, first: int, last: int, ahead: int = EXTENTS_MAX
) -> ExtentMap:
    """Read a file's extent map starting at block `first`, covering `last` and at least `ahead` extents if they exist.

    Raises DamagedItem, and errors from reading items.
    """
    extents = []
    for extent in read_extents(items, ino, total_data_blocks, first):
        extents.append(extent)
        if len(extents) >= ahead and extent.end > last:
            return ExtentMap(ino, first, extent.end - 1, extents)
    return ExtentMap(ino, first, BLOCK_MAX, extents)


def spans_of(pieces: Sequence[tuple[int, int]], buffer: memoryview) -> list[tuple[int, memoryview]]:
    """Prepare a read into `buffer`: zero the holes, and return (device offset, buffer slice) for each piece with data.

    `pieces` are consecutive in the file, and `buffer` must be exactly as large as all of them together.
    """
    spans = []
    at = 0
    for blkno, length in pieces:
        size = length * BLOCK_SIZE
        if blkno:
            spans.append((blkno * BLOCK_SIZE, buffer[at : at + size]))
        else:
            buffer[at : at + size] = bytes(size)
        at += size
    return spans


def _end(extent: DataExtent) -> int:
    return extent.end


def _add(pieces: list[Piece], blkno: int, length: int) -> None:
    """Append blocks to a list of pieces, merged with the last piece if contiguous."""
    if length <= 0:
        return
    if pieces:
        known = pieces[-1]
        if blkno == (known.blkno + known.length if known.blkno else 0):
            pieces[-1] = Piece(known.blkno, known.length + length)
            return
    pieces.append(Piece(blkno, length))
