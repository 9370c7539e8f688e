"""Confirmations that nodes are dead.  This extension is stored in the quorum block of an unused slot (spec 07 §2.4)."""

from collections.abc import Sequence

from construct import Const, ConstructError, Int8ul, Int64ul, PrefixedArray, Struct

from scoutfs.format.block import QUORUM_MAX_SLOTS, SMALL_BLOCK_SIZE, seal
from scoutfs.format.checksum import Buffer
from scoutfs.format.quorum import QuorumBlock, QuorumConfig

Confirmations = Struct("magic" / Const(b"DEAD"), "rids" / PrefixedArray(Int8ul, Int64ul))
"""List of confirmed rids, oldest first, stored at `OFFSET` in the block."""

OFFSET = 2048
RIDS_MAX = 255


def spare_slot(config: QuorumConfig) -> int | None:
    """Return the highest unused slot, whose quorum block holds the confirmations; None if all slots are in use."""
    return max(set(range(QUORUM_MAX_SLOTS)) - set(config.slots), default=None)


def parse_confirmations(block: Buffer) -> tuple[int, ...]:
    """Return the confirmed rids in a verified 4096-byte quorum block; empty if it has none."""
    try:
        return tuple(Confirmations.parse(bytes(block)[OFFSET:]).rids)
    except ConstructError:
        return ()


def build_confirmations(block: QuorumBlock, rids: Sequence[int]) -> bytes:
    """Encode a quorum block that holds confirmations.  Only the last `RIDS_MAX` of `rids` are kept."""
    return seal(block.build()[:OFFSET] + Confirmations.build({"rids": rids[-RIDS_MAX:]}), SMALL_BLOCK_SIZE)
