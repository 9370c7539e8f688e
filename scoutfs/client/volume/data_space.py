"""Allocation and freeing of data blocks within one transaction (spec 04 §6.5)."""

from bisect import bisect_left, insort

from scoutfs.client.volume.dirty_data import DirtyData
from scoutfs.client.volume.windows import Windows
from scoutfs.files.data.extent_map import Piece
from scoutfs.files.errors import NoDataSpace
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.store import CommitNeeded, GrantNeeded
from scoutfs.format.checksum import Buffer
from scoutfs.format.extent import Extent
from scoutfs.metadata.allocator import DATA_COMMIT_LOW
from scoutfs.metadata.blocks import NotCached
from scoutfs.metadata.free_extents import AllocatorRoot, FreeExtents

CACHED_BLOCKS = 2048
"""Number of blocks taken from the `avail` tree in advance for small allocations.  Larger ones bypass this cache."""

LOW = 1
"""Allocator flag that the server sets when it has run out of free blocks.  Other nodes may still hold free blocks."""


class DataAllocator:
    """Data block allocator of one transaction; implements `scoutfs.files.store.DataSpace`.

    data: buffer that receives written blocks and writes them back later
    total_blocks: size of the data device in 4 KiB blocks; the volume may be enlarged later
    avail, freed: this node's private trees of allocatable extents and of freed extents
    windows: the free blocks that the node sets aside for growing files

    `read` may block on the device.  While `may_block` is False, it raises NotCached instead.
    """

    may_block = True
    allowance: int | None = None
    spare = 0

    def __init__(
        self, data: DirtyData, total_blocks: int, avail: FreeExtents, freed: FreeExtents, windows: Windows
    ) -> None:
        self.total_blocks = total_blocks
        self._data = data
        self._avail = avail
        self._freed = freed
        self._windows = windows
        self._cached: list[Extent] = []
        """Free extents that were taken out of `avail` but are not allocated yet."""
        self._pending_frees: list[Extent] = []
        """Freed extents that `finish` will insert into `freed`."""
        self._moved: list[Extent] = []
        """Extents that this transaction has moved to another file or marked as unwritten."""
        self._taken: list[Extent] = []
        """Extents taken out of `avail`, in ascending order, except for the blocks that `take_unlogged` has returned."""
        self._logged_frees = 0
        """Number of `_pending_frees` that `take_unlogged` has returned."""
        self._total_at_start = self._total
        self._is_full = bool(avail.flags & LOW) and not avail.total_len
        """True if neither this node nor the server had any free blocks when the transaction was opened."""
        self._has_reserve = avail.total_len >= DATA_COMMIT_LOW and not avail.flags & LOW
        """True if the transaction should end before it runs out of blocks.

        A transaction that begins with few blocks uses all of them.  On a fragmented volume the next one would begin
        with just as few, so every write would cause a commit.
        """
        self.wants_commit = False
        """True if free space is low and the server can supply more with the next transaction."""

    @property
    def available(self) -> int:
        """Number of blocks that this transaction can still allocate."""
        available = self._avail.total_len + self._windows.blocks
        for extent in self._cached:
            available += extent.length
        return available

    @property
    def freed_blocks(self) -> int:
        """Net number of blocks freed by this transaction; negative if it has allocated more than it has freed."""
        return self._total - self._total_at_start

    @property
    def writable_blocks(self) -> int | None:
        """Number of blocks that can still be written on a full volume; None if the server may supply more."""
        return self._total if self._is_full else None

    @property
    def _total(self) -> int:
        """Number of free blocks that this node owns, including those that become usable with the next commit."""
        return self.available + self._freed.total_len + sum(extent.length for extent in self._pending_frees)

    @property
    def pending_frees(self) -> int:
        """Number of freed extents that are not in the `freed` tree yet."""
        return len(self._pending_frees)

    @property
    def pending_extents(self) -> int:
        """Number of freed extents and windows that `finish` has to insert into the trees."""
        return len(self._pending_frees) + len(self._windows.held)

    @property
    def withholds_space(self) -> bool:
        """True if the transaction has freed more blocks than it can still allocate.

        The server cannot recall freed blocks before their commit, so on a full volume other nodes would get ENOSPC.
        """
        return sum(extent.length for extent in self._pending_frees) > self.available

    def lent(self) -> list[Extent]:
        """Return the extents that the server lent for a trim, in ascending order.  Only valid before `finish`."""
        return list(self._freed.extents())

    def allocate(self, count: int) -> tuple[int, int]:
        """Allocate up to `count` consecutive blocks, and return (first block number, number of blocks).

        Raises CommitNeeded if the next transaction may have free blocks, NoDataSpace if it will not, and GrantNeeded.
        """
        return self._allocate(self._allowed(count), count)

    def _allocate(self, count: int, wanted: int) -> tuple[int, int]:
        for window in self._windows.remove_unwanted():
            self._cache(*window)
        found = self._take(count) if count >= CACHED_BLOCKS else None
        if found is None:
            if not self._cached:
                refill = self._take(CACHED_BLOCKS) or self._take_window()
                if refill is not None:
                    self._cached.append(refill)
            if not self._cached:
                # Pending frees are worth a commit, because the next transaction can allocate those blocks.
                if self._avail.flags & LOW and not self._pending_frees:
                    raise NoDataSpace("no free data block is left", wanted)
                self.wants_commit = True
                raise CommitNeeded
            start, length = self._cached.pop()
            found = Extent(start, min(count, length))
            if found.length < length:
                self._cached.append(Extent(start + found.length, length - found.length))
        self.wants_commit = self._has_reserve and self.available < DATA_COMMIT_LOW
        return found.start, found.length

    def allocate_for(self, ino: int, count: int, ahead: int) -> tuple[int, int]:
        """Allocate like `allocate`, from the window of a file.  If it has none, it gets one of up to `ahead` blocks."""
        count = self._allowed(count)
        if ino in self._windows.earlier:
            self._hold_again(ino)
        start, length = self._windows.remove(ino) or self._allocate(max(count, ahead), count)
        if count < length:
            self._windows.hold(ino, Extent(start + count, length - count))
        self.wants_commit = self._has_reserve and self.available < DATA_COMMIT_LOW
        return start, min(count, length)

    def _hold_again(self, ino: int) -> None:
        """Take what is left of a file's window from an earlier transaction out of the `avail` tree."""
        start, length = self._windows.earlier[ino]
        free = self._avail.find(start)
        if free is None or free.start > start:
            self._windows.remove(ino)
            return
        window = Extent(start, min(length, free.end - start))
        self._avail.remove(window)
        insort(self._taken, window)
        self._windows.remove(ino)
        self._windows.hold(ino, window)

    def _take_window(self) -> Extent | None:
        """Take the least recently used window away from its file; return None if no window is held."""
        return self._windows.remove(next(iter(self._windows.held))) if self._windows.held else None

    def _allowed(self, count: int) -> int:
        if self.allowance == 0:
            if count > self.spare:
                raise GrantNeeded(count)
            self.spare -= count
        return min(count, self.allowance or count)

    def _take(self, count: int) -> Extent | None:
        """Take up to `count` consecutive blocks out of the `avail` tree; return None if it is empty.

        Blocks past the end of the volume are reported as corruption and dropped, because every write to them would
        fail.  Raises DeviceTooSmall if the volume has the blocks but this host still sees a smaller device.
        """
        avail = self._avail
        while avail.total_len:
            found = avail.largest()
            if found is None:
                break
            if (ino := self._windows.owner(found.start)) in self._windows.earlier:
                self._hold_again(ino)
                continue
            if found.end > self.total_blocks:
                self.total_blocks = max(self.total_blocks, avail.tree.writer.reader.read_data_blocks())
            total = self.total_blocks
            if found.end <= total:
                taken = avail.allocate(count)
                if taken is not None:
                    insort(self._taken, taken)
                return taken
            start = max(found.start, total)
            avail.remove(Extent(start, found.end - start))
            avail.report_damage(f"blocks {start}+{found.end - start} are beyond the end of the data device")
        return None

    def give_back(self, blkno: int, count: int) -> None:
        """Release blocks that were just allocated but not used, so that this transaction can allocate them again."""
        ino = self._windows.owner(blkno + count)
        if ino in self._windows.held and (rest := self._windows.remove(ino)):
            self._windows.hold(ino, Extent(blkno, count + rest.length))
        else:
            self._cache(blkno, count)

    def _cache(self, blkno: int, count: int) -> None:
        if self._cached and self._cached[-1].start == blkno + count:
            count += self._cached.pop().length
        self._cached.append(Extent(blkno, count))

    def free(self, blkno: int, count: int) -> None:
        """Free blocks.  They are inserted into the `freed` tree when the transaction is committed."""
        self._data.forget(blkno, count)
        self._pending_frees.append(Extent(blkno, count))

    def move(self, blkno: int, count: int) -> None:
        """Record that blocks were moved to another file or marked as unwritten."""
        self._data.moved(blkno, count)
        self._moved.append(Extent(blkno, count))

    @property
    def has_moved(self) -> bool:
        """True if this transaction has called `move`."""
        return bool(self._moved)

    def is_moved(self, blkno: int, count: int) -> bool:
        """Return True if this transaction has called `move` for any of these blocks."""
        moved = self._moved
        return bool(moved) and any(blkno <= extent.last and extent.start < blkno + count for extent in moved)

    def is_new(self, blkno: int, count: int) -> bool:
        """Return True if all these blocks were free at the start of this transaction, and at its last record."""
        if not self._taken:
            return False
        last = blkno + count - 1
        start = max(bisect_left(self._taken, (blkno,)) - 1, 0)
        stop = bisect_left(self._taken, (blkno + count,))
        overlaps = (min(last, extent.last) - max(blkno, extent.start) + 1 for extent in self._taken[start:stop])
        return sum(overlap for overlap in overlaps if overlap > 0) == count

    def read(self, blkno: int, count: int) -> bytes:
        """Return the current contents of `count` blocks, starting at `blkno`.  Raises DeviceError."""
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

    def take_unlogged(self) -> tuple[list[Extent], list[Extent]]:
        """Return the extents that were allocated and those that were freed since the last call, for the intent log.

        The allocated blocks then no longer count as new, because a replay makes them visible as a commit does.
        """
        unused = sorted([*self._cached, *self._windows.held.values()])
        allocated = [part for extent in self._taken for part in extent.outside(unused)]
        self._taken = unused
        freed = self._pending_frees[self._logged_frees :]
        self._logged_frees = len(self._pending_frees)
        return allocated, freed

    def finish(self) -> tuple[AllocatorRoot, AllocatorRoot]:
        """Insert all pending extents into the trees, and return the new roots of `avail` and `freed`.

        Raises the same errors as `FreeExtents.insert`.  After an error, another call resumes where this one stopped.
        """
        self._cached += self._windows.let_go()
        self._avail.add_all(self._cached)
        self._freed.add_all(self._pending_frees, self._avail)
        return self._avail.root, self._freed.root
