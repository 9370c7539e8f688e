"""Pending updates to our own quorum block, and the earlier leader that it must keep naming (spec 02 §5).  Pure.

A block can name only one leader.  If an earlier node in our slot led, never recorded STOP and is not known to be
fenced, it may still be serving.  Our ELECT therefore names that node, with our term, until our server has fenced it.
If we die first, the next leader can still find the node that must be fenced.
"""

import math
from dataclasses import dataclass

from scoutfs.format.mark import Doubt
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.actions import WriteEvent
from scoutfs.quorum.leaders import Leader
from scoutfs.quorum.suspicion import DurableDoubt


@dataclass
class QuorumBlockUpdates:
    """The queue of updates to our quorum block.

    earlier: an earlier node in our slot that led and may still be serving
    writes: the pending updates, oldest first
    writing: True while the oldest update is being written
    retry_at: after a failure, the monotonic time at which to reread the blocks and retry; otherwise None
    has_failed: True from a failure until the next successful update
    doubt: our current doubt about the leader, which every update includes
    doubted_at: the monotonic time at which that doubt first became durable
    """

    earlier: Leader | None = None
    writes: tuple[WriteEvent, ...] = ()
    writing: bool = False
    retry_at: float | None = None
    has_failed: bool = False
    doubt: Doubt | None = None
    doubted_at: float = math.inf

    def inherit(self, block: QuorumBlock, rid: int) -> None:
        """Remember the unstopped leader in `block` as `earlier`, unless it is our own node `rid`."""
        left = block.leader
        if left is not None and left.rid != rid:
            self.earlier = Leader(block.slot, left.term, left.rid)

    @property
    def warning(self) -> str:
        """The warning to log if our server exits before the earlier leader has been fenced."""
        assert self.earlier is not None
        return (
            f"earlier node {self.earlier.rid:016x} of slot {self.earlier.slot} may still be leading and is not fenced:"
            " its record stays in the quorum block, so that the next leader fences it"
        )

    def waits_for(self, event: Event) -> bool:
        """Return True if an update that records `event` is still pending."""
        return any(write.event is event for write in self.writes)

    def begin(self) -> WriteEvent | None:
        """Start the next update and return it.  Return None if none is due or one is already in progress."""
        if not self.writes or self.writing or self.retry_at is not None:
            return None
        self.writing = True
        return self.writes[0]

    def written(self, now: float) -> None:
        """Remove the current update from the queue, now that it is durable."""
        self.writes = self.writes[1:]
        self.writing = False
        self.has_failed = False
        if self.doubt is not None:
            self.doubted_at = min(self.doubted_at, now)

    def begin_doubt(self, doubt: Doubt | None) -> None:
        """Include `doubt` in all future updates, unless we already have one.  No update may be in progress."""
        assert not self.writing
        self.doubt = self.doubt or doubt

    def end_doubt(self, now: float) -> DurableDoubt | None:
        """Stop including our doubt in updates.  Return it, with its age, if it had reached the disk."""
        doubt = self.doubt
        age = now - self.doubted_at
        self.doubt = None
        self.doubted_at = math.inf
        return DurableDoubt(doubt, age) if doubt is not None and age >= 0 else None

    def failed(self, retry_at: float) -> None:
        """Suspend all updates after a failed write.

        A failed ELECT is not retried, because we will have resigned by then.  It may have reached the disk, though, so
        its STOP follows as usual.
        """
        if self.writing and self.writes[0].event is Event.ELECT:
            self.writes = self.writes[1:]
        self.writing = False
        self.retry_at = retry_at
        self.has_failed = True

    def resume(self) -> None:
        """Resume updates after a failure, starting with the oldest."""
        self.retry_at = None

    @property
    def delays_campaign(self) -> bool:
        """True if we must not campaign yet, because updates are failing or one other than TERM is pending."""
        return self.retry_at is not None or any(write.event is not Event.TERM for write in self.writes)

    def update(self, event: Event, term: int, rid: int = 0) -> None:
        """Queue an update that records `event` for `term`."""
        self.writes += (WriteEvent(event, term, rid),)

    def elected(self, term: int) -> None:
        """Queue the ELECT record for `term`, naming the earlier leader if there is one."""
        self.update(Event.ELECT, term, 0 if self.earlier is None else self.earlier.rid)

    def all_are_fenced_before(self, term: int) -> None:
        """Forget the earlier leader if its term is below `term`, the highest FENCE term in any block."""
        if self.earlier is not None and self.earlier.term < term:
            self.earlier = None

    def earlier_is_fenced(self) -> None:
        """Forget the earlier leader, now that our own server has fenced it."""
        self.earlier = None

    def stopped(self, term: int) -> None:
        """Queue the STOP record for `term`, unless that would hide an earlier leader that the block still names."""
        if self.earlier is None:
            self.update(Event.STOP, term)
