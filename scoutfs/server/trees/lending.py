"""The LEND request, which lends free data blocks to a node so that it can trim them (spec 07 §3.7)."""

import errno
from typing import Any

from scoutfs.format.extent import Extent
from scoutfs.format.payloads import LENT_EXTENTS_MAX, NetLoan
from scoutfs.metadata.shared_trees.client_space import Space
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.shared_trees.log_trees import is_finalized, is_open, newest, store
from scoutfs.metadata.shared_trees.volume import ServerVolume

SEARCHED_MAX = 1024
"""Maximum number of free extents that one request examines."""


def lend(volume: ServerVolume, rid: int, wanted: Any) -> bytes:
    """Move free extents to the `data_freed` tree of a node's open transaction, and return an encoded `NetLoan`.

    Raises Declined (EINVAL) if the request is empty, or the transaction is not open or already has a loan.  May also
    raise NoBlocks.

    wanted: a parsed `NetLend`
    """
    trees = newest(volume, rid)
    if trees is None or is_finalized(trees) or not is_open(trees) or trees.get_trans_seq != wanted.seq:
        raise Declined(f"transaction {wanted.seq} of node {rid:016x} is not open", errno.EINVAL)
    if trees.data_freed.total_len or wanted.first >= wanted.end or not wanted.extents:
        raise Declined(f"node {rid:016x} asked for no blocks, or for a second loan", errno.EINVAL)
    parts, end = _chosen(volume, wanted)
    space = Space(volume, trees)
    moved = space.lend_data(volume, parts)
    for part in parts:
        if moved < part.length:
            end = part.start + moved
            break
        moved -= part.length
    space.store(trees)
    return NetLoan.build({"end": end, "trees": store(volume, trees)})


def _chosen(volume: ServerVolume, wanted: Any) -> tuple[list[Extent], int]:
    """Return the free extents to lend, and the block at which the search stopped."""
    # Limit the loan, so that other nodes need not wait for a recall, and a paused node ties up no more than its normal
    # allocation.
    room = min(volume.targets.data, volume.data_alloc.total_len // 2 + 1)
    parts: list[Extent] = []
    at = wanted.first
    for _ in range(SEARCHED_MAX):
        found = volume.data_alloc.find(at)
        if found is None or found.start >= wanted.end:
            return parts, wanted.end
        start = max(found.start, at)
        at = min(found.end, wanted.end)
        if found.length >= wanted.least:
            at = min(at, start + room)
            parts.append(Extent(start, at - start))
            room -= at - start
        if not room or at == wanted.end or len(parts) == min(wanted.extents, LENT_EXTENTS_MAX):
            break
    return parts, at
