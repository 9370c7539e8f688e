"""Log merges, which fold finalized log trees into the filesystem tree (spec 03 §8.5, §8.14, §8.15).

The server splits a merge into parts, and the nodes do the work (spec 04 §12).  A merge has a status item and three
other kinds of items: key ranges that are not yet assigned; requests, each with a range and the subtree to merge it
into; and completions.  Completions are spliced into the tree when no request is outstanding.
"""

import errno
from typing import Any

from scoutfs.format.keys import Zone, sort_form
from scoutfs.format.logs import (
    LogMergeComplete,
    LogMergeRange,
    LogMergeRequest,
    LogMergeStatus,
    MergeCompleteFlag,
    MergeRequestFlag,
)
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, Btree, Root, after, before
from scoutfs.metadata.btree_writer import ItemExists
from scoutfs.metadata.shared_trees.client_space import Lists, give_metadata, take_back_lists
from scoutfs.metadata.shared_trees.items import Declined, merge_key, parsed, range_key, stored_key, zone_bounds
from scoutfs.metadata.shared_trees.log_trees import all_log_trees, is_finalized
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.shared_trees.watermarks import PARTS_MAX

STATUS_KEY = merge_key(Zone.LOG_MERGE_STATUS)


def read_status(volume: ServerVolume) -> Any | None:
    """Return the parsed status of the current merge, or None if no merge is in progress."""
    item = volume.log_merge.lookup(STATUS_KEY)
    return None if item is None else parsed(LogMergeStatus, item, volume)


def store_status(volume: ServerVolume, status: Any) -> None:
    """Write the status of a merge."""
    volume.log_merge.force(STATUS_KEY, LogMergeStatus.build(status))


def start_merge(volume: ServerVolume) -> None:
    """Start a merge of all finalized log trees."""
    insert_range(volume, FIRST_KEY, LAST_KEY)
    volume.events["log_merge_start"] += 1
    status = {"next_range_key": stored_key(FIRST_KEY), "nr_requests": 0, "nr_complete": 0, "seq": volume.next_seq()}
    store_status(volume, status)


def insert_range(volume: ServerVolume, first: bytes, last: bytes) -> None:
    """Add a key range to merge.  Raises ItemExists if another range starts at the same key, ignoring the zone."""
    value = LogMergeRange.build({"start": stored_key(first), "end": stored_key(last)})
    volume.log_merge.insert(range_key(first), value)


def ranges(volume: ServerVolume) -> list[tuple[bytes, bytes]]:
    """Return (first key, last key) for all unassigned ranges, sorted by key rather than in item order."""
    found = (parsed(LogMergeRange, item, volume) for item in volume.log_merge.items(*zone_bounds(Zone.LOG_MERGE_RANGE)))
    return sorted((sort_form(each.start), sort_form(each.end)) for each in found)


def inputs(volume: ServerVolume, status: Any) -> list[Any]:
    """Return the parsed `LogTrees` that are the inputs of the merge."""
    return [trees for trees in all_log_trees(volume) if is_finalized(trees) and trees.finalize_seq < status.seq]


def request_of(volume: ServerVolume, rid: int) -> bytes | None:
    """Return the merge request already assigned to a node, if any, so that a lost response can be repeated."""
    first = merge_key(Zone.LOG_MERGE_REQUEST, rid)
    last = zone_bounds(Zone.LOG_MERGE_REQUEST, rid)[1]
    item = volume.log_merge.next(first, last)
    if item is None:
        return None
    parsed(LogMergeRequest, item, volume)
    return item.value


def next_request(volume: ServerVolume, rid: int, status: Any) -> bytes | None:
    """Assign the next part of the merge to a node.  Return a 208-byte `LogMergeRequest`, or None if none is ready."""
    trees = [root for each in inputs(volume, status) if (root := Root.of(each.item_root)).height]
    for first, last in ranges(volume):
        if first < sort_form(status.next_range_key):
            continue
        if status.nr_requests + status.nr_complete >= PARTS_MAX:
            return None
        items = (Btree(volume.writer, root).next(first, last) for root in trees)
        key = min((item.key for item in items if item is not None), default=None)
        volume.log_merge.delete(range_key(first))
        if key is not None:
            return _request(volume, rid, status, key, last)
    return None


