"""The label of a volume, an extension in an unused block of both devices (spec 07 §2.12)."""

from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError, BlockHeader, Magic, seal, verify_block
from scoutfs.format.checksum import Buffer

LABEL_BLKNO = 8
LABEL_MAX = 32
"""Maximum number of bytes in a label.  Escaped by udev and again by systemd, it still fits the name of a unit."""


def label_fault(label: str) -> str:
    """Return why a text cannot be a label, or "" if it can."""
    if not label.isprintable():
        return "a label must be printable UTF-8 text"
    if not 0 < len(label.encode()) <= LABEL_MAX:
        return f"a label has 1 to {LABEL_MAX} bytes, not {len(label.encode())}"
    if label != label.strip():
        return "a label cannot begin or end with a space"
    return "'.' and '..' cannot name a link in /dev/disk/by-label" if label in (".", "..") else ""


def build_label(label: str, fsid: int) -> bytes:
    """Encode the block as 4096 bytes with a valid checksum."""
    hdr = BlockHeader.build({"crc": 0, "magic": Magic.LABEL, "fsid": fsid, "seq": 1, "blkno": LABEL_BLKNO})
    return seal(hdr + label.encode(), SMALL_BLOCK_SIZE)


def parse_label(data: Buffer, fsid: int) -> str:
    """Decode and verify the block.  Raises BlockError."""
    verify_block("label block", data, SMALL_BLOCK_SIZE, Magic.LABEL, fsid=fsid, blkno=LABEL_BLKNO)
    label = bytes(data[BlockHeader.sizeof() :]).partition(b"\0")[0].decode(errors="surrogateescape")
    if label_fault(label):
        raise BlockError("label block", "label")
    return label
