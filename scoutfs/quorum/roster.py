"""The roster: the members that the quorum blocks show as part of the running cluster (spec 07 §10.3).  Pure.

Safety depends on fencing; votes only decide which member may fence.  So a running cluster does not need votes from
slots whose nodes have left or been fenced.  The kernel module always counts all slots, so the roster is used only while
no member runs the kernel module.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from scoutfs.format.mark import MemberFeature
from scoutfs.format.quorum import Event, QuorumBlock, votes_to_win
from scoutfs.quorum.leaders import Blocks, fenced_rids

QUIET_TIME = 3.0
"""Seconds after which a member that has not written its block is either dead or in contact with its leader."""

_LONG_AGO = -float("inf")


def marked_as_fenced(blocks: Blocks) -> frozenset[int]:
    """Return the rids that any member's mark lists as fenced."""
    return frozenset(rid for block in blocks.values() if block and block.mark for rid in block.mark.fenced)


def running_rids(blocks: Blocks) -> frozenset[int]:
    """Return the rids of the nodes that have recorded BEGIN but not END."""
    return frozenset(block.event(Event.BEGIN).rid for block in blocks.values() if block and block.may_be_running)


def may_resume(blocks: Blocks, slot: int, rid: int) -> bool:
    """Return True if node `rid` may restart its member process: it still owns `slot` and has not been fenced."""
    return rid in running_rids({slot: blocks[slot]}) - marked_as_fenced(blocks) - fenced_rids(blocks)


class Roster(NamedTuple):
    """The members that have neither left nor been fenced.

    slots: the number of configured slots
    hands_over: True if all these members support counting votes against the roster instead of all slots
    ended: nodes that have recorded END; any that are still mounted are now only clients
    """

    rids: frozenset[int] = frozenset()
    slots: int = 0
    hands_over: bool = False
    ended: frozenset[int] = frozenset()

    @classmethod
    def of(cls, blocks: Blocks) -> Roster:
        """Build the roster from the quorum blocks of all slots.

        If any block is unreadable, `hands_over` is False, because that block might belong to any kind of member.
        """
        rids = running_rids(blocks) - marked_as_fenced(blocks)
        hands_over = all(
            block is not None and (block.event(Event.BEGIN).rid not in rids or block.has(MemberFeature.HAND_OVER))
            for block in blocks.values()
        )
        ended = (block.event(Event.BEGIN).rid for block in blocks.values() if block and not block.may_be_running)
        return cls(rids, len(blocks), hands_over, frozenset(ended) - {0} - rids)

    @property
    def votes_needed(self) -> int:
        """The votes needed to win an election among members that have been part of the running cluster."""
        of_all = votes_to_win(self.slots)
        return min(of_all, len(self.rids) // 2 + 1) if self.hands_over else of_all

    def has_member_of(self, block: QuorumBlock | None) -> bool:
        """Return True if the node that owns `block` is in the roster."""
        return block is not None and block.event(Event.BEGIN).rid in self.rids

    def without(self, rids: Collection[int]) -> Roster:
        """Return the roster after the nodes `rids` have left."""
        return self._replace(rids=self.rids.difference(rids))

    def can_elect(self, rids: Collection[int]) -> bool:
        """Return True if the members among `rids` are enough to elect a leader."""
        return len(self.rids.intersection(rids)) >= self.votes_needed


class MemberWatch(NamedTuple):
    """The leader's view of the members, built from its polls.  Immutable, so the server thread can read it safely.

    A member that receives no heartbeats writes its block twice a second.  So a member that the leader cannot reach
    counts as alive until its block has stayed unchanged for QUIET_TIME.  Times are in seconds on the agent's monotonic
    clock.

    wary_until: the end of the grace period after a network outage, during which hosts come back one by one
    seen: by slot, the last readable block, and the times of the first and last consecutive polls that saw it unchanged
    given_up: members not heard from since we became leader by take-over; they are fenced even if they are alive
    """

    wary_until: float = _LONG_AGO
    roster: Roster = Roster()
    seen: Mapping[int, tuple[QuorumBlock, float, float]] = frozendict()
    given_up: frozenset[int] = frozenset()

    @property
    def blocks(self) -> Blocks:
        """The last readable block of each slot."""
        return {slot: block for slot, (block, _, _) in self.seen.items()}

    def polled(self, blocks: Blocks, now: float) -> MemberWatch:
        """Return the view after a poll.  Storage outages do not count as quiet time, since no member could write."""
        seen = dict(self.seen)
        for slot, block in blocks.items():
            if block is not None:
                old, since, last = seen.get(slot, (None, now, now))
                is_unchanged = old == block and now - last <= QUIET_TIME
                seen[slot] = block, since if is_unchanged else now, now
        roster = Roster.of({slot: seen[slot][0] if slot in seen else None for slot in blocks})
        return self._replace(roster=roster, seen=seen)

    def heard_from(self, slot: int) -> MemberWatch:
        """Return the view after a datagram has arrived from `slot`.  The sender is removed from `given_up`."""
        if not self.given_up or slot not in self.seen:
            return self
        return self._replace(given_up=self.given_up - {self.seen[slot][0].event(Event.BEGIN).rid})

    def may_fence(self, heard: Collection[int], now: float) -> bool:
        """Return True if the leader may fence silent nodes; False if the network or its own link may be at fault.

        heard: the nodes that the server is in contact with, including its own
        """
        quiet = {
            block.event(Event.BEGIN).rid
            for block, since, last in self.seen.values()
            if last - since >= QUIET_TIME >= now - last
        }
        if not self.roster.rids.difference(heard, quiet, self.given_up):
            return True
        return self.roster.can_elect(heard) and now >= self.wary_until
