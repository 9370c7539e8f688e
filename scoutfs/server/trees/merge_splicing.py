"""The end of a merge: splicing its parts into the filesystem tree and freeing its inputs (spec 04 §12.4).

Each call is one atomic update.  The allocator limits how much it can do, so the work may take several calls.
"""

import errno
from typing import Any

from scoutfs.format.block import NO_REF
from scoutfs.format.keys import Zone, sort_form
from scoutfs.format.logs import LogMergeComplete, LogMergeFreeing, MergeCompleteFlag
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, Root
from scoutfs.metadata.btree_freeing import free_blocks
from scoutfs.metadata.shared_trees.client_space import Lists
from scoutfs.metadata.shared_trees.items import Declined, log_trees_key, merge_key, parsed, stored_key, zone_bounds
from scoutfs.metadata.shared_trees.log_trees import newest_of_each, next_trees, store
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.shared_trees.watermarks import PARTS_MAX
from scoutfs.server.trees.log_merge import (
    STATUS_KEY,
    inputs,
    insert_range,
    next_request,
    ranges,
    read_status,
    request_of,
    store_status,
)
from scoutfs.server.trees.mounted_clients import is_recorded

FREE_BUDGET = 62
"""Maximum number of blocks freed from a merged log tree between updates of its progress item."""

_PATH_BLOCKS = 16
"""Blocks reserved for copying B-tree paths when the end of a merge is recorded."""

_ITEMS_PER_BLOCK = 16
"""Minimum number of items per leaf in the trees that record the end of a merge."""


def splice(volume: ServerVolume, status: Any, *, nothing_left: bool) -> None:
    """Splice as many completed parts into the filesystem tree as the allocator has room for.

    Call this only when no merge request is outstanding.

    nothing_left: True if no range remains; the merge then ends, unless a part was only partly merged
    """
    low = min(volume.allocator.remaining_avail, volume.allocator.remaining_freed) // 4
    completions = [
        (item.key, parsed(LogMergeComplete, item, volume))
        for item in volume.log_merge.items(*zone_bounds(Zone.LOG_MERGE_COMPLETE))
    ]
    for key, part in completions:
        lists = Lists(part)
        if lists.meta_avail.head.ref == lists.meta_freed.head.ref == NO_REF:
            continue
        if volume.allocator.is_low(low):
            return
        volume.fs_root.set_subtree(sort_form(part.start), Root.of(part.root))
        lists.take_back(volume)
        lists.store(part)
        volume.log_merge.update(key, LogMergeComplete.build(part))
    status.nr_complete = max(status.nr_complete, PARTS_MAX)
    store_status(volume, status)
    for key, part in completions:
        if volume.allocator.is_low(low):
            return
        if part.flags & MergeCompleteFlag.REMAIN:
            volume.fs_root.rebalance(sort_form(part.start))
            insert_range(volume, sort_form(part.remain), sort_form(part.end))
            nothing_left = False
        volume.log_merge.delete(key)
    if nothing_left:
        end_merge(volume, status)
    else:
        status.next_range_key = stored_key(FIRST_KEY)
        status.nr_complete = 0
        store_status(volume, status)


def end_merge(volume: ServerVolume, status: Any) -> None:
    """Remove a finished merge's input log trees, or do nothing yet if the allocator is too low.

    All inputs are removed in one change.  If a tree holding a deletion were removed on its own, the deleted item would
    reappear from an older tree.  The work is split only for several hundred inputs, which is more than nodes normally
    leave behind.
    """
    merged = inputs(volume, status)
    needed = _PATH_BLOCKS + len(merged) + len(merged) // _ITEMS_PER_BLOCK
    spare = volume.targets.of_change // 4
    most = volume.targets.of_change - spare
    if volume.allocator.is_low(min(needed, most)):
        return
    last = {rid: trees.nr for rid, trees in newest_of_each(volume).items()}
    for trees in merged:
        if needed > most and volume.allocator.is_low(spare):
            return
        root = Root.of(trees.item_root)
        if root.height:
            seq = volume.next_seq()
            freeing = {"root": root.fields(), "key": stored_key(FIRST_KEY), "seq": seq}
            volume.log_merge.insert(merge_key(Zone.LOG_MERGE_FREEING, seq), LogMergeFreeing.build(freeing))
        if trees.bloom_ref.blkno:
            volume.allocator.exchange(0, [trees.bloom_ref.blkno])
        volume.logs_root.delete(log_trees_key(trees.rid, trees.nr))
        if trees.nr == last[trees.rid] and is_recorded(volume, trees.rid):
            # Leave an empty successor, so that the node's next log tree gets a number it has not used before.
            store(volume, next_trees(trees.rid, trees))
        volume.count_inodes(trees.inode_count_delta)
    volume.log_merge.delete(STATUS_KEY)
    volume.events["log_merge_complete"] += 1


def free_merged(volume: ServerVolume) -> bool:
    """Free a batch of blocks from the log trees that have been merged.  Return True if no more remain."""
    used = 0
    bounds = zone_bounds(Zone.LOG_MERGE_FREEING)
    while (item := volume.log_merge.next(*bounds)) is not None:
        if used and used + 2 * FREE_BUDGET > volume.targets.of_change:
            return False
        freeing = parsed(LogMergeFreeing, item, volume)
        root = Root.of(freeing.root)
        key = free_blocks(volume.writer, volume.allocator, root, sort_form(freeing.key), FREE_BUDGET)
        if key == LAST_KEY:
            volume.log_merge.delete(item.key)
        else:
            freeing.key = stored_key(key)
            volume.log_merge.update(item.key, LogMergeFreeing.build(freeing))
        used += FREE_BUDGET
    return True


AGAIN = b"again"
"""The value that `get_log_merge` returns if it has more work to do and must be called again."""


def get_log_merge(volume: ServerVolume, rid: int) -> bytes | None:
    """Assign part of a merge to a node.

    Returns a 208-byte `LogMergeRequest`, None if all parts are assigned, or `AGAIN`.  A node that already has a part
    must have missed the response, so it gets the same part again.  Raises Declined (ENOENT) if no merge is in progress.
    """
    status = read_status(volume)
    if status is None:
        raise Declined("there is no merge", errno.ENOENT)
    known = request_of(volume, rid)
    if known is not None:
        return known
    while True:
        left = ranges(volume)
        next_key = sort_form(status.next_range_key)
        is_any_next = any(first >= next_key for first, _ in left)
        if not status.nr_requests and (not is_any_next or status.nr_complete >= PARTS_MAX):
            splice(volume, status, nothing_left=not left and next_key == FIRST_KEY)
            return AGAIN
        if not is_any_next:
            return None
        request = next_request(volume, rid, status)
        if request is not None or status.nr_requests:
            return request
