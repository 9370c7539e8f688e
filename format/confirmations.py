"""Confirmations that mounts are dead, an extension in the quorum block of an unused slot (spec 07 §2.4)."""

from __future__ import annotations

from collections.abc import Sequence

from construct import Const, ConstructError, Int8ul, Int64ul, PrefixedArray, Struct

from scoutfs.format.block import QUORUM_MAX_SLOTS, SMALL_BLOCK_SIZE, seal
from scoutfs.format.checksum import Buffer
from scoutfs.format.quorum import QuorumBlock, QuorumConfig

Confirmations = Struct("magic" / Const(b"DEAD"), "rids" / PrefixedArray(Int8ul, Int64ul))
"""Rids, the oldest first, at `OFFSET` of the block."""

OFFSET = 2048
RIDS_MAX = 255


def spare_slot(config: QuorumConfig) -> int | None:
    """Return the slot whose block has the confirmations: the highest unused one, None if all are used."""
    return max(set(range(QUORUM_MAX_SLOTS)) - set(config.slots), default=None)


def parse_confirmations(block: Buffer) -> tuple[int, ...]:
    """Return the rids in a verified block of 4096 bytes; none if it has no confirmations."""
    try:
        return tuple(Confirmations.parse(bytes(block)[OFFSET:]).rids)
    except ConstructError:
        return ()


def build_confirmations(block: QuorumBlock, rids: Sequence[int]) -> bytes:
    """Encode a block with the last `RIDS_MAX` of `rids`."""
    return seal(block.build()[:OFFSET] + Confirmations.build({"rids": rids[-RIDS_MAX:]}), SMALL_BLOCK_SIZE)
