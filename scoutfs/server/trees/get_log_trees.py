"""GET_LOG_TREES, which opens a node's next transaction and starts a log merge if one is due (spec 03 §8.2, §8.5).

The request may take several steps, each of which is applied atomically.  The node sees only the final result.
"""

import errno
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from scoutfs.format.alloc import AllocFlag
from scoutfs.format.logs import LogTrees
from scoutfs.metadata.btree import Root
from scoutfs.metadata.shared_trees.client_space import log_leaves
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.shared_trees.log_trees import (
    all_log_trees,
    finalize,
    is_finalized,
    is_open,
    next_trees,
    open_transaction,
)
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.writer import NoBlocks
from scoutfs.server.trees.data_recall import holders, kept_blocks
from scoutfs.server.trees.log_merge import read_status, start_merge
from scoutfs.server.trees.mounted_clients import is_member, is_recorded

LEVELS_OF_LARGE_TREE = 2
"""Maximum height of a log tree.  A taller tree is finalized and merged."""

MERGE_WAIT_MAX = 20.0
"""Seconds up to which the wait for other nodes' commits grows; see `merge_wait`."""


class NoRoom(NoBlocks):
    """Refusal of a new node for lack of free metadata (ENOSPC).

    unmerged: a node that should finalize its log tree, because the merge may free enough; None if there is no need
    """

    def __init__(self, text: str, unmerged: int | None) -> None:
        super().__init__(text)
        self.unmerged = unmerged


class Next(Enum):
    """The caller's next action after a step of `get_log_trees`."""

    ANSWER = auto()
    """The transaction is open: respond with `Opened.item` once its `data_freed` is empty."""
    AGAIN = auto()
    """More work remains: call `get_log_trees` again immediately."""
    WAIT = auto()
    """Other nodes must commit first (`Opened.active` or `Opened.holders`): call again after a pause."""


@dataclass(frozen=True, slots=True)
class Opened:
    """The result of one step of `get_log_trees`.

    item: the encoded `LogTrees` (472 bytes) with the open transaction
    is_drained: True if the item's `data_freed` is empty
    active: (rid, seq) of the open transactions that are holding up a merge
    misses: number of times that the node has waited in vain for this merge
    is_finalizing: True if the node's log tree is only partly finalized
    holders: nodes that must return free data blocks
    """

    next: Next
    item: bytes = b""
    is_drained: bool = False
    active: tuple[tuple[int, int], ...] = ()
    misses: int = 0
    is_finalizing: bool = False
    holders: tuple[int, ...] = ()


def get_log_trees(
    volume: ServerVolume,
    rid: int,
    *,
    may_wait: bool,
    is_finalizing: bool = False,
    is_recalled: bool = False,
    overdue: Collection[int] = (),
    needs_reserve: bool = False,
) -> Opened:
    """Run one step of GET_LOG_TREES for node `rid`.

    Raises Declined (EINVAL) if the log tree is inconsistent, and NoRoom if the node is new and the volume has no room
    for it.

    may_wait: True to wait for other nodes to commit so that a merge can start
    is_finalizing: True to finalize the node's log tree even if it is small; see `Opened.is_finalizing` and `NoRoom`
    is_recalled: True if another node needs this node's free data blocks
    overdue: nodes whose recall has timed out, and which are no longer waited for
    needs_reserve: see `Space.give_data`
    """
    logs = all_log_trees(volume)
    newest = {trees.rid: trees for trees in logs}
    current = newest.get(rid)
    held = _held_data(volume, rid, newest)
    clients = len(held)
    if current is None:
        _check_room(volume, logs, rid, clients)
    if current is not None and current.get_trans_seq < current.commit_trans_seq:
        text = f"transaction {current.get_trans_seq} of node {rid:016x} was committed as {current.commit_trans_seq}"
        raise Declined(text, errno.EINVAL)
    if current is not None and not is_finalized(current) and is_open(current):
        # The transaction is already open, so the node must have missed the response.
        return Opened(Next.ANSWER, LogTrees.build(current), not current.data_freed.total_len)
    waiting: tuple[tuple[int, int], ...] = ()
    if read_status(volume) is None:
        # No merge is in progress.  One can start only when every node's log tree has been finalized.
        active = {other: trees for other, trees in newest.items() if other != rid and not is_finalized(trees)}
        for other, trees in active.items():
            if not is_recorded(volume, other):
                finalize(volume, trees, reclaim=True)
                return Opened(Next.AGAIN)
        is_active = current is not None and not is_finalized(current)
        is_due = is_active and (is_finalizing or _is_large(volume, logs, current, clients))
        if is_due or any(map(is_finalized, logs)):
            waiting = tuple((other, trees.get_trans_seq) for other, trees in active.items())
            # Each wait that timed out has left one of the node's trees finalized and unmerged.
            missed = [trees.finalize_seq for trees in logs if trees.rid == rid and trees is not current]
            overdue_commits = tuple((other, seq) for other, seq in waiting if missed and seq < missed[-1])
            if is_active and overdue_commits:
                # A transaction that outlasted the last wait is still open, so another wait would only add a log tree.
                # Its node begins the next attempt when it commits.
                waiting = overdue_commits
            elif is_active:
                is_done = finalize(volume, current)
                wait = Next.WAIT if is_done and waiting and may_wait else Next.AGAIN
                return Opened(wait, active=waiting, misses=len(missed), is_finalizing=not is_done)
            elif waiting and may_wait:
                return Opened(Next.WAIT, active=waiting, misses=len(missed))
            elif not waiting:
                start_merge(volume)
            else:
                volume.events["log_merge_wait_timeout"] += 1
    pool = volume.data_alloc.total_len
    awaited = tuple(other for other in holders(rid, held, pool) if other not in overdue)
    if awaited:
        return Opened(Next.WAIT, holders=awaited)
    if current is None or is_finalized(current):
        current = next_trees(rid, current)
    recalled_to = kept_blocks(held, pool) if is_recalled else None
    item = open_transaction(volume, current, clients, recalled_to=recalled_to, needs_reserve=needs_reserve)
    return Opened(Next.AGAIN) if item is None else _answer(item, current, waiting)


