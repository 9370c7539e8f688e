"""The nodes' log trees: opening and committing transactions, and finalizing trees.

See spec 03 §8.2, §8.3, §8.5 and spec 04 §11.
"""

import errno
from collections.abc import Callable
from typing import Any

from scoutfs.format.keys import SrchType
from scoutfs.format.logs import LogTrees, LogTreesFlag
from scoutfs.format.srch import LOG_BLOCK_LIMIT, SrchFile
from scoutfs.metadata.shared_trees.client_space import Space, zones_of
from scoutfs.metadata.shared_trees.data_zones import zone_words, zones_for
from scoutfs.metadata.shared_trees.items import KEY_MAX, Declined, log_trees_key, parsed, srch_key
from scoutfs.metadata.shared_trees.volume import SEQ_MAX, ServerVolume

_NO_ZONES = zone_words(0)


def newest(volume: ServerVolume, rid: int) -> Any | None:
    """Return a node's newest `LogTrees` (highest nr), parsed, or None if it has none."""
    items = volume.logs_root.items_reversed(log_trees_key(rid, 0), log_trees_key(rid, KEY_MAX))
    item = next(items, None)
    return None if item is None else parsed(LogTrees, item, volume)


def all_log_trees(volume: ServerVolume) -> list[Any]:
    """Return all `LogTrees` items, parsed and sorted by (rid, nr)."""
    return [parsed(LogTrees, item, volume) for item in volume.logs_root.items()]


def newest_of_each(volume: ServerVolume) -> dict[int, Any]:
    """Return {rid: newest parsed `LogTrees`} for every node that has one."""
    return {trees.rid: trees for trees in all_log_trees(volume)}


def store(volume: ServerVolume, trees: Any) -> bytes:
    """Insert or update a `LogTrees` item, and return its 472-byte encoding."""
    value = LogTrees.build(trees)
    volume.logs_root.force(log_trees_key(trees.rid, trees.nr), value)
    return value


def is_open(trees: Any) -> bool:
    """Return True if the tree has an open transaction, which allows the node to write to its free blocks."""
    return trees.get_trans_seq > trees.commit_trans_seq


def is_finalized(trees: Any) -> bool:
    """Return True if the node has finished with the tree, which is now only waiting to be merged."""
    return bool(trees.flags & LogTreesFlag.FINALIZED)


def next_trees(rid: int, previous: Any | None) -> Any:
    """Return a new, unstored `LogTrees` for a node whose `previous` tree is finalized or missing."""
    trees = LogTrees.parse(bytes(LogTrees.sizeof()))
    trees.rid = rid
    trees.nr = 1 if previous is None else previous.nr + 1
    return trees


def open_transaction(
    volume: ServerVolume,
    trees: Any,
    clients: int,
    kept: int = 0,
    recalled_to: int | None = None,
    *,
    needs_reserve: bool = False,
) -> bytes | None:
    """Open a transaction, refill the node's free space, and return the stored item.

    Returns None, without opening a transaction, if a recall needs another call to finish.

    trees: a parsed `LogTrees` with no open transaction
    clients: number of nodes that are writing
    kept: maximum number of freed metadata blocks to leave in the node's list
    recalled_to: number of free data blocks that the node keeps, if another node needs the rest
    needs_reserve: see `Space.give_data`
    """
    zone_blocks = volume.volopt.data_alloc_zone_blocks if volume.volopt.set_bits & 1 else 0
    others = all_log_trees(volume) if zone_blocks else []
    zones = zones_for(trees.rid, others, zone_blocks, volume.total_data_blocks)
    space = Space(volume, trees)
    if space.meta_freed.head.total_nr > kept:
        volume.allocator.take_back(space.meta_freed)
    space.return_freed_data(volume)
    space.give_metadata(volume, clients)
    if recalled_to is not None and space.data_avail.total_len > recalled_to:
        if not space.recall_data(volume, recalled_to):
            space.store(trees)
            store(volume, trees)
            return None
    else:
        # When a merge starts, all nodes begin new log trees at once, so leave enough for each of them.
        space.give_data(volume, zones, 1 if trees.get_trans_seq else clients, needs_reserve=needs_reserve)
    space.store(trees)
    trees.data_alloc_zone_blocks = zone_blocks
    trees.data_alloc_zones = zone_words(zones_of(space.data_avail, zone_blocks)) if zone_blocks else _NO_ZONES
    trees.get_trans_seq = volume.next_seq()
    return store(volume, trees)


