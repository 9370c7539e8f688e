"""Simulated metadata device: the slots, one quorum block per slot, and the path of each host to the device."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from scoutfs.format.quorum import QuorumBlock, QuorumConfig, SlotAddress

SUPER = -1
"""Number that stands for the super block in place of a slot."""

READ_LATENCY = (0.001, 0.003)
"""Range of seconds for reading the blocks of all slots."""

UPDATE_LATENCY = (0.002, 0.010)
"""Range of seconds for one update of a block, including its read (spec 02 §12.1)."""


def address_of(slot: int, host: int = 0) -> SlotAddress:
    """Return the address of one of the hosts that may have a slot."""
    return SlotAddress(f"10.0.{host}.{slot + 1}", 5000)


class Disk:
    """Quorum configuration, blocks of the present and the spare `slots`, and confirmed deaths on the device.

    A block is written completely or not at all (assumption A4 of spec 02 §13.1).  If a host dies during a write, the
    cluster draws which of the two happens.
    """

    __slots__ = ("blocks", "config", "confirmed")

    def __init__(self, fsid: int, slots: tuple[int, ...], present: tuple[int, ...]) -> None:
        self.config = QuorumConfig(1, {slot: address_of(slot) for slot in present})
        self.blocks = {slot: QuorumBlock(fsid, slot) for slot in slots}
        self.confirmed: set[int] = set()

    @property
    def used_blocks(self) -> dict[int, QuorumBlock]:
        """Blocks of the configured slots."""
        return {slot: self.blocks[slot] for slot in self.config.slots}


@dataclass(slots=True)
class DiskPath:
    """Path of one host to the disk, with its current faults.

    slowness: factor for every latency
    stalled_until: earliest time at which an operation may complete
    unreadable: slots whose blocks the host cannot read
    flakiness: probability that a read of a block fails
    unwritable: True if updates fail
    """

    slowness: float = 1.0
    stalled_until: float = 0.0
    unreadable: frozenset[int] = frozenset()
    flakiness: float = 0.0
    unwritable: bool = False

    def read_time(self, now: float, random: Random) -> float:
        """Return the time at which a read of all blocks is complete if it starts now."""
        return max(now + random.uniform(*READ_LATENCY) * self.slowness, self.stalled_until)

    def fails_to_read(self, slot: int, random: Random) -> bool:
        """Return True if this read of the block of `slot` fails."""
        return slot in self.unreadable or (self.flakiness > 0.0 and random.random() < self.flakiness)

    def update_time(self, now: float, random: Random) -> float:
        """Return the time at which an update is complete if it starts now."""
        return max(now + random.uniform(*UPDATE_LATENCY) * self.slowness, self.stalled_until)
