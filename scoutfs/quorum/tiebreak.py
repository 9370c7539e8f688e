"""Tiebreak by the disk, for a member whose own vote elects it (spec 07 §5).  Pure.

A member without heartbeats writes its block twice a second, and a leader answers each such write with one of its own.
So the leader is silent only if its block stays unchanged while that of the member changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from scoutfs.format.quorum import QuorumBlock
from scoutfs.quorum.candidacy import NO_SLOT
from scoutfs.quorum.leaders import Blocks, Leader, find_server, has_stepped_down
from scoutfs.quorum.roster import QUIET_TIME
from scoutfs.quorum.status import Exchange
from scoutfs.quorum.timeouts import LEASE


def is_asked_for_life(before: Blocks, blocks: Blocks, own_slot: int) -> bool:
    """Return True if another member without heartbeats has written its block since the poll `before`."""
    others = (block for slot, block in blocks.items() if block is not None and slot != own_slot)
    return any(block.own_mark.is_unled and block != before.get(block.slot) for block in others)


class UnheardLeader(NamedTuple):
    """Recorded leader whose heartbeats do not arrive.  Immutable; times are monotonic seconds.

    block: its block at the last read
    since, last: first and last read that found this block, with a new write of our own before the last one
    own_write: number of that write
    has_answered: True if the block has changed since the first read
    """

    leader: Leader | None = None
    block: QuorumBlock | None = None
    since: float = 0.0
    last: float = 0.0
    own_write: int = 0
    has_answered: bool = False

    @property
    def living_slot(self) -> int:
        """Slot of the leader while it answers, else -1."""
        lives = self.leader is not None and self.has_answered and self.last - self.since < QUIET_TIME
        return self.leader.slot if self.leader is not None and lives else NO_SLOT

    def read(self, blocks: Blocks, own_slot: int, now: float) -> UnheardLeader:
        """Add the result of a read.  Time in which our own writes did not arrive does not count."""
        is_recent = now - self.last <= QUIET_TIME
        if self.leader is not None and is_recent and blocks.get(self.leader.slot, self.block) is None:
            return self  # a block that is being written may look damaged
        leader, own = find_server(blocks), blocks.get(own_slot)
        block = None if leader is None or leader.slot == own_slot else blocks[leader.slot]
        if block is None or not block.agent_may_run or not block.own_mark.leads:
            return UnheardLeader()
        own_write = self.own_write if own is None else own.write_nr
        if block != self.block or not is_recent:
            has_answered = self.block is not None and block != self.block
            return UnheardLeader(leader, block, now, now, own_write, has_answered)
        return self if own_write == self.own_write else self._replace(last=now, own_write=own_write)

    def may_live(self, heartbeat_timeout: float, last_received: Mapping[int, Exchange]) -> bool:
        """Return True until the leader has resigned, or has been silent on the disk for as long as on the network."""
        if self.leader is None or has_stepped_down(self.leader, last_received):
            return False
        return self.last - self.since < max(heartbeat_timeout - 2 * LEASE, QUIET_TIME)
