"""Preference for our members as leaders over those of the kernel module, which serve no extension (spec 07 §9).  Pure.

Our timeouts have a head start, so that ours usually win an election.  If the module wins, one of ours challenges it.
"""

from __future__ import annotations

from typing import NamedTuple

from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.leaders import Blocks, fenced_rids, find_server
from scoutfs.quorum.roster import Roster
from scoutfs.quorum.senders import REFRESH

HEAD_START = 0.2
"""Seconds by which our members campaign earlier: more than the random part of a timeout, less than an election."""

CHALLENGE_PAUSE = 5.0
"""Seconds after the first challenge of a member until it may make another one; doubled after each."""


def module_members(blocks: Blocks) -> frozenset[int]:
    """Return the slots in which a member of the kernel module may run."""
    return frozenset(block.slot for block in _running(blocks) if block.is_of_module)


def our_members(blocks: Blocks) -> list[int]:
    """Return the slots in which a member of this implementation may run, ascending."""
    return sorted(block.slot for block in _running(blocks) if not block.is_of_module)


def has_yielded(block: QuorumBlock | None) -> bool:
    """Return True for a member of the module that has recorded a term after its election: it sends no RESIGNATION."""
    return block is not None and block.is_of_module and block.event(Event.TERM).term > block.event(Event.ELECT).term


class Challenges(NamedTuple):
    """Attempts of a member to replace leaders of the module.  Immutable; times are monotonic seconds.

    term: term of the serving leader of the module, 0 for none
    due: time from which we may challenge it
    not_before, pause: limit for a member that cannot lead, since each change of the leader pauses all mounts
    """

    term: int = 0
    due: float = float("inf")
    not_before: float = -float("inf")
    pause: float = CHALLENGE_PAUSE

    def read(self, blocks: Blocks, own_slot: int, heard_slot: int, now: float) -> Challenges:
        """Add the result of a read; `heard_slot` has sent the last heartbeat.

        Our members take turns in the order of their slots, one for each read, so that they do not split the votes.
        """
        leader, block, ours = find_server(blocks), blocks.get(heard_slot), our_members(blocks)
        if (
            leader is None
            or block is None
            or leader.slot != heard_slot
            or not block.is_of_module
            or has_yielded(block)
            or block.event(Event.FENCE).term != leader.term  # a server that still fences does not stop in time
            or own_slot not in ours
        ):
            return self._replace(term=0, due=float("inf"))
        if leader.term == self.term:
            return self
        return self._replace(term=leader.term, due=now + REFRESH * ours.index(own_slot))

    def is_due(self, now: float) -> bool:
        """Return True if it is our turn."""
        return now >= max(self.due, self.not_before)

    def made(self, now: float) -> Challenges:
        """Note a challenge."""
        return self._replace(not_before=now + self.pause, pause=2 * self.pause)


def _running(blocks: Blocks) -> list[QuorumBlock]:
    rids = Roster.of(blocks).rids - fenced_rids(blocks)
    return [block for block in blocks.values() if block is not None and block.event(Event.BEGIN).rid in rids]