def merge_wait(configured: float, misses: int, delay: float) -> float:
    """Return the seconds for which a node waits for the other nodes to commit, so that a merge can start.

    The wait of a slow node doubles with each miss (`Opened.misses`).  Otherwise two nodes that need longer than
    `configured` seconds to commit would never be ready at the same time.  A fast node can join them at any moment, so
    its programs never wait longer than that.

    delay: seconds that the node last took to commit when it was asked to
    """
    if delay <= configured:
        return configured
    doubled = configured * (1 << min(misses, 16))
    return max(configured, min(doubled, MERGE_WAIT_MAX))


def open_ahead(volume: ServerVolume, rid: int) -> Opened | None:
    """Open the next transaction for a node that has just committed.  Return None if `get_log_trees` is needed.

    A few freed blocks are left in the node's list, because returning them every time would cost a read.
    """
    logs = all_log_trees(volume)
    newest = {trees.rid: trees for trees in logs}
    current = newest.get(rid)
    if current is None or is_open(current) or is_finalized(current):
        return None
    held = _held_data(volume, rid, newest)
    clients = len(held)
    if holders(rid, held, volume.data_alloc.total_len):
        return None
    if is_merge_due(volume, logs, rid):
        return None  # `get_log_trees` starts it
    item = open_transaction(volume, current, clients, volume.allocator.few)
    assert item is not None  # there is no recall
    return _answer(item, current)


def is_merge_due(volume: ServerVolume, logs: Sequence[Any], rid: int) -> bool:
    """Return True if the next GET_LOG_TREES of node `rid`, which has a log tree, would try to start a merge.

    logs: the result of `all_log_trees`
    """
    newest = {trees.rid: trees for trees in logs}
    return read_status(volume) is None and (
        _is_large(volume, logs, newest[rid], len(_held_data(volume, rid, newest)))
        or any(map(is_finalized, logs))
        or not all(is_recorded(volume, other) for other in newest)
    )


def _answer(item: bytes, trees: Any, active: tuple[tuple[int, int], ...] = ()) -> Opened:
    return Opened(Next.ANSWER, item, not trees.data_freed["total_len"], active)


def _held_data(volume: ServerVolume, rid: int, newest: Mapping[int, Any]) -> dict[int, int]:
    """Return {rid: free data blocks held} for `rid` and all other nodes that have a log tree."""
    return {rid: 0} | {
        other: trees.data_avail.total_len + trees.data_freed.total_len
        for other, trees in newest.items()
        if not is_finalized(trees) or is_recorded(volume, other)
    }


def _check_room(volume: ServerVolume, logs: Sequence[Any], rid: int, clients: int) -> None:
    """Raise NoRoom if the volume is too full to admit another node.

    Quorum members and a sole writer are always admitted, so that files can still be deleted from a full volume.

    clients: number of nodes, including the new node
    """
    has_room = volume.allocator.free_blocks >= volume.targets.needed_to_join(clients)
    if has_room or clients == 1 or is_member(volume, rid):
        return
    # Only a merge frees the metadata of deleted files, and idle nodes with small log trees would never start one.
    is_merge_coming = read_status(volume) is not None or any(map(is_finalized, logs))
    unmerged = None if is_merge_coming else next((trees.rid for trees in logs if trees.item_root.height), None)
    raise NoRoom(f"too little free metadata for another node in addition to the {clients - 1} nodes", unmerged)


def _is_large(volume: ServerVolume, logs: Sequence[Any], trees: Any, clients: int) -> bool:
    """Return True if a log tree is large enough to merge.  Merging needs about as many free blocks as it occupies."""
    root = Root.of(trees.item_root)
    may_free_space = trees.meta_avail.flags & AllocFlag.LOW and any(each.item_root.height for each in logs)
    if root.height > LEVELS_OF_LARGE_TREE or may_free_space:
        return True
    limit = volume.targets.log_limit(clients, volume.allocator.free_blocks)
    return limit is not None and log_leaves(volume, trees) > limit
