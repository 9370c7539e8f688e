"""Notices, by which a node reports a change to the other nodes (spec 07 §3.13)."""

from enum import IntEnum
from typing import NamedTuple

from construct import Int8ul, Int64ul, Padding

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct

NetNotice = FixedStruct(
    "req_id" / Int64ul,
    "ino" / Int64ul,
    "kind" / Int8ul,
    "pad" / Padding(7),
)
"""Start of a NOTICE request, 24 bytes.  The body follows."""

NetBlocks = FixedStruct("start" / Int64ul, "stop" / Int64ul)
"""Body of a COUNTED notice: the first block of a range of the file, and the block after it."""


class NoticeKind(IntEnum):
    """Changes that a notice can report.  A node responds to an unknown kind without acting on it."""

    OWNER = 1
    """The inode has another owner, group, set-ID bit or sticky bit.  The body is its item value, or empty."""
    MOVED = 2
    """The directory has another name or parent.  The body is empty."""
    REMOVED = 3
    """The directory has been removed or replaced."""
    FULL = 4
    """A program of the sender has found no free data block.  The inode number is 0."""
    COUNTED = 5
    """An fallocate(2) of the sender counts on the unwritten blocks in a range of the file.  See `NetBlocks`."""


class Notice(NamedTuple):
    """A decoded NOTICE request."""

    kind: int
    ino: int
    body: bytes = b""
    req_id: int = 0

    def build(self) -> bytes:
        """Encode the request."""
        return NetNotice.build({"req_id": self.req_id, "ino": self.ino, "kind": self.kind}) + self.body

    @classmethod
    def parse(cls, data: bytes) -> Notice:
        """Decode a request.  Raises FormatError if it is too short, or for an inode number of 2**63 or more."""
        size = NetNotice.sizeof()
        if len(data) < size or (raw := NetNotice.parse(data[:size])).ino >= 2**63:
            raise FormatError(f"invalid NOTICE of {len(data)} bytes")
        if raw.kind == NoticeKind.COUNTED and len(data) < size + NetBlocks.sizeof():
            raise FormatError("NOTICE without its range of blocks")
        return cls(raw.kind, raw.ino, bytes(data[size:]), raw.req_id)
