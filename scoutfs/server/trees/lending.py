"""LEND: free data blocks for a mount that trims the volume (spec 07 §3.7)."""

from __future__ import annotations

import errno
from typing import Any

from scoutfs.format.extent import Extent
from scoutfs.format.payloads import LENT_EXTENTS_MAX, NetLoan
from scoutfs.server.trees.client_space import Space
from scoutfs.server.trees.items import Declined
from scoutfs.server.trees.log_trees import is_finalized, is_open, newest, store
from scoutfs.server.trees.volume import ServerVolume

SEARCHED_MAX = 1024
"""Maximum number of free extents that one request examines."""


def lend(volume: ServerVolume, rid: int, wanted: Any) -> bytes:
    """Move free extents to the `data_freed` tree of an open transaction; return a `NetLoan`.

    Raises Declined (EINVAL) for an empty request, or if that transaction is not open or has a loan; and NoBlocks.

    wanted: parsed `NetLend`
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
    """Return the free blocks to lend, and the block at which the search has ended."""
    # other mounts need not wait for a recall, and a paused mount keeps no more than it gets for its writes
    room = min(volume.targets.data, volume.data_alloc.total_len // 2 + 1)
    parts, at = list[Extent](), wanted.first
    for _ in range(SEARCHED_MAX):
        found = volume.data_alloc.find(at)
        if found is None or found.start >= wanted.end:
            return parts, wanted.end
        start, at = max(found.start, at), min(found.end, wanted.end)
        if found.length >= wanted.least:
            at = min(at, start + room)
            parts.append(Extent(start, at - start))
            room -= at - start
        if not room or at == wanted.end or len(parts) == min(wanted.extents, LENT_EXTENTS_MAX):
            break
    return parts, at
