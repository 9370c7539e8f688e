"""The preference for leaders that run this implementation rather than the kernel module (spec 07 §9).  Pure.

A kernel module server supports none of our extensions.  So our members' timeouts get a head start, and they usually win
elections.  If the kernel module wins anyway, one of our members challenges it.
"""

from typing import NamedTuple

from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.leaders import Blocks, fenced_rids, find_server
from scoutfs.quorum.roster import Roster
from scoutfs.quorum.senders import REFRESH

HEAD_START = 0.2
"""Seconds by which our members campaign early: more than a timeout's jitter, but less than an election timeout."""

CHALLENGE_PAUSE = 5.0
"""Seconds that a member waits after its first challenge before making another.  The pause doubles each time."""


def module_members(blocks: Blocks) -> frozenset[int]:
    """Return the slots whose members run the kernel module and may still be alive."""
    return frozenset(block.slot for block in _running(blocks) if block.is_of_module)


def our_members(blocks: Blocks) -> list[int]:
    """Return the slots, in ascending order, whose members run this implementation and may still be alive."""
    return sorted(block.slot for block in _running(blocks) if not block.is_of_module)


def has_yielded(block: QuorumBlock | None) -> bool:
    """Return True if the block shows that a kernel module leader has stepped down.

    Such a leader sends no RESIGNATION.  The only sign is a TERM record with a higher term than its ELECT.
    """
    return block is not None and block.is_of_module and block.event(Event.TERM).term > block.event(Event.ELECT).term


class Challenges(NamedTuple):
    """The schedule on which a member challenges kernel module leaders.  Immutable; times are monotonic seconds.

    term: the term of the current kernel module leader, or 0 if there is none
    due: the time at which it is our turn to challenge that leader
    not_before, pause: back-off for a member that keeps failing to lead, since every change of leader stalls all nodes
    """

    term: int = 0
    due: float = float("inf")
    not_before: float = -float("inf")
    pause: float = CHALLENGE_PAUSE

    def read(self, blocks: Blocks, own_slot: int, heard_slot: int, now: float) -> Challenges:
        """Return the schedule after a read of the blocks.  `heard_slot` is the sender of the last heartbeat.

        Our members take turns in slot order, one per read interval, so that they do not split the vote.
        """
        leader = find_server(blocks)
        block = blocks.get(heard_slot)
        ours = our_members(blocks)
        if (
            leader is None
            or block is None
            or leader.slot != heard_slot
            or not block.is_of_module
            or has_yielded(block)
            or block.event(Event.FENCE).term != leader.term  # a server that is still fencing would not stop in time
            or own_slot not in ours
        ):
            return self._replace(term=0, due=float("inf"))
        if leader.term == self.term:
            return self
        return self._replace(term=leader.term, due=now + REFRESH * ours.index(own_slot))

    def is_due(self, now: float) -> bool:
        """Return True if it is our turn to challenge the leader."""
        return now >= max(self.due, self.not_before)

    def made(self, now: float) -> Challenges:
        """Return the schedule after we have made a challenge, with the back-off doubled."""
        return self._replace(not_before=now + self.pause, pause=2 * self.pause)


def _running(blocks: Blocks) -> list[QuorumBlock]:
    rids = Roster.of(blocks).rids - fenced_rids(blocks)
    return [block for block in blocks.values() if block is not None and block.event(Event.BEGIN).rid in rids]
