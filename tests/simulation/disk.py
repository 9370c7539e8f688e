"""The simulated metadata device, with its slot configuration and quorum blocks, and each host's path to it."""

from dataclasses import dataclass
from random import Random

from scoutfs.format.quorum import QuorumBlock, QuorumConfig, SlotAddress

SUPER = -1
"""Pseudo slot number that refers to the superblock."""

READ_LATENCY = (0.001, 0.003)
"""Minimum and maximum seconds to read the quorum blocks of all slots."""

UPDATE_LATENCY = (0.002, 0.010)
"""Minimum and maximum seconds for one read-modify-write of a quorum block (spec 02 §12.1)."""


def address_of(slot: int, host: int = 0) -> SlotAddress:
    """Return the address of a slot.  `host` distinguishes the hosts that may hold the slot over time."""
    return SlotAddress(f"10.0.{host}.{slot + 1}", 5000)


class Disk:
    """The device's contents: the quorum configuration, a quorum block for each slot, and the confirmed deaths.

    Block writes are atomic (assumption A4 of spec 02 §13.1).  If a host dies during a write, the simulator decides at
    random whether the write took place.
    """

    __slots__ = ("blocks", "config", "confirmed")

    def __init__(self, fsid: int, slots: tuple[int, ...], present: tuple[int, ...]) -> None:
        self.config = QuorumConfig(1, {slot: address_of(slot) for slot in present})
        self.blocks = {slot: QuorumBlock(fsid, slot) for slot in slots}
        self.confirmed: set[int] = set()

    @property
    def used_blocks(self) -> dict[int, QuorumBlock]:
        """The quorum blocks of the currently configured slots."""
        return {slot: self.blocks[slot] for slot in self.config.slots}


@dataclass(slots=True)
class DiskPath:
    """One host's path to the disk, with its current faults.

    slowness: factor by which every latency is multiplied
    stalled_until: earliest time at which an operation may complete
    unreadable: slots whose blocks the host cannot read
    flakiness: probability that reading a block fails
    unwritable: True if updates fail
    """

    slowness: float = 1.0
    stalled_until: float = 0.0
    unreadable: frozenset[int] = frozenset()
    flakiness: float = 0.0
    unwritable: bool = False

    def read_time(self, now: float, random: Random) -> float:
        """Return the completion time of a read of all quorum blocks that starts now."""
        return max(now + random.uniform(*READ_LATENCY) * self.slowness, self.stalled_until)

    def fails_to_read(self, slot: int, random: Random) -> bool:
        """Decide whether a read of the quorum block of `slot` fails."""
        return slot in self.unreadable or (self.flakiness > 0.0 and random.random() < self.flakiness)

    def update_time(self, now: float, random: Random) -> float:
        """Return the completion time of a quorum block update that starts now."""
        return max(now + random.uniform(*UPDATE_LATENCY) * self.slowness, self.stalled_until)
