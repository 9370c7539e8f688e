"""Members that take part in a running cluster, by the quorum blocks (spec 07 §10.3).  Pure.

Safety rests on fencing: votes only decide which member may fence.  So a running cluster needs no vote of a slot whose
mount has left or was fenced.  Members of the original know nothing of this, so it applies only while none is running.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import NamedTuple

from scoutfs.format.quorum import Event, MemberFeature, QuorumBlock
from scoutfs.quorum.candidacy import votes_to_win
from scoutfs.quorum.leaders import Blocks, fenced_rids

QUIET_TIME = 3.0
"""Seconds without a write after which a member is either in contact with its leader, or dead."""

_LONG_AGO = -float("inf")


def marked_as_fenced(blocks: Blocks) -> frozenset[int]:
    """Return the rids that the marks of members record as fenced."""
    return frozenset(rid for block in blocks.values() if block and block.mark for rid in block.mark.fenced)


def running_rids(blocks: Blocks) -> frozenset[int]:
    """Return the mounts that have recorded BEGIN and no END."""
    return frozenset(block.event(Event.BEGIN).rid for block in blocks.values() if block and block.agent_may_run)


def may_resume(blocks: Blocks, slot: int, rid: int) -> bool:
    """Return True if the member of the mount `rid` may start again: it still has its slot, and was not fenced."""
    return rid in running_rids({slot: blocks[slot]}) - marked_as_fenced(blocks) - fenced_rids(blocks)


class Roster(NamedTuple):
    """Members that have neither left nor been fenced.

    slots: number of configured slots
    hands_over: True if all of these members count votes by the roster
    ended: mounts that have recorded END; one that is still mounted is only a client
    """

    rids: frozenset[int] = frozenset()
    slots: int = 0
    hands_over: bool = False
    ended: frozenset[int] = frozenset()

    @classmethod
    def of(cls, blocks: Blocks) -> Roster:
        """Return the roster that the blocks of all slots show; an unreadable one may hide any member."""
        rids = running_rids(blocks) - marked_as_fenced(blocks)
        hands_over = all(
            block is not None and (block.event(Event.BEGIN).rid not in rids or block.has(MemberFeature.HAND_OVER))
            for block in blocks.values()
        )
        ended = (block.event(Event.BEGIN).rid for block in blocks.values() if block and not block.agent_may_run)
        return cls(rids, len(blocks), hands_over, frozenset(ended) - {0} - rids)

    @property
    def votes_needed(self) -> int:
        """Votes that elect a leader among members that have been part of the running cluster."""
        of_all = votes_to_win(self.slots)
        return min(of_all, len(self.rids) // 2 + 1) if self.hands_over else of_all

    def has_member_of(self, block: QuorumBlock | None) -> bool:
        """Return True if the mount that has the slot of a block is in the roster."""
        return block is not None and block.event(Event.BEGIN).rid in self.rids

    def without(self, rids: Collection[int]) -> Roster:
        """Return the roster after the mounts `rids` have left."""
        return self._replace(rids=self.rids.difference(rids))

    def can_elect(self, rids: Collection[int]) -> bool:
        """Return True if the members among `rids` are enough to elect a leader."""
        return len(self.rids.intersection(rids)) >= self.votes_needed


class MemberWatch(NamedTuple):
    """Knowledge of a leader about the members, from its polls.  Immutable, so its server can read it from any thread.

    A member without heartbeats writes its block twice a second.  So a member that the leader does not hear is alive
    until its block has been seen unchanged for QUIET_TIME.  Times are monotonic seconds of the agent.

    wary_until: end of the time after a failure of the network in which the hosts return one after the other
    seen: by slot, the last readable block, and the first and the last of consecutive polls that found it unchanged
    given_up: members that a leader by take-over has not heard; they are fenced even if they are alive
    """

    wary_until: float = _LONG_AGO
    roster: Roster = Roster()
    seen: Mapping[int, tuple[QuorumBlock, float, float]] = MappingProxyType({})
    given_up: frozenset[int] = frozenset()

    @property
    def blocks(self) -> Blocks:
        """Last readable blocks."""
        return {slot: block for slot, (block, _, _) in self.seen.items()}

    def polled(self, blocks: Blocks, now: float) -> MemberWatch:
        """Add the result of a poll.  Time in which the storage failed does not count: no member could write."""
        seen = dict(self.seen)
        for slot, block in blocks.items():
            if block is not None:
                old, since, last = seen.get(slot, (None, now, now))
                seen[slot] = block, since if old == block and now - last <= QUIET_TIME else now, now
        roster = Roster.of({slot: seen[slot][0] if slot in seen else None for slot in blocks})
        return self._replace(roster=roster, seen=seen)

    def heard_from(self, slot: int) -> MemberWatch:
        """Note a datagram of the member in `slot`."""
        if not self.given_up or slot not in self.seen:
            return self
        return self._replace(given_up=self.given_up - {self.seen[slot][0].event(Event.BEGIN).rid})

    def may_fence(self, heard: Collection[int], now: float) -> bool:
        """Return False if the silence of mounts may be a fault of the network, or of the leader's own connection.

        heard: mounts that the server hears, its own included
        """
        quiet = {
            block.event(Event.BEGIN).rid
            for block, since, last in self.seen.values()
            if last - since >= QUIET_TIME >= now - last
        }
        if not self.roster.rids.difference(heard, quiet, self.given_up):
            return True
        return self.roster.can_elect(heard) and now >= self.wary_until