def _request(volume: ServerVolume, rid: int, status: Any, key: bytes, last: bytes) -> bytes:
    fs_root = volume.fs_root
    part_last = fs_root.parent_range(key)[1]
    end = min(last, part_last)
    if end < last:
        try:
            insert_range(volume, after(end), last)
        except ItemExists:
            # Ranges whose first keys differ only in the zone have the same item key, so start one key earlier.
            end = before(end) if end > key else end
            insert_range(volume, after(end), last)
    request = LogMergeRequest.parse(bytes(LogMergeRequest.sizeof()))
    lists = Lists(request)
    give_metadata(volume, lists, volume.targets.merge, volume.targets.merge)
    lists.store(request)
    request.logs_root = volume.logs_root.root.fields()
    request.root = fs_root.subtree(key).fields()
    request.start = stored_key(key)
    request.end = stored_key(end)
    request.input_seq = status.seq
    request.rid = rid
    request.seq = volume.next_seq()
    request.flags = int(MergeRequestFlag.SUBTREE) if fs_root.root.height > 2 else 0
    value = LogMergeRequest.build(request)
    volume.log_merge.insert(merge_key(Zone.LOG_MERGE_REQUEST, rid, request.seq), value)
    status.next_range_key = stored_key(part_last if part_last == LAST_KEY else after(part_last))
    status.nr_requests += 1
    store_status(volume, status)
    return value


def complete(volume: ServerVolume, rid: int, completed: Any) -> None:
    """Record a node's result for a merge part, a parsed `LogMergeComplete`.

    A result that cannot be spliced is discarded, and its range is merged again.  Raises Declined: ENOENT if the part is
    not assigned to this node, EINVAL if the result covers different keys.
    """
    status = read_status(volume)
    key = merge_key(Zone.LOG_MERGE_REQUEST, rid, completed.seq)
    item = None if status is None else volume.log_merge.lookup(key)
    if status is None or item is None:
        text = f"node {rid:016x} reported merge part {completed.seq}, which is not assigned to it"
        raise Declined(text, errno.ENOENT)
    request = parsed(LogMergeRequest, item, volume)
    fits = not request.flags & MergeRequestFlag.SUBTREE or completed.root.height == 2
    if completed.flags & MergeCompleteFlag.ERROR or not fits:
        _cancel(volume, status, key, request)
    else:
        if (completed.rid, completed.start, completed.end) != (rid, request.start, request.end):
            text = f"node {rid:016x} reported merge part {completed.seq} with keys other than those assigned"
            raise Declined(text, errno.EINVAL)
        volume.log_merge.delete(key)
        value = LogMergeComplete.build(completed)
        volume.log_merge.insert(merge_key(Zone.LOG_MERGE_COMPLETE, completed.seq), value)
        status.nr_complete += 1
    status.nr_requests -= 1
    store_status(volume, status)


def cancel_requests(volume: ServerVolume, rid: int) -> None:
    """Cancel a departed node's merge requests, so that their ranges can be assigned to other nodes."""
    status = read_status(volume)
    if status is None:
        return
    bounds = zone_bounds(Zone.LOG_MERGE_REQUEST, rid)
    for item in list(volume.log_merge.items(*bounds)):
        _cancel(volume, status, item.key, parsed(LogMergeRequest, item, volume))
        status.nr_requests -= 1
    store_status(volume, status)


def _cancel(volume: ServerVolume, status: Any, key: bytes, request: Any) -> None:
    volume.log_merge.delete(key)
    first = sort_form(request.start)
    last = sort_form(request.end)
    while True:
        try:
            insert_range(volume, first, last)
            break
        except ItemExists:
            # The item key collides, as in `_request`.  Starting one key earlier is safe unless an input tree has an
            # item at that key.
            first = before(first)
            if any(Btree(volume.writer, Root.of(trees.item_root)).lookup(first) for trees in inputs(volume, status)):
                raise
    take_back_lists(volume, request)
