"""The free space that a node holds, and how it is refilled and returned (spec 03 §8.2, §8.5; spec 04 §11)."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from scoutfs.format.alloc import AllocFlag
from scoutfs.format.btree_columns import Parent
from scoutfs.format.extent import Extent
from scoutfs.format.logs import MAX_ZONES, LogTrees
from scoutfs.metadata.allocator import DATA_COMMIT_LOW, MERGE_BUDGET_BLOCKS
from scoutfs.metadata.block_lists import BlockList, ListHead
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.btree import Root
from scoutfs.metadata.capacity import available_blocks
from scoutfs.metadata.free_extents import NO_ZONES, AllocatorRoot, FreeExtents, Moved, Stop, Zones, move_extents
from scoutfs.metadata.free_space import count_free
from scoutfs.metadata.shared_trees.items import parsed
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.shared_trees.watermarks import FULL_META_BLOCKS, MOVED_EXTENTS, POOL_EXTENTS
from scoutfs.metadata.writer import NoBlocks

_BLOCKS_PER_LEAF = 3
"""Upper bound on the blocks that `AllocatorWatermarks.client_refill` adds to a list for each leaf."""


class Lists:
    """The available and freed metadata block lists of a parsed item, such as a `LogTrees`."""

    def __init__(self, item: Any) -> None:
        self.meta_avail = BlockList(ListHead.of(item.meta_avail))
        self.meta_freed = BlockList(ListHead.of(item.meta_freed))

    def store(self, item: Any) -> None:
        """Write both list heads into a parsed item."""
        item.meta_avail = self.meta_avail.head.fields()
        item.meta_freed = self.meta_freed.head.fields()

    def take_back(self, volume: ServerVolume) -> None:
        """Return all blocks to the volume; the lists are empty afterwards."""
        volume.allocator.take_back(self.meta_freed)
        volume.allocator.take_back(self.meta_avail)


def take_back_lists(volume: ServerVolume, item: Any) -> None:
    """Return the blocks in both of an item's lists to the volume.  Call this before deleting the item."""
    Lists(item).take_back(volume)


def give_metadata(volume: ServerVolume, lists: Lists, low: int, target: int) -> None:
    """Refill a client's list if it has fewer than `low` blocks.  Raises NoBlocks only if the list stays empty."""
    try:
        volume.allocator.fill(lists.meta_avail, low, target)
    except NoBlocks:
        if not lists.meta_avail.head.first_nr:
            raise


