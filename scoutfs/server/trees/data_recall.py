"""Recall of free data blocks from the nodes that hold them, when another node has run out (spec 03 §8.2).  Pure.

A node may write to its free blocks for as long as its transaction is open.  So the server asks it to commit, and gives
it fewer blocks for the next transaction.  The node keeps a few, because a node with none would itself appear to need a
recall.
"""

from collections.abc import Iterable, Iterator, Mapping

RECALL_TIMEOUT = 10.0
"""Seconds that a node without free data blocks waits for the nodes that hold them to commit."""

_KEPT_SHARE = 8
"""Divisor for recalls: afterward, all nodes together keep 1/_KEPT_SHARE of the free blocks."""
_KEPT_LEAST = 16


def kept_blocks(held: Mapping[int, int], pool: int) -> int:
    """Return the number of 4 KiB blocks that a node keeps after a recall.

    held: free blocks held by each node, by rid
    pool: free blocks not held by any node
    """
    return max((pool + sum(held.values())) // (_KEPT_SHARE * len(held)), _KEPT_LEAST)


def holders(rid: int, held: Mapping[int, int], pool: int) -> tuple[int, ...]:
    """Return the nodes that must give blocks back for node `rid`; empty if it can get enough without a recall."""
    kept = kept_blocks(held, pool)
    if held[rid] + pool > kept // 2:
        return ()
    return tuple(other for other, blocks in held.items() if blocks > 2 * kept)


class Recalls:
    """The nodes that were asked to return blocks and have not started a transaction since.  Times are monotonic."""

    def __init__(self) -> None:
        self._deadlines: dict[int, float] = {}

    def __contains__(self, rid: int) -> bool:
        return rid in self._deadlines

    def __iter__(self) -> Iterator[int]:
        return iter(self._deadlines)

    def begin(self, rids: Iterable[int], now: float) -> list[int]:
        """Start recalls from `rids`.  Return the nodes that were not already listed; they must be asked to commit."""
        new = [rid for rid in rids if rid not in self._deadlines]
        self._deadlines.update(dict.fromkeys(new, now + RECALL_TIMEOUT))
        return new

    def end(self, rid: int) -> None:
        """End the recall from a node that has returned its blocks or left."""
        self._deadlines.pop(rid, None)

    def overdue(self, now: float) -> frozenset[int]:
        """Return the nodes whose recall has timed out.  They are skipped, so a paused node delays others only once."""
        return frozenset(rid for rid, deadline in self._deadlines.items() if deadline <= now)
