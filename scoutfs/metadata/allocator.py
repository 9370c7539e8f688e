"""Metadata block allocator of a transaction, based on a free list and a freed list (spec 04 §6.3, §6.6).

Allocating or freeing a block changes only the first blocks of the two lists.  Those are already dirty, so a
copy-on-write of another block never triggers further copies.  Between transactions, another allocator refills the free
list from a tree of free extents, and empties the freed list into such a tree.
"""

import errno
import math
from collections.abc import Sequence
from typing import Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.format.alloc import LIST_MAX_BLOCKS
from scoutfs.format.block import META_START_BLKNO, NO_REF
from scoutfs.format.extent import Extent
from scoutfs.metadata.block_lists import NO_LIST, BlockList, ListHead, ListNode, read_first, read_node
from scoutfs.metadata.extents import NoExtent
from scoutfs.metadata.free_extents import BudgetedAllocator, FreeExtents, blocks_of_change
from scoutfs.metadata.writer import BlockWriter, NoBlocks

META_FILL_TARGET = LIST_MAX_BLOCKS
"""Target size, in 64 KiB blocks, when the free list of a client or of the server is refilled."""
META_FILL_LOW = 4092
"""Number of blocks below which the free list of a client or of the server is refilled."""
MERGE_FILL_TARGET = 1028
"""Target size, in 64 KiB blocks, of the free list of a merge request.  A shorter list is refilled."""
DATA_FILL_TARGET = 1 << 20
"""Target number of free 4 KiB data blocks when the server refills a client's allocator."""
DATA_FILL_LOW = 1 << 18
"""Number of free data blocks below which the server refills a client's allocator for its next transaction."""
DATA_COMMIT_LOW = 1 << 16
"""Number of free data blocks below which a client commits to get more, unless the server has run out too."""
MERGE_BUDGET_BLOCKS = 913
"""Maximum number of blocks in a log tree at the time that it is finalized."""

_ROTATION_SPACE = LIST_MAX_BLOCKS // 4
"""Minimum number of unused entries in the first block of a freed list.  With fewer, a new first block is added."""
_ROTATED_SPACE = LIST_MAX_BLOCKS - 2
"""Number of unused entries in a freed list's newly added first block."""


def reserved_blocks(clients: int) -> int:
    """Return the number of metadata blocks to reserve so that `clients` nodes can delete files on a full volume."""
    per_client = 2 * LIST_MAX_BLOCKS + MERGE_FILL_TARGET + MERGE_BUDGET_BLOCKS
    return 2 * LIST_MAX_BLOCKS + max(1, clients) * per_client


