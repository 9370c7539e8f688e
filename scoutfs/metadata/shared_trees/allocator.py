"""The server's metadata allocator, which uses one pair of block lists while refilling the other (spec 04 §6.7).

The last committed superblock still refers to blocks that are being freed now, so they must not be reused before the
next commit.  A freed block goes on the active pair's freed list.  A later commit moves it to a tree of free extents,
and the allocator draws from that tree only after swapping the two trees.

If the volume has a backup (spec 07 §2.9), its blocks are the first entries of the two free lists.  They are never
allocated then, and neither are the blocks at the start of the device, so that the backup's copies of these stay right.
"""

import math
from collections.abc import Sequence
from typing import Any

from scoutfs.format.backup import BACKUP_BLOCKS, FIRST_ALLOCATED_BLKNO, list_front, places
from scoutfs.format.block import META_START_BLKNO
from scoutfs.format.extent import Extent
from scoutfs.metadata.allocator import ListAllocator, empty_list, fill_list, has_room, rearrange_list, splice_list
from scoutfs.metadata.block_lists import NO_LIST, BlockList, ListHead, read_first, read_node
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.free_extents import AllocatorRoot, FreeExtents
from scoutfs.metadata.shared_trees.watermarks import LISTED_EXTENTS, AllocatorWatermarks
from scoutfs.metadata.writer import BlockWriter, NoBlocks

_FEW = 64

_BACKLOG_SHARE = 64
"""Divisor for a long freed list: a commit moves at least 1/_BACKLOG_SHARE of it to the tree of free extents."""


