"""Vote counting, and the choice of the term in which a member campaigns (spec 02 §4.3).  Pure.

When a follower's or candidate's timeout expires, it reads all quorum blocks to decide what to do next:

| recorded leader | a candidate's last request | next step |
|---|---|---|
| heard within the heartbeat timeout | any | defer: follow that leader, even though its term is older |
| silent | unanswered, and every other member can still vote in its term | repeat the request in the same term |
| silent | anything else | campaign in a term above all recorded terms |

A candidate that gets no response at all is probably isolated.  If it raised its term on every attempt, it would depose
a healthy leader when it came back.  So it repeats the request, with exponential back-off.  The back-off continues even
if the blocks force it into a higher term, or several isolated members would keep outbidding each other through the
disk.
"""

from typing import NamedTuple

from scoutfs.quorum.leaders import Blocks, find_server, greatest_term, may_have_started_in

NO_SLOT = -1


class Ballot(NamedTuple):
    """The votes that a member has cast and received in its current term.  Immutable: methods return a new ballot.

    given_to: the slot that the member voted for, or -1; a candidate's vote for itself is counted in `received`
    received: bit mask of the slots that voted for the member
    """

    given_to: int = NO_SLOT
    received: int = 0

    @classmethod
    def of_candidate(cls, slot: int) -> Ballot:
        """Return the ballot of a new candidate, which has only its own vote."""
        return cls(received=1 << slot)

    @property
    def total(self) -> int:
        """Number of votes received."""
        return self.received.bit_count()

    def has_vote_of(self, slot: int) -> bool:
        """Return True if `slot` has voted for the member."""
        return bool(self.received >> slot & 1)

    def with_vote_of(self, slot: int) -> Ballot:
        """Return the ballot with a vote from `slot` added.  Duplicate votes count once."""
        return self._replace(received=self.received | 1 << slot)


class Candidacy(NamedTuple):
    """The term in which a member requests votes, and its back-off.

    repeats: number of consecutive unanswered requests; each one doubles the pause before the next
    """

    term: int
    repeats: int = 0


def next_candidacy(blocks: Blocks, slot: int, last: Candidacy, *, unanswered: bool) -> Candidacy:
    """Return the next candidacy for the member in `slot`.  If the term is unchanged, it repeats its request.

    last: the current term and repeat count
    unanswered: True if the member is a candidate that has received nothing since its last request
    """
    recorded = greatest_term(blocks)
    if unanswered and recorded <= last.term and not may_have_started_in(blocks, last.term, slot):
        return Candidacy(last.term, last.repeats + 1)
    outbid = unanswered and recorded > last.term
    return Candidacy(max(last.term, recorded) + 1, last.repeats + 1 if outbid else 0)


def is_recorded_leader(blocks: Blocks, heard_slot: int, own_slot: int) -> bool:
    """Return True if the blocks confirm that `heard_slot`, which sent the last heartbeat, is leader and is not us."""
    leader = find_server(blocks)
    return leader is not None and heard_slot == leader.slot != own_slot
