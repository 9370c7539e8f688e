"""Doubts: how the leases of a lost leader run out while its heartbeats time out.  Pure.

A member without heartbeats records a doubt in its block.  The server of the leader extends no lease while it finds one,
until the leader has answered in its own block.  So if the winner of the next election finds its doubt unanswered, no
lease was extended since it has recorded that.  docs/design.md#doubts has the proof.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from scoutfs.fencing.leases import LENGTH, outlasted
from scoutfs.format.quorum import Doubt, Event, LeaseTerms, QuorumBlock
from scoutfs.quorum.leaders import Blocks

LONGEST_MS = round(LENGTH * 1000)


class DurableDoubt(NamedTuple):
    """Doubt that has been in every version of our block for `age` seconds, and stays there until our ELECT."""

    doubt: Doubt
    age: float


def first_terms(term: int, heartbeat_timeout: float) -> LeaseTerms:
    """Return the terms of a new leader.  Leases of earlier servers may still run, and have any length."""
    return LeaseTerms(term, min(round(heartbeat_timeout * 1000), LONGEST_MS), LONGEST_MS)


def lease_length(block: QuorumBlock | None, term: int) -> float:
    """Return the seconds of the leases of the server of `term`, as its block announces them."""
    terms = None if block is None else block.own_mark.leases
    return LENGTH if terms is None or terms.term != term else _seconds(terms.length_ms)


def last_terms(blocks: Blocks) -> LeaseTerms | None:
    """Return the terms of the last leader, if it has any and has recorded FENCE: no earlier server extends a lease."""
    readable = [block for block in blocks.values() if block is not None]
    term = max((block.event(Event.ELECT).term for block in readable), default=0)
    last = [block for block in readable if block.event(Event.ELECT).term == term]
    if len(readable) < len(blocks) or len(last) != 1 or last[0].event(Event.FENCE).term != term:
        return None
    terms = last[0].own_mark.leases
    return terms if terms is not None and terms.term == term else None


def due_doubt(blocks: Blocks, until_election: float) -> Doubt | None:
    """Return the doubt of a member whose heartbeat timeout ends in `until_election` seconds.

    It comes no earlier than the leases need it, so a short loss of heartbeats costs nothing.
    """
    terms = last_terms(blocks)
    if terms is None or until_election > _seconds(terms.longest_ms):
        return None
    return Doubt(terms.term, terms.answers)


def doubters(blocks: Blocks, term: int, answers: int) -> int:
    """Return the number of members whose doubts the leader of `term` has not answered with its first `answers`."""
    doubts = (block.own_mark.doubt for block in blocks.values() if block is not None)
    return sum(doubt is not None and doubt.term == term and doubt.answers >= answers for doubt in doubts)


def earlier_leases_end(blocks: Blocks, own_slot: int, elected: float, held: DurableDoubt | None, now: float) -> float:
    """Return the time by which the leases of all earlier servers have ended.

    blocks: result of a read that began after `elected`, a time at which our ELECT was on the device
    now: a time at which `held` had its age, or later
    """
    terms = last_terms({slot: block for slot, block in blocks.items() if slot != own_slot})
    if held is None or terms is None or terms.term != held.doubt.term:
        return elected + outlasted(LENGTH)
    doubted = now - held.age if terms.answers == held.doubt.answers else math.inf
    return min(doubted, elected) + outlasted(_seconds(terms.longest_ms))


class DoubtCheck:
    """Check of a server for doubts, in each of its reads of the blocks."""

    def __init__(self, slot: int, term: int) -> None:
        self._slot, self._term = slot, term
        self._answers = 0

    def passes(self, blocks: Blocks) -> bool:
        """Return True if a read may extend the leases.

        Only answers that an earlier read has shown count: blocks are read one by one, so this read may have missed an
        ELECT, and then found an answer that came too late for that successor.
        """
        answers, own = self._answers, blocks.get(self._slot)
        if own is not None and (terms := own.own_mark.leases) is not None and terms.term == self._term:
            self._answers = terms.answers
        return not doubters(blocks, self._term, answers)


def _seconds(milliseconds: int) -> float:
    """Return a length of a mark; one that no member writes stands for the longest."""
    return milliseconds / 1000 if 0 < milliseconds < LONGEST_MS else LENGTH