class Space(Lists):
    """Free metadata and data blocks of a parsed `LogTrees`."""

    def __init__(self, volume: ServerVolume, item: Any) -> None:
        super().__init__(item)
        self._item = item
        self.data_avail = _extents(volume, item.data_avail)
        self.data_freed = _extents(volume, item.data_freed)

    def store(self, item: Any) -> None:
        """Write list heads and tree roots into a parsed item."""
        super().store(item)
        item.data_avail = self.data_avail.root.fields()
        item.data_freed = self.data_freed.root.fields()

    def give_metadata(self, volume: ServerVolume, clients: int) -> None:
        """Refill the metadata block list for a new transaction, and update the list's low-space flag.

        clients: number of nodes that are writing to the volume
        """
        targets = volume.targets
        limit = targets.log_limit(clients, volume.allocator.free_blocks)
        leaves = MERGE_BUDGET_BLOCKS
        if limit is not None:
            # Long lists only save commits, so they must not take the blocks that keep the volume writable.
            cost = _BLOCKS_PER_LEAF * max(1, clients)
            leaves = _spare_blocks(volume, clients, cost * min(log_leaves(volume, self._item), limit)) // cost
        # Until the next commit, all lists are filled from one of the two trees, which must last for the others.
        share = max(0, volume.allocator.meta_avail.total_len - targets.server) // (1 + clients)
        leaves = min(leaves, (self.meta_avail.head.total_nr + share) // _BLOCKS_PER_LEAF)
        low, target = targets.shared_by(clients).client_refill(leaves)
        if self.meta_avail.head.total_nr > 2 * target:
            volume.allocator.take_back(self.meta_avail)  # the list was filled when there were fewer nodes
        give_metadata(volume, self, low, target)
        # Judge by the larger tree, since a commit can swap the two.
        most = max(volume.allocator.meta_avail.total_len, volume.allocator.meta_freed.total_len)
        is_low = most <= targets.reserved(clients) or volume.allocator.free_blocks <= targets.merging(clients)
        # A volume of full size has a reserve of gigabytes, and its transactions should not pay for counting leaves.
        is_low = is_low or (volume.total_meta_blocks < FULL_META_BLOCKS and not _spare_blocks(volume, clients, 1))
        self.meta_avail.head = self.meta_avail.head._replace(flags=_low_flag(is_low or _has_only_repair_room(volume)))

    def give_data(self, volume: ServerVolume, zones: Zones, others: int, *, needs_reserve: bool) -> None:
        """Refill the data extents for a transaction, and update the low-space flag.

        others: see `AllocatorWatermarks.data_wanted`
        needs_reserve: True if the node, like the kernel module, commits instead of writing while it has fewer than
            `DATA_COMMIT_LOW` blocks.  It gets more with each commit until then, however many extents that takes.
        """
        targets = volume.targets
        wanted = targets.data_wanted(self.data_avail.total_len, volume.data_alloc.total_len, others)
        if wanted:
            is_blocked = self.data_avail.total_len < (DATA_COMMIT_LOW if needs_reserve else 1)
            room = MOVED_EXTENTS if is_blocked else POOL_EXTENTS - self.data_avail.count(POOL_EXTENTS)
            # Most commits use only a few extents.  Replacing them each time would rewrite both trees.
            if room >= POOL_EXTENTS // 2:
                _move(volume, self.data_avail, volume.data_alloc, wanted, zones, limit=room)
        # With the flag, a client that runs out of blocks fails with ENOSPC; without it, the client commits to get more.
        # So the flag must be clear exactly if more blocks are to be had, including those that are still being returned.
        free = volume.data_alloc.total_len + self.data_freed.total_len
        gets_more = targets.data_wanted(self.data_avail.total_len, free) > 0
        is_low = self.data_avail.total_len < DATA_COMMIT_LOW and not gets_more
        self.data_avail.flags = _low_flag(is_low)

    def recall_data(self, volume: ServerVolume, kept: int) -> bool:
        """Give a batch of the node's free data blocks back to the volume.  Return True if only `kept` blocks remain."""
        self.data_avail.flags = 0  # not low on space: the next transaction can be given more
        return _return(volume, self.data_avail, kept)

    def lend_data(self, volume: ServerVolume, parts: Sequence[Extent]) -> int:
        """Lend the free extents `parts` to the node by moving them to its `data_freed` tree.

        Returns the number of blocks moved, which falls short if the extents do not fit in one batch.
        """
        total = sum(part.length for part in parts)
        return _move(volume, self.data_freed, volume.data_alloc, total, parts=parts).blocks

    def return_freed_data(self, volume: ServerVolume) -> bool:
        """Give a batch of the node's freed data blocks back to the volume.  Return True if no more remain."""
        return _return(volume, self.data_freed)

    def return_all(self, volume: ServerVolume) -> bool:
        """Give all of the node's free space back to the volume.

        Returns False if there was too much to move in one batch, in which case the caller must call again.
        """
        self.take_back(volume)
        return _return(volume, self.data_avail) and _return(volume, self.data_freed)


def log_leaves(volume: ServerVolume, trees: Any) -> int:
    """Return the number of leaves of a log tree, without reading any.  Raises DamagedBlock or DeviceError."""
    root = Root.of(trees.item_root)
    refs = [root.ref] if root.height else []
    for level in range(root.height - 1, 0, -1):
        parents = [volume.writer.btree_block(ref, level) for ref in refs]
        refs = [ref for parent in parents if isinstance(parent, Parent) for ref in parent.refs]
    return len(refs)


def zones_of(extents: FreeExtents, zone_blocks: int) -> int:
    """Return a bit mask of the data zones that the extents overlap; bit n stands for zone n."""
    mask = 0
    zone = 0
    # Look up one extent for each zone, because a zone may have any number of them.
    while zone < MAX_ZONES and (extent := extents.find(zone * zone_blocks)) is not None:
        first = extent.start // zone_blocks
        last = min((extent.end - 1) // zone_blocks, MAX_ZONES - 1)
        if first <= last:
            mask |= (2 << last) - (1 << first)
        zone = last + 1
    return mask


def _spare_blocks(volume: ServerVolume, clients: int, wanted: int) -> int:
    """Return the number of free metadata blocks, up to `wanted`, that a merge of the present log trees does not need.

    Log trees outgrow their limit while a merge is running or held up.  A merge frees its inputs only at its end, so if
    it ran out of blocks, no deletion could ever free one.
    """
    free = volume.allocator.free_blocks
    if free - wanted >= volume.targets.merging(clients, volume.total_meta_blocks - free):
        return wanted
    leaves = 0
    for item in volume.logs_root.items():
        with suppress(DamagedBlock):  # damage in another node's tree must not keep this one from writing
            leaves += log_leaves(volume, parsed(LogTrees, item, volume))
    return min(max(free - volume.targets.merging(clients, leaves), 0), wanted)


def _has_only_repair_room(volume: ServerVolume) -> bool:
    """Return True if a repair would need all the metadata blocks that are still free."""
    total = volume.total_meta_blocks
    if not volume.targets.keeps_repair_room or available_blocks(total, volume.allocator.free_blocks):
        return False
    # The blocks in lists are free too, but counting them takes reads.
    found = count_free(volume.writer.reader, volume.stable)
    return not available_blocks(found.total_meta_blocks, found.free_meta_blocks)


def _extents(volume: ServerVolume, root: Any) -> FreeExtents:
    return FreeExtents(volume.writer, volume.allocator, AllocatorRoot.of(root))


def _return(volume: ServerVolume, extents: FreeExtents, kept: int = 0) -> bool:
    # EMPTY counts as done: `move_extents` itself reports a tree that is empty although its root claims blocks.
    done = _move(volume, volume.data_alloc, extents, extents.total_len - kept).stop in (Stop.DONE, Stop.EMPTY)
    if done:
        extents.flags = 0
    return done


def _move(
    volume: ServerVolume,
    to: FreeExtents,
    source: FreeExtents,
    total: int,
    zones: Zones = NO_ZONES,
    parts: Sequence[Extent] = (),
    limit: int = MOVED_EXTENTS,
) -> Moved:
    """Move up to `total` blocks of free extents from `source` to `to`.

    Stops after `limit` extents or when the metadata budget runs out, but always moves at least one extent.  Call again
    to move the rest.
    """
    least = to.blocks_of_change() + source.blocks_of_change() + volume.allocator.few
    budget = max(volume.targets.move_budget, least)
    return move_extents(to, source, total, volume.allocator, zones=zones, budget=budget, limit=limit, parts=parts)


def _low_flag(is_low: bool) -> int:
    return int(AllocFlag.LOW) if is_low else 0


__all__ = ["NO_ZONES", "Lists", "Space", "give_metadata", "log_leaves", "take_back_lists", "zones_of"]
