"""Repair of data extents: resolving who owns each data block, and deriving the free space (spec 06 §5)."""

import heapq
import struct
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from scoutfs.format.block import DATA_START_BLKNO
from scoutfs.format.extent import Extent, ExtentFlag, data_extent_key
from scoutfs.host.sorter import Sorter
from scoutfs.metadata.claims import BlockClaim, conflicts
from scoutfs.repair.output import NewItems
from scoutfs.repair.suspect_inodes import AffectedFiles, Reason

_BLOCKS_MAX = 1 << 52
_VALUE = struct.Struct("<QB7x")
_KNOWN = int(ExtentFlag.OFFLINE | ExtentFlag.UNWRITTEN)


class FileExtent(NamedTuple):
    """Extent of a file.

    start: first logical block in the file
    blkno: first block on the data device, or 0 if the extent has no storage
    """

    start: int
    length: int
    blkno: int
    flags: int
    seq: int

    @property
    def end(self) -> int:
        """The first logical block after the extent."""
        return self.start + self.length

    @property
    def is_online(self) -> bool:
        """True if the extent has device blocks that contain data."""
        return bool(self.blkno) and not self.flags & ExtentFlag.UNWRITTEN

    @property
    def is_offline(self) -> bool:
        """True if the extent's data exists only in an archive."""
        return not self.is_online and bool(self.flags & ExtentFlag.OFFLINE)

    def without_first(self, count: int) -> FileExtent | None:
        """Return the extent without its first `count` blocks, or None if nothing remains."""
        if count >= self.length:
            return None
        blkno = self.blkno + count if self.blkno else 0
        return self._replace(start=self.start + count, length=self.length - count, blkno=blkno)

    def shortened(self, end: int) -> FileExtent | None:
        """Return the extent cut off at logical block `end`, or None if nothing remains."""
        return self._replace(length=end - self.start) if end > self.start else None


def without_overlaps(extents: list[FileExtent]) -> list[FileExtent]:
    """Return a file's extents in ascending order, trimmed so that they do not overlap.

    Where extents overlap, the newest wins.  In a tie, an extent with device blocks wins over an offline one.
    """
    if all(one.end <= other.start for one, other in pairwise(extents)):
        return extents
    kept: list[FileExtent] = []
    for extent in sorted(extents, key=lambda extent: (-extent.seq, not extent.blkno)):
        index = bisect_right(kept, extent.start, key=lambda other: other.end)
        rest: FileExtent | None = extent
        while rest is not None and index < len(kept) and kept[index].start < rest.end:
            other = kept[index]
            before = rest.shortened(other.start)
            if before is not None:
                kept.insert(index, before)
                index += 1
            rest = rest.without_first(other.end - rest.start)
            index += 1
        if rest is not None:
            kept.insert(index, rest)
    return kept


