"""Pending updates of our own quorum block, and the earlier leader that the block must keep naming (spec 02 §5).  Pure.

A block has room for one leader.  If an earlier mount of our slot led, never recorded STOP and is not known to be
fenced, it may still be serving.  Our ELECT then names that mount, with our term, until our server has fenced it.  If
we die before that, the next leader still finds the mount that must be fenced.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from scoutfs.format.quorum import Doubt, Event, QuorumBlock
from scoutfs.quorum.actions import WriteEvent
from scoutfs.quorum.leaders import Leader
from scoutfs.quorum.suspicion import DurableDoubt


@dataclass
class QuorumBlockUpdates:
    """Queue of block updates.

    earlier: leader of an earlier mount of the slot that may still be serving
    writes: pending updates
    writing: True while the first of them is being written
    retry_at: monotonic seconds at which to read the blocks before the first one is repeated; None unless it has failed
    has_failed: True from a failure until an update is durable
    doubt: our doubt of the leader, which every update writes
    doubted_at: monotonic seconds at which the first of these updates was durable
    """

    earlier: Leader | None = None
    writes: tuple[WriteEvent, ...] = ()
    writing: bool = False
    retry_at: float | None = None
    has_failed: bool = False
    doubt: Doubt | None = None
    doubted_at: float = math.inf

    def inherit(self, block: QuorumBlock, rid: int) -> None:
        """Keep the leader that a mount before ours, `rid`, has left in `block`."""
        if (left := block.leader) is not None and left.rid != rid:
            self.earlier = Leader(block.slot, left.term, left.rid)

    @property
    def in_progress(self) -> WriteEvent | None:
        """Update that is being written."""
        return self.writes[0] if self.writing else None

    @property
    def warning(self) -> str:
        """Log line for the end of our server while an earlier leader is not fenced."""
        assert self.earlier is not None
        return (
            f"earlier node {self.earlier.rid:016x} of slot {self.earlier.slot} may still be leading and is not fenced:"
            " its record stays in the quorum block, so that the next leader fences it"
        )

    def waits_for(self, event: Event) -> bool:
        """Return True if an update of `event` is not durable yet."""
        return any(write.event is event for write in self.writes)

    def begin(self) -> WriteEvent | None:
        """Return the update to write now, if one is due; at most one is in progress."""
        if not self.writes or self.writing or self.retry_at is not None:
            return None
        self.writing = True
        return self.writes[0]

    def written(self, now: float) -> None:
        """Remove the update in progress, which is durable."""
        self.writes, self.writing, self.has_failed = self.writes[1:], False, False
        if self.doubt is not None:
            self.doubted_at = min(self.doubted_at, now)

    def begin_doubt(self, doubt: Doubt | None) -> None:
        """Write a doubt from the next update on, unless we have one.  No update may be in progress."""
        assert not self.writing
        self.doubt = self.doubt or doubt

    def end_doubt(self, now: float) -> DurableDoubt | None:
        """Write our doubt no more; return it if it is durable."""
        doubt, age = self.doubt, now - self.doubted_at
        self.doubt, self.doubted_at = None, math.inf
        return DurableDoubt(doubt, age) if doubt is not None and age >= 0 else None

    def failed(self, retry_at: float) -> None:
        """Suspend all updates after a failure.

        A failed ELECT is not repeated: by then it would name a leader that has resigned.  It may have reached the
        disk, so its STOP follows as usual.
        """
        if self.writing and self.writes[0].event is Event.ELECT:
            self.writes = self.writes[1:]
        self.writing, self.retry_at, self.has_failed = False, retry_at, True

    def resume(self) -> None:
        """Make the first update due again."""
        self.retry_at = None

    @property
    def delays_campaign(self) -> bool:
        """True while updates fail, or one is pending that does not merely repeat our term."""
        return self.retry_at is not None or any(write.event is not Event.TERM for write in self.writes)

    def update(self, event: Event, term: int, rid: int = 0) -> None:
        """Append an update of `event`."""
        self.writes += (WriteEvent(event, term, rid),)

    def elected(self, term: int) -> None:
        """Append the ELECT of `term`; it names the earlier leader if there is one."""
        self.update(Event.ELECT, term, 0 if self.earlier is None else self.earlier.rid)

    def all_are_fenced_before(self, term: int) -> None:
        """Drop the earlier leader if its term is smaller than `term`, the greatest FENCE of all blocks."""
        if self.earlier is not None and self.earlier.term < term:
            self.earlier = None

    def earlier_is_fenced(self) -> None:
        """Drop the earlier leader, which our own server has fenced."""
        self.earlier = None

    def stopped(self, term: int) -> None:
        """Append the STOP of `term`, unless it would hide the earlier leader that the block names."""
        if self.earlier is None:
            self.update(Event.STOP, term)