class ListAllocator:
    """Allocator that takes blocks from the head of a free list, and adds freed blocks to the head of a freed list.

    The first call to `exchange` in a transaction opens the lists, which copies their first blocks to blocks allocated
    from `avail`.  `prepare` ends the transaction.

    avail: list of free blocks
    freed: list of freed blocks
    total_blocks: number of metadata blocks in the volume, which may be enlarged later
    reserved: number of entries at the end of the first block of `avail` that are never allocated, and stay at its end
    skipped: the same for entries at its front
    """

    def __init__(
        self,
        writer: BlockWriter,
        avail: ListHead,
        freed: ListHead,
        total_blocks: int,
        reserved: int = 0,
        skipped: int = 0,
    ) -> None:
        self.writer = writer
        self._avail = BlockList(avail)
        self._freed = BlockList(freed)
        self._total_blocks = total_blocks
        self._reserved = reserved
        self._skipped = skipped
        self._front: list[int] = []
        """The skipped entries, which are kept out of the list while it is open."""
        self._open: tuple[ListNode, ListNode] | None = None
        """Dirty first blocks of the free and the freed list; None until the transaction opens the lists."""

    @property
    def avail(self) -> ListHead:
        """Current head of the list of free blocks."""
        return self._avail.head

    @property
    def freed(self) -> ListHead:
        """Current head of the list of freed blocks."""
        return self._freed.head

    @property
    def remaining_avail(self) -> int:
        """Number of blocks that can be allocated in this transaction."""
        return self.avail.first_nr - self._reserved - self._skipped

    @property
    def remaining_freed(self) -> int:
        """Number of blocks that can be freed in this transaction."""
        space = LIST_MAX_BLOCKS - self.freed.first_nr
        return _ROTATED_SPACE if self._open is None and space < _ROTATION_SPACE else space

    @property
    def room(self) -> int:
        """Number of blocks that can be allocated, or freed without extending the freed list, whichever is less."""
        return min(self.remaining_avail, LIST_MAX_BLOCKS - self.freed.first_nr)

    def is_low(self, blocks: int) -> bool:
        """Return True if `room` is less than `blocks`, so that the transaction should end soon."""
        return self.room < blocks

    def exchange(self, count: int, freed: Sequence[int] = ()) -> list[int]:
        """Atomically allocate `count` blocks and free the blocks in `freed`; return the allocated block numbers.

        Raises NoBlocks if there are too few free blocks, ScoutfsError if the freed list is full, and DamagedBlock or
        DeviceError if the lists cannot be read.  Invalid block numbers in `freed` are reported and skipped.
        """
        if not count and not freed:
            return []
        if freed and max(freed) >= self._total_blocks:
            # This read may block the event loop, but it is rare, and the alternative is to undo a half-done change.
            self._total_blocks = max(self._total_blocks, self.writer.reader.device.sizes.read_meta_blocks())
        if freed and not (min(freed) >= META_START_BLKNO and max(freed) < self._total_blocks):
            freed = self._possible(freed)
        if self._open is None:
            self._open = self._opened()
        available, returned = self._open
        left = len(available.blknos) - self._reserved
        if count > left:
            raise NoBlocks(f"{count} blocks are needed, {left} are left for this transaction")
        if len(returned.blknos) + len(freed) > LIST_MAX_BLOCKS:
            raise ScoutfsError("too many blocks were freed in this transaction", errno.EIO)
        returned.add(freed)
        self._freed.counted(len(freed))
        self._avail.counted(-count)
        return available.take(count)

    def _possible(self, freed: Sequence[int]) -> list[int]:
        """Return the block numbers that lie within the metadata area, and report the rest as corruption."""
        possible = [blkno for blkno in freed if META_START_BLKNO <= blkno < self._total_blocks]
        for blkno in set(freed).difference(possible):
            self.writer.report_damage("freed blocks", f"{blkno} is not a metadata block")
        return possible

    def prepare(self) -> tuple[ListHead, ListHead]:
        """End the transaction, and return the heads of the free and the freed list for the caller to store."""
        if self._open is not None:
            self._open[0].prepend(self._front)
        self._open = None
        return self.avail, self.freed

    def skip(self, front: Sequence[int], lowest: int) -> None:
        """Add free blocks to the front of the free list, and skip them from now on.  Raises errors like `exchange`.

        lowest: entries below this block number are moved to the freed list
        """
        if self._open is None:
            self._open = self._opened()
        available = self._open[0]
        removed = available.rearrange(front, lowest)
        self._front = available.take(len(front))
        self._skipped = len(front)
        self._avail.counted(len(front) - len(removed))
        self.exchange(0, removed)

    def _opened(self) -> tuple[ListNode, ListNode]:
        """Make the first block of each list dirty, and return both blocks.  Nothing changes if an error is raised."""
        writer = self.writer
        if not self.avail.ref.blkno:
            raise NoBlocks("no free metadata block is left")
        available = read_first(writer, self._avail)
        first_freed = read_first(writer, self._freed)
        avail = self.avail
        freed = self.freed
        rotate = freed.ref.blkno != 0 and LIST_MAX_BLOCKS - freed.first_nr < _ROTATION_SPACE
        returned = ListNode(freed.ref) if rotate else first_freed
        # Blocks that are still dirty after a failed commit are not copied again.
        copies_avail = not writer.is_dirty(avail.ref)
        copies_freed = rotate or not freed.ref.blkno or not writer.is_dirty(freed.ref)
        if avail.first_nr - self._skipped < copies_avail + copies_freed:
            raise NoBlocks(f"only {avail.first_nr} metadata blocks are left, two are needed for the lists of them")
        self._front = available.take(self._skipped)
        blknos = available.take(copies_avail + copies_freed)
        self._avail.counted(-len(blknos))
        available.sort(except_last=self._reserved)
        old = []
        if copies_avail:
            self._avail.head = self.avail._replace(ref=writer.add(blknos.pop(0), available))
            old.append(avail.ref.blkno)
        if copies_freed:
            new = writer.add(blknos.pop(0), returned)
            self._freed.head = freed._replace(ref=new, first_nr=0 if rotate else freed.first_nr)
            if freed.ref.blkno and not rotate:
                old.append(freed.ref.blkno)
        returned.add(old)
        self._freed.counted(len(old))
        return available, returned


class RoomyAllocator(BudgetedAllocator, Protocol):
    """`BudgetedAllocator` that also exposes its block writer, which changes to block lists and extent trees need."""

    @property
    def writer(self) -> BlockWriter:
        """Block writer that holds the dirty blocks."""


def has_room(allocator: BudgetedAllocator, extents: int, height: int, blocks: int = 0) -> bool:
    """Return True if the allocator has enough blocks to modify `extents` extents in a tree of the given height.

    blocks: number of additional metadata blocks that the caller needs
    """
    most = 1 + extents * blocks_of_change(height) + blocks
    return min(allocator.remaining_avail, allocator.remaining_freed) >= most


