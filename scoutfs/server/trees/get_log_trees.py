"""GET_LOG_TREES: open the next transaction of a mount, and start a log merge if one is due (spec 03 §8.2, §8.5).

The request takes several steps, each a change of its own.  The mount sees only the result of the last step.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from scoutfs.format.alloc import AllocFlag
from scoutfs.format.btree_columns import Parent
from scoutfs.format.logs import LogTrees
from scoutfs.metadata.btree import Root
from scoutfs.metadata.writer import NoBlocks
from scoutfs.server.trees.data_recall import holders, kept_blocks
from scoutfs.server.trees.items import Declined
from scoutfs.server.trees.log_merge import read_status, start_merge
from scoutfs.server.trees.log_trees import (
    finalize,
    is_finalized,
    is_open,
    newest_of_each,
    next_trees,
    open_transaction,
)
from scoutfs.server.trees.mounted_clients import is_member, is_recorded
from scoutfs.server.trees.volume import ServerVolume

LEVELS_OF_LARGE_TREE = 2
"""Maximum height of a log tree: a higher one is finalized, and merged."""


class Next(Enum):
    """Action after a step."""

    ANSWER = auto()
    """Respond with `Opened.item` as soon as its `data_freed` is empty."""
    AGAIN = auto()
    """Repeat the step."""
    WAIT = auto()
    """Repeat the step after the mounts in `Opened.active` or `Opened.holders` have committed, or after a timeout."""


@dataclass(frozen=True, slots=True)
class Opened:
    """Result of a step.

    item: `LogTrees` with the open transaction, 472 bytes
    is_drained: True if `data_freed` of the item is empty
    active: mounts with open transactions, each with the seq of its transaction
    is_finalizing: True if the log tree of the mount is only partly finalized
    holders: mounts that have to return free data blocks
    """

    next: Next
    item: bytes = b""
    is_drained: bool = False
    active: tuple[tuple[int, int], ...] = ()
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
) -> Opened:
    """Take one step.

    Raises Declined (EINVAL) if the log tree is inconsistent, and NoBlocks if the mount is new and the volume
    has no room for it.

    may_wait: wait for other mounts to commit before a merge starts
    is_finalizing: `Opened.is_finalizing` of the step before
    is_recalled: another mount needs the free data blocks of this one
    overdue: mounts whose free data blocks are not worth waiting for
    """
    newest = newest_of_each(volume)
    current = newest.get(rid)
    held = _held_data(volume, rid, newest)
    clients = len(held)
    if current is None:
        _check_room(volume, rid, clients)
    if current is not None and current.get_trans_seq < current.commit_trans_seq:
        text = f"transaction {current.get_trans_seq} of node {rid:016x} was committed as {current.commit_trans_seq}"
        raise Declined(text, errno.EINVAL)
    if current is not None and not is_finalized(current) and is_open(current):
        return Opened(Next.ANSWER, LogTrees.build(current), not current.data_freed.total_len)
    if read_status(volume) is None:
        active = {other: trees for other, trees in newest.items() if other != rid and not is_finalized(trees)}
        for other, trees in active.items():
            if not is_recorded(volume, other):
                finalize(volume, trees, reclaim=True)
                return Opened(Next.AGAIN)
        is_active = current is not None and not is_finalized(current)
        is_due = is_finalizing or _is_large(volume, current, clients) if is_active else False
        if is_due or any(map(is_finalized, newest.values())):
            waiting = tuple((other, trees.get_trans_seq) for other, trees in active.items())
            if is_active:
                is_done = finalize(volume, current)
                wait = Next.WAIT if is_done and waiting and may_wait else Next.AGAIN
                return Opened(wait, active=waiting, is_finalizing=not is_done)
            if waiting and may_wait:
                return Opened(Next.WAIT, active=waiting)
            if not waiting:
                start_merge(volume)
            else:
                volume.events["log_merge_wait_timeout"] += 1
    pool = volume.data_alloc.total_len
    if awaited := tuple(other for other in holders(rid, held, pool) if other not in overdue):
        return Opened(Next.WAIT, holders=awaited)
    if current is None or is_finalized(current):
        current = next_trees(rid, current)
    return _opened(volume, current, clients, recalled_to=kept_blocks(held, pool) if is_recalled else None)


def open_ahead(volume: ServerVolume, rid: int) -> Opened | None:
    """Open the next transaction of a mount that has just committed; None if that needs `get_log_trees`.

    A few freed blocks stay in the list of the mount: returning them each time would cost a read.
    """
    newest = newest_of_each(volume)
    current = newest.get(rid)
    if current is None or is_open(current) or is_finalized(current):
        return None
    held = _held_data(volume, rid, newest)
    clients = len(held)
    if holders(rid, held, volume.data_alloc.total_len):
        return None
    if read_status(volume) is None and (
        _is_large(volume, current, clients)
        or any(map(is_finalized, newest.values()))
        or not all(is_recorded(volume, other) for other in newest)
    ):
        return None  # a merge is due, and `get_log_trees` starts it
    return _opened(volume, current, clients, volume.allocator.few)


def _opened(volume: ServerVolume, trees: Any, clients: int, kept: int = 0, recalled_to: int | None = None) -> Opened:
    item = open_transaction(volume, trees, clients, kept, recalled_to)
    return Opened(Next.ANSWER, item, not trees.data_freed["total_len"])


def _held_data(volume: ServerVolume, rid: int, newest: Mapping[int, Any]) -> dict[int, int]:
    """Return the free data blocks of `rid` and of all other mounts that write: read-only ones have no log tree."""
    return {rid: 0} | {
        other: trees.data_avail.total_len + trees.data_freed.total_len
        for other, trees in newest.items()
        if not is_finalized(trees) or is_recorded(volume, other)
    }


def _check_room(volume: ServerVolume, rid: int, clients: int) -> None:
    """Raise NoBlocks if the volume has no room for a new mount, with which `clients` mounts write.

    Members and the only mount are always admitted: files of a full volume could not be deleted without them.
    """
    has_room = volume.allocator.free_blocks >= volume.targets.needed_to_join(clients)
    if not (has_room or clients == 1 or is_member(volume, rid)):
        raise NoBlocks(f"too little free metadata for another node in addition to the {clients - 1} read-write nodes")


def _is_large(volume: ServerVolume, trees: Any, clients: int) -> bool:
    """Return True if a log tree should be merged: the merge needs about as many free blocks as the tree has."""
    root = Root.of(trees.item_root)
    if root.height > LEVELS_OF_LARGE_TREE or trees.meta_avail.flags & AllocFlag.LOW:
        return True
    limit = volume.targets.log_limit(clients, volume.allocator.free_blocks)
    if root.height < 2 or limit is None:
        return False
    top = volume.writer.btree_block(root.ref, root.height - 1)
    assert isinstance(top, Parent)
    return len(top.refs) > limit