class ServerAllocator:
    """The allocator for all metadata blocks that the server writes, including those of its own trees and lists.

    Client blocks bypass the active pair of lists: clients are supplied from `meta_avail`, and the blocks they return go
    to `other_freed`.

    super_block: a parsed `SuperBlockStruct`.  The constructor raises DeviceError if its lists cannot be read.
    """

    def __init__(self, writer: BlockWriter, super_block: Any, targets: AllocatorWatermarks) -> None:
        self.writer = writer
        self.targets = targets
        self._total_blocks = super_block.total_meta_blocks
        avail = [ListHead.of(head) for head in super_block.server_meta_avail]
        freed = [ListHead.of(head) for head in super_block.server_meta_freed]
        self.backup_place = self._find_backup(avail)
        """The 64 KiB block at which the backup begins, or None if the lists hold none."""
        self._index = int(avail[1].total_nr > avail[0].total_nr)
        self._use(avail[self._index], freed[self._index])
        self.other_avail = BlockList(avail[1 - self._index])
        self.other_freed = BlockList(freed[1 - self._index])
        self._trees = [FreeExtents(writer, self, AllocatorRoot.of(root)) for root in super_block.meta_alloc]
        self._avail_tree = int(self._trees[1].total_len > self._trees[0].total_len)

    @property
    def meta_avail(self) -> FreeExtents:
        """The tree of free extents from which block lists are refilled."""
        return self._trees[self._avail_tree]

    @property
    def meta_freed(self) -> FreeExtents:
        """Tree of free extents that freed blocks are moved to."""
        return self._trees[1 - self._avail_tree]

    @property
    def free_blocks(self) -> int:
        """Total free blocks in both trees, although those in `meta_freed` are usable only after a commit."""
        return sum(tree.total_len for tree in self._trees)

    @property
    def remaining_avail(self) -> int:
        """Number of blocks that can be allocated before the next commit."""
        return self._active.remaining_avail

    @property
    def remaining_freed(self) -> int:
        """Number of blocks that can be freed before the next commit."""
        return self._active.remaining_freed

    @property
    def few(self) -> int:
        """The number of blocks that counts as small: few enough to free individually, or to leave for later."""
        return min(_FEW, self.targets.of_change // 8)

    def is_low(self, blocks: int) -> bool:
        """Return True if fewer than `blocks` can be allocated or freed before the next commit."""
        return min(self.remaining_avail, self.remaining_freed) < blocks

    def exchange(self, count: int, freed: Sequence[int] = ()) -> list[int]:
        """Atomically allocate `count` blocks and free the blocks in `freed`; see `ListAllocator.exchange`."""
        return self._active.exchange(count, freed)

    def fill(self, list: BlockList, low: int, target: int) -> None:
        """Refill a client's or the server's block list to `target` if it is below `low`; see `fill_list`."""
        # Avoid the start even before there is a backup: a node might write a block long after the backup has copied it.
        lowest = FIRST_ALLOCATED_BLKNO if any(places(self._total_blocks)) else META_START_BLKNO
        fill_list(self, list, self.meta_avail, low, target, LISTED_EXTENTS, lowest)

    def reserve_backup(self) -> None:
        """Move the blocks of the last free place for a backup to the lists, if there is one.  Call before `prepare`."""
        for place in reversed(list(places(self._total_blocks))):
            for tree in self._trees:
                found = tree.find(place)
                if found is None or found.start > place or found.end < place + BACKUP_BLOCKS:
                    continue
                if has_room(self, 1, tree.tree.root.height, 2 * BACKUP_BLOCKS):
                    tree.remove(Extent(place, BACKUP_BLOCKS))
                    self._active.skip(list_front(place, self._index), FIRST_ALLOCATED_BLKNO)
                    rearrange_list(self, self.other_avail, list_front(place, 1 - self._index), FIRST_ALLOCATED_BLKNO)
                    self.backup_place = place
                return

    def take_back(self, list: BlockList) -> None:
        """Free the blocks in a list that a client has returned.

        A long list is spliced into `other_freed` (see `splice_list`).  A short list is freed block by block, which is
        cheaper than copying the list block and emptying it later.
        """
        head = list.head
        if head.ref.blkno and head.total_nr == head.first_nr <= 2 * self.few:
            self.exchange(0, [*read_first(self.writer, list).blknos, head.ref.blkno])
            self.writer.drop(head.ref.blkno)
            list.head = NO_LIST
        else:
            splice_list(self, self.other_freed, list)

    def prepare(self, clients: int) -> None:
        """Prepare for a commit: refill the inactive pair of lists, and finalize the active pair.

        Errors from `fill_list` and `empty_list` propagate, and earlier changes are not undone.  Falling short of the
        target is not an error as long as there are enough blocks for the next commit.

        clients: number of nodes
        """
        front = self._front(1 - self._index)
        entries = self.other_avail.head.first_nr
        try:
            self.fill(self.other_avail, self.targets.server_low + len(front), self.targets.server)
        except NoBlocks:
            if self.other_avail.head.first_nr - len(front) < self.targets.of_change:
                raise
        if front and self.other_avail.head.first_nr != entries:
            rearrange_list(self, self.other_avail, front, FIRST_ALLOCATED_BLKNO)  # a refill also prepends entries
        if self.other_freed.head.total_nr >= self.targets.gathered:
            empty_list(self, self.other_freed, self.meta_freed, self.meta_avail, limit=self._emptied_extents(clients))
        self._active.prepare()

    def swap(self, clients: int) -> None:
        """Switch to the other pair of lists after a commit.  Also swap the trees if `meta_avail` is running low."""
        avail = self._active.avail
        freed = self._active.freed
        self._index = 1 - self._index
        self._use(self.other_avail.head, self.other_freed.head)
        self.other_avail = BlockList(avail)
        self.other_freed = BlockList(freed)
        available = self.meta_avail.total_len
        # On the smallest volumes one commit may allocate more than twice the reserve.
        wanted = max(2 * self.targets.reserved(clients), self.targets.merging(clients))
        if available < wanted and self.meta_freed.total_len > available:
            self._avail_tree = 1 - self._avail_tree

    @property
    def needs_other_tree(self) -> bool:
        """True if `meta_avail` may not last for another refill, and a commit would swap it for the larger tree."""
        return self.meta_avail.total_len < min(self.targets.merging(1), self.meta_freed.total_len)

    def fields(self) -> dict[str, Any]:
        """Return the fields of the superblock that describe free metadata blocks."""
        avail = [self._active.avail, self.other_avail.head]
        freed = [self._active.freed, self.other_freed.head]
        if self._index:
            avail.reverse()
            freed.reverse()
        return {
            "server_meta_avail": [head.fields() for head in avail],
            "server_meta_freed": [head.fields() for head in freed],
            "meta_alloc": [tree.root.fields() for tree in self._trees],
        }

    def _emptied_extents(self, clients: int) -> float:
        """Return the number of extents that this commit may move from `other_freed` to `meta_freed`.

        The number grows with the list, so the commits keep up with any rate of frees.  There is no limit on a volume
        that is about to run low on metadata, because blocks left in the list would then cause a false ENOSPC.
        """
        if self.free_blocks <= 2 * self.targets.reserved(clients) + self.targets.merging(clients):
            return math.inf
        return max(LISTED_EXTENTS, self.other_freed.head.total_nr // _BACKLOG_SHARE)

    def _use(self, avail: ListHead, freed: ListHead) -> None:
        skipped = len(self._front(self._index))
        self._active = ListAllocator(self.writer, avail, freed, self._total_blocks, skipped=skipped)

    def _front(self, index: int) -> tuple[int, ...]:
        """Return the backup's entries in the free list `index`."""
        return () if self.backup_place is None else list_front(self.backup_place, index)

    def _find_backup(self, lists: Sequence[ListHead]) -> int | None:
        """Return the place of the backup whose blocks are at the front of both free lists, or None."""
        try:
            entries = [read_node(self.writer, head.ref).blknos if head.ref.blkno else () for head in lists]
        except DamagedBlock:
            return None  # which is safe: the first commit then destroys the backup, like that of any other server
        fronts = [tuple(blknos[: BACKUP_BLOCKS // 2]) for blknos in entries]
        place = fronts[0][0] if fronts[0] else 0
        is_backup = place in places(self._total_blocks) and fronts == [list_front(place, 0), list_front(place, 1)]
        return place if is_backup else None
