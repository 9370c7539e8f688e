"""The record of the volume's key, an extension in two unused blocks of the metadata device (spec 07 §7.7)."""

from dataclasses import dataclass, field

from construct import Bytes, ConstructError, Flag, GreedyBytes, Int8ul, Int16ul, Prefixed, PrefixedArray, Struct

from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError, BlockHeader, Magic, seal, verify_block
from scoutfs.format.checksum import Buffer
from scoutfs.format.mark import KEYS_MAX

KEY_BLKNOS = (9, 10)
"""Numbers of the 4 KiB blocks that each hold a copy of the record."""

LINEAGE_SIZE = 16

_DER = Prefixed(Int16ul, GreedyBytes)
KeyRecordStruct = Struct(
    "hdr" / Bytes(BlockHeader.sizeof()),
    "lineage" / Bytes(LINEAGE_SIZE),
    "admits_plaintext" / Flag,
    "keys" / PrefixedArray(Int8ul, Struct("private" / _DER, "certificate" / _DER)),
)
"""The start of a copy; the rest of its 4096 bytes is zero.  `hdr.seq` is the generation."""


@dataclass(frozen=True, order=True)
class KeyRecord:
    """One state of the volume's key.  All nodes order records alike, and the greatest one counts.

    keys: (private key, certificate) of one key, or of the new and the old one during a rotation
    lineage: a secret that rotations keep; it admits nobody, and only vouches for a server's generation
    admits_plaintext: True while running nodes are adopting the volume's first key
    """

    generation: int
    keys: tuple[tuple[bytes, bytes], ...] = field(repr=False)
    lineage: bytes = field(repr=False)
    admits_plaintext: bool = False

    @property
    def is_settled(self) -> bool:
        """True if only the newest key admits a node."""
        return len(self.keys) == 1 and not self.admits_plaintext

    def settled(self) -> KeyRecord:
        """Return the record that ends a rotation or an adoption."""
        return KeyRecord(self.generation + 1, self.keys[:1], self.lineage)

    @classmethod
    def parse(cls, data: Buffer, fsid: int, blkno: int) -> KeyRecord:
        """Decode and verify the copy in block `blkno`.  Raises BlockError."""
        what = f"key block {blkno}"
        header = verify_block(what, data, SMALL_BLOCK_SIZE, Magic.KEY, fsid=fsid, blkno=blkno)
        try:
            raw = KeyRecordStruct.parse(bytes(data))
        except ConstructError:
            raise BlockError(what, "keys") from None
        if not 1 <= len(raw["keys"]) <= KEYS_MAX:
            raise BlockError(what, "keys", len(raw["keys"]))
        keys = tuple((key.private, key.certificate) for key in raw["keys"])
        return cls(header.seq, keys, raw.lineage, raw.admits_plaintext)

    def build(self, fsid: int, blkno: int) -> bytes:
        """Encode the copy for block `blkno` as 4096 bytes with a valid checksum."""
        hdr = BlockHeader.build({"crc": 0, "magic": Magic.KEY, "fsid": fsid, "seq": self.generation, "blkno": blkno})
        keys = [{"private": private, "certificate": certificate} for private, certificate in self.keys]
        fields = {"hdr": hdr, "lineage": self.lineage, "admits_plaintext": self.admits_plaintext, "keys": keys}
        return seal(KeyRecordStruct.build(fields), SMALL_BLOCK_SIZE)