def drain_freed_data(volume: ServerVolume, opened: bytes) -> tuple[bytes, bool]:
    """Move another batch of a node's freed data blocks to the volume, before the node is given its transaction.

    opened: the item returned by `open_transaction` or by the previous call

    Returns the updated item, and True if no freed data remains.
    """
    wanted = LogTrees.parse(opened)
    trees = newest(volume, wanted.rid)
    fields = ("nr", "get_trans_seq", "commit_trans_seq", "flags")
    if trees is None or any(trees[name] != wanted[name] for name in fields) or not trees.data_freed.total_len:
        return opened, True
    space = Space(volume, trees)
    done = space.return_freed_data(volume)
    space.store(trees)
    return store(volume, trees), done


def commit_transaction(volume: ServerVolume, rid: int, committed: Any) -> None:
    """Record a node's log tree at the end of a transaction.  Repeating a commit has no effect.

    Raises Declined: EIO if the tree belongs to another node or the transaction is not open, ENOENT if the tree does not
    exist.

    committed: the parsed `LogTrees` sent by the node
    """
    if committed.rid != rid:
        raise Declined(f"node {rid:016x} tried to commit the log tree of {committed.rid:016x}", errno.EIO)
    item = volume.logs_root.lookup(log_trees_key(rid, committed.nr))
    if item is None:
        raise Declined(f"node {rid:016x} tried to commit log tree {committed.nr}, which does not exist", errno.ENOENT)
    trees = parsed(LogTrees, item, volume)
    if committed.get_trans_seq not in (trees.get_trans_seq, trees.commit_trans_seq):
        text = f"transaction {committed.get_trans_seq}, {trees.get_trans_seq} is open"
        raise Declined(f"node {rid:016x} tried to commit {text}", errno.EIO)
    if is_finalized(trees):
        raise Declined(f"node {rid:016x} tried to commit log tree {committed.nr}, which is finalized", errno.EIO)
    if trees.commit_trans_seq == committed.get_trans_seq:
        return
    # Lock recovery does not see the seq of a lock that the node had already released, but items may still carry it. So
    # the counter is raised from the items too.
    if committed.max_item_seq > SEQ_MAX:
        text = f"node {rid:016x} has items with the sequence number {committed.max_item_seq}"
        volume.writer.report_damage("log trees", text)
        committed.max_item_seq = 0
    volume.seqs.raise_to(committed.max_item_seq)
    committed.flags = trees.flags
    committed.finalize_seq = trees.finalize_seq
    if committed.srch_file.blocks >= LOG_BLOCK_LIMIT:
        rotate_srch_log(volume, committed)
    committed.commit_trans_seq = committed.get_trans_seq
    volume.owes_step |= committed.item_root != trees.item_root
    store(volume, committed)


def rotate_srch_log(volume: ServerVolume, trees: Any) -> None:
    """Queue a node's search log, if it has one, for compaction.  The node then starts a new log."""
    blkno = trees.srch_file.ref.blkno
    if blkno:
        volume.events["srch_rotate_log"] += 1
        volume.srch_root.force(srch_key(SrchType.LOG, blkno), SrchFile.build(trees.srch_file))
        trees.srch_file = SrchFile.parse(bytes(SrchFile.sizeof()))


def finalize(volume: ServerVolume, trees: Any, *, reclaim: bool = False) -> bool:
    """Return a log tree's free space to the volume, and mark the tree finalized.

    Returns False if there was too much space to move in one batch; call again to finish.

    reclaim: True if the node is gone, so its open transaction is discarded
    """
    rotate_srch_log(volume, trees)
    space = Space(volume, trees)
    done = space.return_all(volume)
    space.store(trees)
    if done:
        if reclaim:
            volume.events["reclaimed_open_logs"] += 1
            trees.commit_trans_seq = trees.get_trans_seq
            trees.data_alloc_zone_blocks = 0
            trees.data_alloc_zones = _NO_ZONES
        trees.flags |= LogTreesFlag.FINALIZED
        trees.finalize_seq = volume.next_seq()
    elif reclaim and is_open(trees):
        revoke_transaction(volume, trees)  # its commit refers to blocks that were returned above
    store(volume, trees)
    return done


def revoke_transaction(volume: ServerVolume, trees: Any) -> None:
    """End the transaction of a fenced node in such a way that its commit is refused.  The caller stores `trees`.

    If this server crashes before the node is fully reclaimed, the node may resend its commit to the next server.  A seq
    that the node never had makes every server refuse it, instead of applying it or taking it for a repetition.
    """
    trees.get_trans_seq = volume.next_seq()
    trees.commit_trans_seq = trees.get_trans_seq


Step = Callable[[ServerVolume], bool]
"""A function that updates the volume in batches.  It is called in successive commits until it returns True."""
