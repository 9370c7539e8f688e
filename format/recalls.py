"""Payloads of NAMED_RECALLS, with which a node that has no archiver asks for offline files (spec 07 §3.8)."""

from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from construct import Bytes, Int8ul, Int32ul, Int64ul, Padding

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import MAX_DATA_LEN

PROGRAM_SIZE = 16
NO_PROGRAM = bytes(PROGRAM_SIZE)
UNIT_BLOCKS = 256
"""Number of blocks in a *unit*, the aligned MiB of a file whose reads fail together."""
NetRecall = FixedStruct(
    "ino" / Int64ul,
    "block" / Int64ul,
    "uid" / Int32ul,
    "error" / Int8ul,
    "is_read_only" / Int8ul,
    "is_exact" / Int8ul,
    "pad" / Padding(1),
    "program" / Bytes(PROGRAM_SIZE),
)
"""One entry in a recall request or response (40 bytes)."""


class WantedBlock(NamedTuple):
    """An offline 4 KiB block that a process is waiting to access.

    error: the errno to return to the waiting process, or 0 if there is no error
    is_read_only: the process cannot change the file, so it does not need the other blocks
    program: the name of the process, padded with zeros
    is_exact: the error is not for all waiters of the file, but only for those that need the same recall
    """

    ino: int
    block: int = 0
    uid: int = 0
    error: int = 0
    is_read_only: bool = False
    program: bytes = NO_PROGRAM
    is_exact: bool = False

    def is_failed_by(self, failure: WantedBlock) -> bool:
        """Return True if the error of `failure` applies to this waiter."""
        if self.ino != failure.ino or not failure.is_exact:
            return self.ino == failure.ino
        is_same_unit = self.block // UNIT_BLOCKS == failure.block // UNIT_BLOCKS
        return self.is_read_only == failure.is_read_only and (is_same_unit or not self.is_read_only)


def build_recalls(entries: Iterable[WantedBlock]) -> bytes:
    """Encode as many recalls as fit into a message."""
    return b"".join(NetRecall.build(entry._asdict()) for entry in islice(entries, MAX_DATA_LEN // NetRecall.sizeof()))


def parse_recalls(data: bytes) -> list[WantedBlock]:
    """Decode a list of recalls.  Raises FormatError."""
    if len(data) % NetRecall.sizeof():
        raise FormatError(f"a list of recalls cannot have {len(data)} bytes")
    entries = (NetRecall.parse(data[at:]) for at in range(0, len(data), NetRecall.sizeof()))
    return [
        WantedBlock(it.ino, it.block, it.uid, it.error, it.is_read_only != 0, it.program, it.is_exact != 0)
        for it in entries
    ]


def program_field(name: str) -> bytes:
    """Encode the name of a program for `WantedBlock.program`."""
    return name.encode()[:PROGRAM_SIZE].ljust(PROGRAM_SIZE, b"\0")