def fill_list(
    allocator: RoomyAllocator,
    list: BlockList,
    extents: FreeExtents,
    low: int,
    target: int,
    limit: float = math.inf,
    lowest: int = META_START_BLKNO,
) -> None:
    """Refill the first block of a list from an extent tree up to `target` entries, if it has fewer than `low`.

    The refill stops early after `limit` extents, or if `allocator` runs low.  If the tree has too few blocks, all of
    them are moved to the list, and NoBlocks is raised.

    allocator: allocator for the changed blocks; `list` must not be one of its own lists
    lowest: blocks below this number are freed again instead of being added to the list
    """
    if list.head.first_nr >= low:
        return
    node = _dirty_first(allocator, list)
    while limit > 0 and list.head.first_nr < target and has_room(allocator, 1, extents.tree.root.height):
        limit -= 1
        try:
            extent = extents.allocate(target - list.head.first_nr)
        except NoExtent as error:
            raise NoBlocks(f"no free metadata block is left: a list got {list.head.first_nr} of {target}") from error
        if extent.start < META_START_BLKNO or not allocator.writer.reader.is_metadata(extent.last):
            extents.report_damage(f"{extent.start}+{extent.length} is not on the device")
            continue
        blknos = range(extent.start, extent.start + extent.length)
        unwanted = max(lowest - extent.start, 0)
        if unwanted:
            allocator.exchange(0, blknos[:unwanted])
        node.add(blknos[unwanted:])
        list.counted(len(blknos[unwanted:]))


def rearrange_list(allocator: RoomyAllocator, list: BlockList, front: Sequence[int], lowest: int) -> None:
    """Make the free blocks `front` the first entries of a list, and free its entries below the block number `lowest`.

    allocator: allocator for the changed blocks; `list` must not be one of its own lists
    """
    node = _dirty_first(allocator, list)
    removed = node.rearrange(front, lowest)
    list.counted(len(node.blknos) - list.head.first_nr)
    allocator.exchange(0, removed)


def empty_list(
    allocator: RoomyAllocator, list: BlockList, extents: FreeExtents, *others: FreeExtents, limit: float = math.inf
) -> None:
    """Move the entries of a list into an extent tree and free the list's blocks.  Stops if `allocator` runs low.

    others: additional trees of free metadata blocks; entries that are already free in any tree are skipped
    limit: maximum number of extents to insert
    """
    while limit > 0 and list.head.ref.blkno and has_room(allocator, 1, extents.tree.root.height, 1):
        if not list.head.first_nr:
            _free_first(allocator, list)
            continue
        node = _dirty_first(allocator, list)
        node.sort()
        while limit > 0 and node.blknos and has_room(allocator, 1, extents.tree.root.height, 1):
            limit -= 1
            count = extents.add(Extent(node.blknos[0], node.run()), *others)
            node.take(count)
            list.counted(-count)


def splice_list(allocator: RoomyAllocator, target: BlockList, source: BlockList) -> None:
    """Move all blocks of `source` to the front of `target`, which keeps its flags.

    Every block of `source` is copied, so that list should be short.  An error leaves both lists' entries unchanged.
    """
    if not source.head.ref.blkno:
        return
    writer = allocator.writer
    previous: ListNode | None = None
    ref = source.head.ref
    while ref.blkno:
        node = read_node(writer, ref)
        ref = writer.replace(ref, node, allocator)
        if previous is None:
            source.head = source.head._replace(ref=ref)
        else:
            previous.next = ref
        previous = node
        ref = node.next
    assert previous is not None
    previous.next = target.head.ref
    total = target.head.total_nr + source.head.total_nr
    target.head = ListHead(source.head.ref, total, source.head.first_nr, target.head.flags)
    source.head = NO_LIST


def _dirty_first(allocator: RoomyAllocator, list: BlockList) -> ListNode:
    """Make the first block of a list dirty and return it.  An empty list gets a new block."""
    node = read_first(allocator.writer, list)
    list.head = list.head._replace(ref=allocator.writer.replace(list.head.ref, node, allocator))
    return node


def _free_first(allocator: RoomyAllocator, list: BlockList) -> None:
    """Free the first block of a list after its last entry was removed."""
    following = read_first(allocator.writer, list).next
    count = len(read_node(allocator.writer, following).blknos) if following != NO_REF else 0
    allocator.exchange(0, [list.head.ref.blkno])
    allocator.writer.drop(list.head.ref.blkno)
    list.head = list.head._replace(ref=following, first_nr=count)
