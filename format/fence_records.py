"""Fence records on the data device of a volume that uses persistent reservations (spec 07 §2.2).

The records are an extension, stored in blocks that the kernel module never reads or writes.  The blocks have no
checksum, and an update never moves an entry, so a torn write loses at most that update.
"""

from dataclasses import dataclass

from construct import Array, Bytes, Int64ul

from scoutfs.format.block import QUORUM_MAX_SLOTS, SMALL_BLOCK_SIZE, SUPER_BLKNO
from scoutfs.format.fixed import FixedStruct

RECORDS_BLKNO = SUPER_BLKNO + 1
"""Number of the first 4 KiB record block.  The block at index n holds the keys fenced by leaders in quorum slot n."""

TOOLS_INDEX = QUORUM_MAX_SLOTS
"""Index of the block that holds the keys fenced by offline tools."""

EPOCH_INDEX = TOOLS_INDEX + 1
"""Index of the block whose `count` field holds the reservation epoch.

The epoch is a random number.  It changes whenever the device is newly reserved, or a fence removes stray keys.
"""

DEAD_INDEX = EPOCH_INDEX + 1
"""Index of the last block, which holds the keys of dead nodes.  Any host may write it, so updates can be lost."""

FORMER_NODES = int.from_bytes(b"SCFORMER")
"""Key that stands for fenced nodes whose records are gone.  No host can prove it dead."""

KEYS_PER_BLOCK = (SMALL_BLOCK_SIZE - 24) // 8

_MAGIC = b"SCFENCED"

RecordBlockStruct = FixedStruct(
    "magic" / Bytes(8), "fsid" / Int64ul, "count" / Int64ul, "keys" / Array(KEYS_PER_BLOCK, Int64ul)
)
"""A record block (4096 bytes).  `keys` is a ring buffer whose next index is `count` modulo its length; 0 is unused."""


@dataclass(frozen=True, slots=True)
class RecordBlock:
    """One block of the fence records."""

    fsid: int
    count: int = 0
    keys: tuple[int, ...] = (0,) * KEYS_PER_BLOCK

    @classmethod
    def parse(cls, data: bytes, fsid: int) -> RecordBlock:
        """Decode 4096 bytes.  Return an empty block unless they were written by the volume `fsid`."""
        if not data.startswith(_MAGIC):
            return cls(fsid)
        raw = RecordBlockStruct.parse(data)
        return cls(fsid, raw["count"], tuple(raw["keys"])) if raw["fsid"] == fsid else cls(fsid)

    def with_key(self, key: int) -> RecordBlock:
        """Return a copy of the block with `key` added.  If the block is full, the oldest key is dropped."""
        at = self.count % KEYS_PER_BLOCK
        # A torn write can leave the key without the count.  The next key would then overwrite it.
        if key in self.keys and key != self.keys[at]:
            return self
        return RecordBlock(self.fsid, at + 1, (*self.keys[:at], key, *self.keys[at + 1 :]))

    def build(self) -> bytes:
        """Encode the block as 4096 bytes."""
        fields = {"magic": _MAGIC, "fsid": self.fsid, "count": self.count, "keys": list(self.keys)}
        return bytes(RecordBlockStruct.build(fields))
