"""Metadata block allocator of the server: it uses one pair of block lists while it refills the other (spec 04 §6.7).

The super block of the last commit still refers to blocks that are freed now, so they must not be allocated before the
next commit.  A freed block goes into the freed list of the active pair.  The next commit moves it to a tree of free
extents, and the allocator allocates from that tree only after it has swapped the two trees.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from scoutfs.metadata.allocator import ListAllocator, empty_list, fill_list, splice_list
from scoutfs.metadata.block_lists import NO_LIST, BlockList, ListHead, read_first
from scoutfs.metadata.free_extents import AllocatorRoot, FreeExtents
from scoutfs.metadata.writer import BlockWriter, NoBlocks
from scoutfs.server.trees.watermarks import AllocatorWatermarks

_FEW = 64


class ServerAllocator:
    """Allocator for all metadata blocks that the server writes, including its own trees and lists.

    Blocks of clients do not use the active pair of lists: clients are filled from `meta_avail`, and the blocks that
    they return go to `other_freed`.

    super_block: parsed `SuperBlockStruct`
    """

    def __init__(self, writer: BlockWriter, super_block: Any, targets: AllocatorWatermarks) -> None:
        self.writer = writer
        self.targets = targets
        self._total_blocks = super_block.total_meta_blocks
        avail = [ListHead.of(head) for head in super_block.server_meta_avail]
        freed = [ListHead.of(head) for head in super_block.server_meta_freed]
        self._index = int(avail[1].total_nr > avail[0].total_nr)
        self._use(avail[self._index], freed[self._index])
        self.other_avail = BlockList(avail[1 - self._index])
        self.other_freed = BlockList(freed[1 - self._index])
        self._trees = [FreeExtents(writer, self, AllocatorRoot.of(root)) for root in super_block.meta_alloc]
        self._avail_tree = int(self._trees[1].total_len > self._trees[0].total_len)

    @property
    def meta_avail(self) -> FreeExtents:
        """Tree of free extents that fills the lists."""
        return self._trees[self._avail_tree]

    @property
    def meta_freed(self) -> FreeExtents:
        """Tree of free extents that freed blocks are moved to."""
        return self._trees[1 - self._avail_tree]

    @property
    def free_blocks(self) -> int:
        """Number of blocks in both trees; one of the trees is available only after a commit."""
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
        """Number of blocks that are cheap to free one by one, or to leave for a later change."""
        return min(_FEW, self.targets.of_change // 8)

    def is_low(self, blocks: int) -> bool:
        """Return True if fewer than `blocks` can be allocated or freed before the next commit."""
        return min(self.remaining_avail, self.remaining_freed) < blocks

    def exchange(self, count: int, freed: Sequence[int] = ()) -> list[int]:
        """Allocate `count` blocks and free others, all or nothing; see `ListAllocator.exchange`."""
        return self._active.exchange(count, freed)

    def fill(self, list: BlockList, low: int, target: int) -> None:
        """Fill a list of a client or of the server if it has fewer than `low` blocks; see `fill_list`."""
        fill_list(self, list, self.meta_avail, low, target)

    def take_back(self, list: BlockList) -> None:
        """Free the blocks of a list that a client has returned.

        A long list is spliced into `other_freed`, see `splice_list`.  The blocks of a short list are freed one by one:
        that is cheaper than to copy the list block and to empty it later.
        """
        head = list.head
        if head.ref.blkno and head.total_nr == head.first_nr <= 2 * self.few:
            self.exchange(0, [*read_first(self.writer, list).blknos, head.ref.blkno])
            self.writer.drop(head.ref.blkno)
            list.head = NO_LIST
        else:
            splice_list(self, self.other_freed, list)

    def prepare(self) -> None:
        """Refill the inactive pair and complete the active one for a commit.

        Raises what `fill_list` and `empty_list` raise; changes made before that remain.  Fewer blocks than the target
        are no error if they suffice for the next commit.
        """
        try:
            self.fill(self.other_avail, self.targets.server_low, self.targets.server)
        except NoBlocks:
            if self.other_avail.head.first_nr < self.targets.of_change:
                raise
        if self.other_freed.head.total_nr >= self.targets.gathered:
            empty_list(self, self.other_freed, self.meta_freed, self.meta_avail)
        self._active.prepare()

    def swap(self, clients: int) -> None:
        """Activate the other pair after a commit, and swap the trees if the available one runs low for `clients`."""
        avail, freed = self._active.avail, self._active.freed
        self._index = 1 - self._index
        self._use(self.other_avail.head, self.other_freed.head)
        self.other_avail, self.other_freed = BlockList(avail), BlockList(freed)
        available = self.meta_avail.total_len
        # On the smallest volumes one commit may allocate more than twice the reserve.
        wanted = max(2 * self.targets.reserved(clients), self.targets.merging(clients))
        if available < wanted and self.meta_freed.total_len > available:
            self._avail_tree = 1 - self._avail_tree

    def fields(self) -> dict[str, Any]:
        """Return the fields of the super block that describe free metadata blocks."""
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

    def _use(self, avail: ListHead, freed: ListHead) -> None:
        self._active = ListAllocator(self.writer, avail, freed, self._total_blocks)