class Extents:
    """Collector for the extents of all files, which resolves conflicts between them and writes them to the new tree.

    data_total: number of blocks on the data device
    copied: number of extents that shared blocks with another extent, and were given their own copy
    """

    def __init__(self, data_total: int, output: NewItems, named: AffectedFiles) -> None:
        self._total = data_total
        self._output = output
        self._named = named
        self._extents = Sorter()
        self._removed: set[BlockClaim] = set()
        self.copied = 0

    def placed(self, extent: FileExtent) -> FileExtent | None:
        """Return `extent` with its flags corrected, or None if it is empty, out of range, or just a hole."""
        start, length, blkno, flags, _ = extent
        if not length or start + length > _BLOCKS_MAX:
            return None
        if blkno:
            if not DATA_START_BLKNO <= blkno <= self._total - length:
                return None
            flags &= _KNOWN
            if flags == ExtentFlag.OFFLINE:
                flags = _KNOWN
        elif flags & ExtentFlag.OFFLINE:
            flags = int(ExtentFlag.OFFLINE)
        else:
            return None
        return extent._replace(flags=flags)

    def add(self, ino: int, extent: FileExtent) -> None:
        """Add an extent that belongs to inode `ino`."""
        if extent.blkno:
            self._extents.add(
                BlockClaim(extent.blkno, extent.length, ino, extent.start, extent.flags, extent.seq).build()
            )
        else:
            self._write(ino, extent)

    def resolve(
        self, free: Iterable[Extent], doubts: Container[int], has_copy: Callable[[int], bool], *, may_copy: bool
    ) -> Counter[int]:
        """Remove outdated extents, and report files that share blocks.  Return {inode number: online blocks lost}.

        free: the free extents that the damaged volume records
        doubts: inodes whose extents may be outdated
        has_copy: returns True for an archived inode, whose lost blocks become offline instead of holes
        may_copy: True if `separate` will be called; otherwise, of two extents that share blocks, the older is removed
        """
        recorded = Sorter()
        for extent in free:
            if extent.length and DATA_START_BLKNO <= extent.start <= extent.last < self._total:
                recorded.add(BlockClaim.free(extent).build())
        outdated = set()
        for older, newer in conflicts(map(BlockClaim.parse, heapq.merge(self._extents, recorded))):
            if older.ino in doubts or (newer.ino and not may_copy):
                outdated.add(older)
            if older.ino not in doubts:
                for ino in {older.ino, newer.ino} - {0}:
                    self._named.add(ino, Reason.SHARED_DATA)
        recorded.close()
        self._removed |= outdated
        lost = Counter[int]()
        for claim in outdated:
            stale = _extent(claim)
            is_archived = stale.is_online and has_copy(claim.ino)
            if stale.is_offline or is_archived:
                self._write(claim.ino, stale._replace(blkno=0, flags=int(ExtentFlag.OFFLINE)))
            if stale.is_online:
                lost[claim.ino] += claim.length
                self._named.add(claim.ino, Reason.OFFLINE if is_archived else Reason.LOST_DATA)
        return lost

    def separate(self, copy: Callable[[Extent, int], None]) -> None:
        """Give each cross-linked extent its own blocks, by copying its data to free space.

        copy: function that copies a range of device blocks to the given destination block

        Call this only if no metadata was lost, because otherwise seemingly free blocks may still hold data.  If free
        space runs out, the remaining extents stay shared.
        """
        moving = [claim for claim, end in self._sweep() if claim.blkno < end]
        if not moving:
            return
        gaps = self._gaps()
        gap = next(gaps, None)
        moved = []
        for claim in moving:
            rest: FileExtent | None = _extent(claim)
            pieces = []
            while rest is not None and gap is not None:
                length = min(rest.length, gap.length)
                pieces.append((rest._replace(length=length), gap.start))
                gap = Extent(gap.start + length, gap.length - length) if length < gap.length else next(gaps, None)
                rest = rest.without_first(length)
            if rest is not None:
                break
            moved.append((claim, pieces))
        for claim, pieces in moved:
            self._removed.add(claim)
            for piece, blkno in pieces:
                if piece.is_online:
                    copy(Extent(piece.blkno, piece.length), blkno)
                self.add(claim.ino, piece._replace(blkno=blkno))
        self.copied = len(moved)

    def free(self) -> Iterator[Extent]:
        """Write the items of all extents, and return an iterator over the free ranges between them."""
        for claim, _ in self._sweep():
            self._write(claim.ino, _extent(claim))
        return self._gaps()

    def _gaps(self) -> Iterator[Extent]:
        end = DATA_START_BLKNO
        for claim, end_before in self._sweep():
            if claim.blkno > end_before:
                yield Extent(end_before, claim.blkno - end_before)
            end = max(end_before, claim.end)
        if end < self._total:
            yield Extent(end, self._total - end)

    def _sweep(self) -> Iterator[tuple[BlockClaim, int]]:
        """Yield (extent, end) in device order, where `end` is the highest end block of all preceding extents."""
        end = DATA_START_BLKNO
        for claim in map(BlockClaim.parse, self._extents):
            if claim not in self._removed:
                yield claim, end
                end = max(end, claim.end)

    def close(self) -> None:
        """Discard the collected extents and their temporary files."""
        self._extents.close()

    def _write(self, ino: int, extent: FileExtent) -> None:
        key = data_extent_key(ino, Extent(extent.start, extent.length))
        self._output.item(key, _VALUE.pack(extent.blkno, extent.flags), extent.seq)


def _extent(claim: BlockClaim) -> FileExtent:
    return FileExtent(claim.start, claim.length, claim.blkno, claim.flags, claim.seq)
