"""Payloads of the RECALLS extension, with which a node that has no archiver asks for offline files (spec 07 §3.8)."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from construct import Int8ul, Int32ul, Int64ul, Padding

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import MAX_DATA_LEN

NetRecall = FixedStruct(
    "ino" / Int64ul, "block" / Int64ul, "uid" / Int32ul, "error" / Int8ul, "is_read_only" / Int8ul, "pad" / Padding(2)
)
"""One entry in a recall request or response (24 bytes)."""
RECALLS_MAX = MAX_DATA_LEN // NetRecall.sizeof()


class WantedBlock(NamedTuple):
    """An offline 4 KiB block that a process is waiting to access.

    error: the errno to return to the waiting process, or 0 if there is no error
    is_read_only: the process cannot change the file, so it does not need the other blocks
    """

    ino: int
    block: int = 0
    uid: int = 0
    error: int = 0
    is_read_only: bool = False


def build_recalls(entries: Iterable[WantedBlock]) -> bytes:
    """Encode a list of recalls.  Only the first `RECALLS_MAX` entries are included."""
    return b"".join(NetRecall.build(entry._asdict()) for entry in islice(entries, RECALLS_MAX))


def parse_recalls(data: bytes) -> list[WantedBlock]:
    """Decode a list of recalls.  Raises FormatError."""
    if len(data) % NetRecall.sizeof():
        raise FormatError(f"a list of recalls cannot have {len(data)} bytes")
    entries = (NetRecall.parse(data[at:]) for at in range(0, len(data), NetRecall.sizeof()))
    return [WantedBlock(entry.ino, entry.block, entry.uid, entry.error, entry.is_read_only != 0) for entry in entries]
