"""Doubts, which let a lost leader's leases expire during the heartbeat timeout instead of after it.  Pure.

A member that receives no heartbeats records a doubt in its quorum block.  The leader's server extends no leases while
it sees a doubt that the leader has not answered in its own block.  So if the winner of the next election finds its
doubt still unanswered, it knows that no lease has been extended since the doubt was recorded.  The proof is in
docs/internals/design.md#doubts.
"""

import math
from typing import NamedTuple

from scoutfs.fencing.leases import LENGTH, outlasted
from scoutfs.format.mark import Doubt, LeaseTerms
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.leaders import Blocks

LONGEST_MS = round(LENGTH * 1000)


class DurableDoubt(NamedTuple):
    """A doubt that has been in our on-disk block for `age` seconds without a break, and remains until our ELECT."""

    doubt: Doubt
    age: float


def first_terms(term: int, heartbeat_timeout: float) -> LeaseTerms:
    """Return a new leader's initial lease settings, which assume that earlier servers granted the longest leases."""
    return LeaseTerms(term, min(round(heartbeat_timeout * 1000), LONGEST_MS), LONGEST_MS)


def lease_length(block: QuorumBlock | None, term: int) -> float:
    """Return the lease length, in seconds, that `block` announces for the server of `term`; by default `LENGTH`."""
    terms = None if block is None else block.own_mark.leases
    return LENGTH if terms is None or terms.term != term else _seconds(terms.length_ms)


def last_terms(blocks: Blocks) -> LeaseTerms | None:
    """Return the lease terms that the last leader announced, or None if they are missing or cannot be relied on.

    They can be relied on only once that leader has recorded FENCE, after which no earlier server extends a lease.
    """
    readable = [block for block in blocks.values() if block is not None]
    term = max((block.event(Event.ELECT).term for block in readable), default=0)
    last = [block for block in readable if block.event(Event.ELECT).term == term]
    if len(readable) < len(blocks) or len(last) != 1 or last[0].event(Event.FENCE).term != term:
        return None
    terms = last[0].own_mark.leases
    return terms if terms is not None and terms.term == term else None


def due_doubt(blocks: Blocks, until_election: float) -> Doubt | None:
    """Return the doubt to record now, or None.  Our heartbeat timeout expires in `until_election` seconds.

    The doubt is recorded as late as the lease length allows, so that a brief loss of heartbeats costs nothing.
    """
    terms = last_terms(blocks)
    if terms is None or until_election > _seconds(terms.longest_ms):
        return None
    return Doubt(terms.term, terms.answers)


def doubters(blocks: Blocks, term: int, answers: int) -> int:
    """Count the members whose doubt about the leader of `term` is still unanswered.

    answers: the number of times that this leader has answered doubts so far
    """
    doubts = (block.own_mark.doubt for block in blocks.values() if block is not None)
    return sum(doubt is not None and doubt.term == term and doubt.answers >= answers for doubt in doubts)


def earlier_leases_end(blocks: Blocks, own_slot: int, elected: float, held: DurableDoubt | None, now: float) -> float:
    """Return the time by which all leases from earlier servers will have expired.

    blocks: the result of a read that started after `elected`
    elected: a time by which our ELECT record was on disk
    held: our doubt about the previous leader, if any
    now: a time no earlier than the one at which `held.age` was measured
    """
    terms = last_terms({slot: block for slot, block in blocks.items() if slot != own_slot})
    if held is None or terms is None or terms.term != held.doubt.term:
        return elected + outlasted(LENGTH)
    doubted = now - held.age if terms.answers == held.doubt.answers else math.inf
    return min(doubted, elected) + outlasted(_seconds(terms.longest_ms))


class DoubtCheck:
    """The check for unanswered doubts that a server applies to every read of the quorum blocks."""

    def __init__(self, slot: int, term: int) -> None:
        self._slot = slot
        self._term = term
        self._answers = 0

    def passes(self, blocks: Blocks) -> bool:
        """Return True if this read of the blocks allows the server to extend leases.

        An answer counts only if an earlier read already showed it.  Blocks are read one at a time, so this read might
        pass a successor's block just before its ELECT is written, and then find an answer that was written too late for
        the successor to see.
        """
        answers = self._answers
        own = blocks.get(self._slot)
        if own is not None and (terms := own.own_mark.leases) is not None and terms.term == self._term:
            self._answers = terms.answers
        return not doubters(blocks, self._term, answers)


def _seconds(milliseconds: int) -> float:
    """Convert a lease length from a mark to seconds, treating an out-of-range value as the maximum."""
    return milliseconds / 1000 if 0 < milliseconds < LONGEST_MS else LENGTH
