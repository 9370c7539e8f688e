"""Confirmations that nodes are dead.  This extension is stored in the quorum block of an unused slot (spec 07 §2.4)."""

from collections.abc import Sequence

from construct import Const, ConstructError, Int8ul, Int64ul, PrefixedArray, Struct

from scoutfs.format.block import QUORUM_MAX_SLOTS, SECTOR_SIZE, SMALL_BLOCK_SIZE, is_sealed, seal
from scoutfs.format.checksum import Buffer
from scoutfs.format.quorum import QuorumBlock, QuorumConfig

Confirmations = Struct("magic" / Const(b"DEAD"), "rids" / PrefixedArray(Int8ul, Int64ul))
"""List of confirmed rids, oldest first, stored at `OFFSET` in the block."""

OFFSET = 2048
RIDS_MAX = 255

_PLAIN_CRC = SECTOR_SIZE - 4
"""Offset of the checksum that the block has without confirmations.  It verifies the first sector by itself."""


def spare_slot(config: QuorumConfig) -> int | None:
    """Return the highest unused slot, whose quorum block holds the confirmations; None if all slots are in use."""
    return max(set(range(QUORUM_MAX_SLOTS)) - set(config.slots), default=None)


def parse_confirmations(block: Buffer) -> tuple[int, ...]:
    """Return the confirmed rids in a 4096-byte quorum block; empty if it has none.

    A torn write can add numbers that are no node's rid.
    """
    try:
        return tuple(filter(None, Confirmations.parse(bytes(block)[OFFSET:]).rids))
    except ConstructError:
        return ()


def build_confirmations(block: QuorumBlock, rids: Sequence[int]) -> bytes:
    """Encode a quorum block that holds confirmations.  Only the last `RIDS_MAX` of `rids` are kept."""
    plain = block.build()
    start = (plain[:_PLAIN_CRC] + plain[:4]).ljust(OFFSET, b"\0")
    return seal(start + Confirmations.build({"rids": rids[-RIDS_MAX:]}), SMALL_BLOCK_SIZE)


def without_tear(block: bytes) -> bytes:
    """Return a quorum block as it is or, if a write of its confirmations was torn, without them."""
    if is_sealed(block) or any(block[SECTOR_SIZE:OFFSET]):
        return block
    plain = seal(block[:_PLAIN_CRC], SMALL_BLOCK_SIZE)
    saved = block[_PLAIN_CRC:SECTOR_SIZE]
    return plain if plain[:4] == (saved if any(saved) else block[:4]) else block
