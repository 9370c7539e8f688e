"""The on-disk tiebreak for a member that could win an election with its own vote alone (spec 07 §5).  Pure.

A member that receives no heartbeats writes its block twice a second, and the leader answers each such write with one of
its own.  So the leader counts as silent only if its block stays unchanged while the member's own writes succeed.
"""

from collections.abc import Mapping
from typing import NamedTuple

from scoutfs.format.quorum import QuorumBlock
from scoutfs.quorum.candidacy import NO_SLOT
from scoutfs.quorum.leaders import Blocks, Leader, find_server, has_stepped_down
from scoutfs.quorum.roster import QUIET_TIME
from scoutfs.quorum.status import Exchange
from scoutfs.quorum.timeouts import LEASE


def is_asked_for_life(before: Blocks, blocks: Blocks, own_slot: int) -> bool:
    """Return True if another member is asking the leader for a sign of life on disk.

    A member that receives no heartbeats asks by rewriting its block.  `before` holds the blocks from the previous poll.
    """
    others = (block for slot, block in blocks.items() if block is not None and slot != own_slot)
    return any(block.own_mark.is_unled and block != before.get(block.slot) for block in others)


class UnheardLeader(NamedTuple):
    """The on-disk activity of a leader whose heartbeats are not arriving.  Immutable; times are monotonic seconds.

    block: the leader's block as last read
    since: the time of the first read that saw this version of the block
    last: the time of the latest read that saw it unchanged after a new write of our own
    own_write: the `write_nr` of that write
    has_answered: True if the leader's block has changed since we started watching it
    """

    leader: Leader | None = None
    block: QuorumBlock | None = None
    since: float = 0.0
    last: float = 0.0
    own_write: int = 0
    has_answered: bool = False

    @property
    def living_slot(self) -> int:
        """The leader's slot while it is still answering through its block; otherwise -1."""
        is_alive = self.leader is not None and self.has_answered and self.last - self.since < QUIET_TIME
        return self.leader.slot if self.leader is not None and is_alive else NO_SLOT

    def read(self, blocks: Blocks, own_slot: int, now: float) -> UnheardLeader:
        """Return the state after a read of the blocks.  Time during which our own writes failed does not count."""
        is_recent = now - self.last <= QUIET_TIME
        if self.leader is not None and is_recent and blocks.get(self.leader.slot, self.block) is None:
            return self  # a block that is being written may look damaged
        leader = find_server(blocks)
        own = blocks.get(own_slot)
        block = None if leader is None or leader.slot == own_slot else blocks[leader.slot]
        if block is None or not block.may_be_running or not block.own_mark.leads:
            return UnheardLeader()
        own_write = self.own_write if own is None else own.write_nr
        if block != self.block or not is_recent:
            has_answered = self.block is not None and block != self.block
            return UnheardLeader(leader, block, now, now, own_write, has_answered)
        return self if own_write == self.own_write else self._replace(last=now, own_write=own_write)

    def may_live(self, heartbeat_timeout: float, last_received: Mapping[int, Exchange]) -> bool:
        """Return True unless the leader has resigned, or its block has been idle for about a heartbeat timeout."""
        if self.leader is None or has_stepped_down(self.leader, last_received):
            return False
        return self.last - self.since < max(heartbeat_timeout - 2 * LEASE, QUIET_TIME)
