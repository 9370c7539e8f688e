"""Recall of free data blocks from the mounts that hold them, for a mount that has run out (spec 03 §8.2).  Pure.

A mount may write to its free blocks for as long as its transaction is open.  So the server asks it to commit, and gives
it fewer blocks with the next transaction.  The mount keeps a few: one without any is taken for a mount that needs more.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

RECALL_TIMEOUT = 10.0
"""Seconds for which mounts that need blocks wait for the commit of a mount that holds some."""

_KEPT_SHARE = 8
"""After a recall, all mounts together keep this fraction of the free blocks."""
_KEPT_LEAST = 16


def kept_blocks(held: Mapping[int, int], pool: int) -> int:
    """Return the number of blocks of 4 KiB that a mount keeps after a recall.

    held: free blocks of each mount, by rid
    pool: free blocks that no mount holds
    """
    return max((pool + sum(held.values())) // (_KEPT_SHARE * len(held)), _KEPT_LEAST)


def holders(rid: int, held: Mapping[int, int], pool: int) -> tuple[int, ...]:
    """Return the mounts that have to return blocks for the mount `rid`; none if it can get enough without them."""
    kept = kept_blocks(held, pool)
    if held[rid] + pool > kept // 2:
        return ()
    return tuple(other for other, blocks in held.items() if blocks > 2 * kept)


class Recalls:
    """Mounts that were asked to return blocks, and have not begun a transaction since.  Times are monotonic seconds."""

    def __init__(self) -> None:
        self._deadlines: dict[int, float] = {}

    def __contains__(self, rid: int) -> bool:
        return rid in self._deadlines

    def __iter__(self) -> Iterator[int]:
        return iter(self._deadlines)

    def begin(self, rids: Iterable[int], now: float) -> list[int]:
        """Add mounts; return the new ones, which have to be asked to commit."""
        new = [rid for rid in rids if rid not in self._deadlines]
        self._deadlines.update(dict.fromkeys(new, now + RECALL_TIMEOUT))
        return new

    def end(self, rid: int) -> None:
        """Remove a mount that has returned its blocks, or is gone."""
        self._deadlines.pop(rid, None)

    def overdue(self, now: float) -> frozenset[int]:
        """Return the mounts that are not waited for any more: a paused mount delays the others only once."""
        return frozenset(rid for rid, deadline in self._deadlines.items() if deadline <= now)
