"""Fence records on the data device of a volume that uses persistent reservations (spec 07 §2.2).

They are an extension, in blocks that the original never reads or writes.  A block has no checksum, and an update moves
no entry: so a torn write loses at most the update itself.
"""

from __future__ import annotations

from dataclasses import dataclass

from construct import Array, Bytes, Int64ul

from scoutfs.format.block import QUORUM_MAX_SLOTS, SMALL_BLOCK_SIZE, SUPER_BLKNO
from scoutfs.format.fixed import FixedStruct

RECORDS_BLKNO = SUPER_BLKNO + 1
"""Number of the first 4 KiB block.  Block n after it has the keys that leaders in slot n have fenced."""

TOOLS_INDEX = QUORUM_MAX_SLOTS
"""Index of the block with the keys that tools have fenced."""

EPOCH_INDEX = TOOLS_INDEX + 1
"""Index of the block whose `count` is the epoch: a random number that changes with each reservation or sweep."""

DEAD_INDEX = EPOCH_INDEX + 1
"""Index of the last block, with the keys of dead mounts.  All hosts write it, so an update may be lost."""

KEYS_PER_BLOCK = (SMALL_BLOCK_SIZE - 24) // 8

_MAGIC = b"SCFENCED"

RecordBlockStruct = FixedStruct(
    "magic" / Bytes(8), "fsid" / Int64ul, "count" / Int64ul, "keys" / Array(KEYS_PER_BLOCK, Int64ul)
)
"""4096 bytes: `keys` is a ring, in which the next key replaces the entry `count` modulo its length; 0 is unused."""


@dataclass(frozen=True, slots=True)
class RecordBlock:
    """One block of the fence records."""

    fsid: int
    count: int = 0
    keys: tuple[int, ...] = (0,) * KEYS_PER_BLOCK

    @classmethod
    def parse(cls, data: bytes, fsid: int) -> RecordBlock:
        """Decode 4096 bytes; a block that the volume `fsid` has not written is empty."""
        if not data.startswith(_MAGIC):
            return cls(fsid)
        raw = RecordBlockStruct.parse(data)
        return cls(fsid, raw["count"], tuple(raw["keys"])) if raw["fsid"] == fsid else cls(fsid)

    def with_key(self, key: int) -> RecordBlock:
        """Return the block with `key`, in place of the oldest key if it is full."""
        if key in self.keys:
            return self
        at = self.count % KEYS_PER_BLOCK
        return RecordBlock(self.fsid, at + 1, (*self.keys[:at], key, *self.keys[at + 1 :]))

    def build(self) -> bytes:
        """Encode the block to 4096 bytes."""
        fields = {"magic": _MAGIC, "fsid": self.fsid, "count": self.count, "keys": list(self.keys)}
        return bytes(RecordBlockStruct.build(fields))
