"""Pending updates of our own quorum block, and the earlier leader that the block must keep naming (spec 02 §5).  Pure.

A block has room for one leader.  If an earlier mount of our slot led, never recorded STOP and is not known to be
fenced, it may still be serving.  Our ELECT then names that mount, with our term, until our server has fenced it.  If
we die before that, the next leader still finds the mount that must be fenced.
"""

from __future__ import annotations

from typing import NamedTuple

from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.actions import WriteEvent
from scoutfs.quorum.leaders import Leader


class QuorumBlockUpdates(NamedTuple):
    """Queue of block updates.  Immutable: methods return the new queue.

    earlier: leader of an earlier mount of the slot that may still be serving
    writes: pending updates
    writing: True while the first of them is being written
    retry_at: monotonic seconds at which to read the blocks before the first one is repeated; None unless it has failed
    has_failed: True from a failure until an update is durable
    """

    earlier: Leader | None = None
    writes: tuple[WriteEvent, ...] = ()
    writing: bool = False
    retry_at: float | None = None
    has_failed: bool = False

    @classmethod
    def after_death_of(cls, leader: Leader) -> QuorumBlockUpdates:
        """Return a queue that begins with the STOP of a dead leader, so that no server fences its host."""
        return cls().update(Event.STOP, leader.term, leader.rid)

    @classmethod
    def taken_over(cls, block: QuorumBlock, rid: int) -> QuorumBlockUpdates:
        """Return the queue of the mount `rid`, with the leader that an earlier mount left in `block`."""
        left = block.leader
        return cls(Leader(block.slot, left.term, left.rid)) if left is not None and left.rid != rid else cls()

    @property
    def in_progress(self) -> WriteEvent | None:
        """Update that is being written."""
        return self.writes[0] if self.writing else None

    @property
    def due(self) -> WriteEvent | None:
        """Update to write now; at most one is in progress."""
        return self.writes[0] if self.writes and not self.writing and self.retry_at is None else None

    @property
    def warning(self) -> str:
        """Log line for the end of our server while an earlier leader is not fenced."""
        assert self.earlier is not None
        return (
            f"earlier mount {self.earlier.rid:016x} of slot {self.earlier.slot} may still lead and is not fenced: the "
            "block of the slot keeps naming it, so that the next leader fences it"
        )

    def waits_for(self, event: Event) -> bool:
        """Return True if an update of `event` is not durable yet."""
        return any(write.event is event for write in self.writes)

    def begun(self) -> QuorumBlockUpdates:
        """Note that the update `due` is being written."""
        return self._replace(writing=True)

    def written(self) -> QuorumBlockUpdates:
        """Remove the update in progress, which is durable."""
        return self._replace(writes=self.writes[1:], writing=False, has_failed=False)

    def failed(self, retry_at: float) -> QuorumBlockUpdates:
        """Suspend all updates after a failure.

        A failed ELECT is not repeated: by then it would name a leader that has resigned.  It may have reached the
        disk, so its STOP follows as usual.
        """
        writes = self.writes[1:] if self.writing and self.writes[0].event is Event.ELECT else self.writes
        return self._replace(writes=writes, writing=False, retry_at=retry_at, has_failed=True)

    def resumed(self) -> QuorumBlockUpdates:
        """Make the first update due again."""
        return self._replace(retry_at=None)

    @property
    def delays_campaign(self) -> bool:
        """True while updates fail, or one is pending that does not merely repeat our term."""
        return self.retry_at is not None or any(write.event is not Event.TERM for write in self.writes)

    def update(self, event: Event, term: int, rid: int = 0) -> QuorumBlockUpdates:
        """Append an update of `event`."""
        return self._replace(writes=(*self.writes, WriteEvent(event, term, rid)))

    def elected(self, term: int) -> QuorumBlockUpdates:
        """Append the ELECT of `term`; it names the earlier leader if there is one."""
        return self.update(Event.ELECT, term, 0 if self.earlier is None else self.earlier.rid)

    def all_are_fenced_before(self, term: int) -> QuorumBlockUpdates:
        """Drop the earlier leader if its term is smaller than `term`, the greatest FENCE of all blocks."""
        return self if self.earlier is None or self.earlier.term >= term else self._replace(earlier=None)

    def earlier_is_fenced(self) -> QuorumBlockUpdates:
        """Drop the earlier leader, which our own server has fenced."""
        return self._replace(earlier=None)

    def stopped(self, term: int) -> QuorumBlockUpdates:
        """Append the STOP of `term`, unless it would hide the earlier leader that the block names."""
        return self.update(Event.STOP, term) if self.earlier is None else self
