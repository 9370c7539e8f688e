"""Data blocks that a mount may allocate in a transaction, and the blocks that it has freed (spec 04 §6.5)."""

from __future__ import annotations

from scoutfs.client.volume.dirty_data import DirtyData
from scoutfs.files.data.extent_map import Piece
from scoutfs.files.errors import NoDataSpace
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.store import CommitNeeded
from scoutfs.format.checksum import Buffer
from scoutfs.format.extent import Extent
from scoutfs.metadata.allocator import DATA_COMMIT_LOW
from scoutfs.metadata.blocks import NotCached
from scoutfs.metadata.free_extents import AllocatorRoot, FreeExtents

CACHED_BLOCKS = 2048
"""Blocks taken from the tree in one step for small requests; larger requests allocate from the tree directly."""

LOW = 1
"""Flag of the server: it has no more free blocks, but other mounts may have some."""


class MountSpace:
    """Free space of the data device in one transaction; implements `scoutfs.files.store.DataSpace`.

    data: receives written blocks and writes them back later
    total_blocks: size of the data device in blocks of 4 KiB; the volume may grow beyond that
    avail, freed: trees of free extents that only this mount changes

    `read` blocks on the device; while `may_block` is False it raises NotCached instead.
    """

    may_block = True

    def __init__(self, data: DirtyData, total_blocks: int, avail: FreeExtents, freed: FreeExtents) -> None:
        self.total_blocks = total_blocks
        self._data = data
        self._avail, self._freed = avail, freed
        self._cached: list[Extent] = []
        self._pending_frees: list[Extent] = []
        self._moved: list[Extent] = []
        self._taken: list[Extent] = []
        self._total_at_start = self._total
        self._is_full = bool(avail.flags & LOW) and not avail.total_len
        self.wants_commit = False
        """True if free space is low and the next transaction can bring more."""

    @property
    def available(self) -> int:
        """Number of free blocks."""
        available = self._avail.total_len
        for extent in self._cached:
            available += extent.length
        return available

    @property
    def freed_blocks(self) -> int:
        """Number of blocks that the transaction has freed, less those that it has allocated."""
        return self._total - self._total_at_start

    @property
    def writable_blocks(self) -> int | None:
        """Number of blocks that can still be written, None if the server may give this mount more."""
        return self._total if self._is_full else None

    @property
    def _total(self) -> int:
        """Number of blocks that are free for this mount, now or after the next commit."""
        return self.available + self._freed.total_len + sum(extent.length for extent in self._pending_frees)

    @property
    def pending_frees(self) -> int:
        """Number of freed extents that are not in the `freed` tree yet."""
        return len(self._pending_frees)

    def lent(self) -> list[Extent]:
        """Return the extents that the server has put into the `freed` tree, ascending; only valid before `finish`."""
        return list(self._freed.extents())

    def allocate(self, count: int) -> tuple[int, int]:
        """Return the first of at most `count` consecutive free blocks, and their number."""
        found = self._take(count) if count >= CACHED_BLOCKS else None
        if found is None:
            if not self._cached and (more := self._take(CACHED_BLOCKS)) is not None:
                self._cached.append(more)
            if not self._cached:
                # the next transaction can use the blocks that this one has freed
                if self._avail.flags & LOW and not self._pending_frees:
                    raise NoDataSpace("no free data block is left")
                raise CommitNeeded
            start, length = self._cached.pop()
            found = Extent(start, min(count, length))
            if found.length < length:
                self._cached.append(Extent(start + found.length, length - found.length))
        self.wants_commit = self.available < DATA_COMMIT_LOW and not self._avail.flags & LOW
        return found.start, found.length

    def _take(self, count: int) -> Extent | None:
        """Take up to `count` blocks out of the tree; None if it is empty.

        Blocks that the volume does not have are reported and left out: writing there would fail again and again.
        Raises DeviceTooSmall for blocks that only this host does not see.
        """
        avail = self._avail
        while avail.total_len:
            found = avail.largest()
            if found is None:
                break
            if found.end > self.total_blocks:
                self.total_blocks = max(self.total_blocks, avail.tree.writer.reader.read_data_blocks())
            total = self.total_blocks
            if found.end <= total:
                if (taken := avail.allocate(count)) is not None:
                    self._taken.append(taken)
                return taken
            start = max(found.start, total)
            avail.remove(Extent(start, found.end - start))
            avail.report_damage(f"blocks {start}+{found.end - start} are beyond the end of the data device")
        return None

    def give_back(self, blkno: int, count: int) -> None:
        """Return blocks to the free space that were just allocated and not used."""
        if self._cached and self._cached[-1].start == blkno + count:
            count += self._cached.pop().length
        self._cached.append(Extent(blkno, count))

    def free(self, blkno: int, count: int) -> None:
        """Free blocks; they enter the `freed` tree when the transaction ends."""
        self._data.forget(blkno, count)
        self._pending_frees.append(Extent(blkno, count))

    def move(self, blkno: int, count: int) -> None:
        """Record that blocks now belong to another file, or count as unwritten."""
        self._data.moved(blkno, count)
        self._moved.append(Extent(blkno, count))

    def is_moved(self, blkno: int, count: int) -> bool:
        """Return True if this transaction has called `move` for any of these blocks."""
        moved = self._moved
        return bool(moved) and any(blkno <= extent.last and extent.start < blkno + count for extent in moved)

    def is_new(self, blkno: int, count: int) -> bool:
        """Return True if all these blocks were free at the start of this transaction."""
        last = blkno + count - 1
        return sum(max(min(last, each.last) - max(blkno, each.start) + 1, 0) for each in self._taken) == count

    def read(self, blkno: int, count: int) -> bytes:
        """Return the contents of blocks.  Raises DeviceError."""
        contents = bytearray(count * BLOCK_SIZE)
        pieces = (Piece(blkno, count),)
        if not self._data.read_from_memory(pieces, memoryview(contents)):
            if not self.may_block:
                raise NotCached
            self._data.read_into(pieces, memoryview(contents))
        return bytes(contents)

    def write(self, blkno: int, data: Buffer) -> None:
        """Queue whole blocks for write-back."""
        self._data.write(blkno, data)

    def finish(self) -> tuple[AllocatorRoot, AllocatorRoot]:
        """Put all extents into the trees; return the roots of the `avail` and the `freed` tree.

        Raises the errors of `FreeExtents.insert`.  Call it again then: it continues with the remaining extents.
        """
        _add_all(self._avail, self._cached)
        self._pending_frees = _joined(self._pending_frees)
        _add_all(self._freed, self._pending_frees, self._avail)
        return self._avail.root, self._freed.root


def _add_all(tree: FreeExtents, extents: list[Extent], *others: FreeExtents) -> None:
    """Move extents to a tree, from the last one on; blocks that are free already, in `others` too, are left out."""
    while extents:
        start, length = extents[-1]
        done = tree.add(Extent(start, length), *others)
        if done < length:
            extents[-1] = Extent(start + done, length - done)
        else:
            extents.pop()


def _joined(extents: list[Extent]) -> list[Extent]:
    """Return the same blocks in as few extents as possible, in descending order."""
    joined: list[Extent] = []
    for extent in sorted(extents, reverse=True):
        if joined and extent.last + 1 == joined[-1].start:
            extent = Extent(extent.start, extent.length + joined.pop().length)
        joined.append(extent)
    return joined
