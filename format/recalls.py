"""Payloads of the extension RECALLS: offline files that a node without an archiver waits for (spec 07 §3.8)."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from construct import Int8ul, Int32ul, Int64ul, Padding

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import MAX_DATA_LEN

NetRecall = FixedStruct("ino" / Int64ul, "block" / Int64ul, "uid" / Int32ul, "error" / Int8ul, "pad" / Padding(3))
"""24 bytes: one entry of a request or a response."""
RECALLS_MAX = MAX_DATA_LEN // NetRecall.sizeof()


class WantedBlock(NamedTuple):
    """Block of 4 KiB that a user waits for; `error` is the errno that ends the wait, or 0."""

    ino: int
    block: int = 0
    uid: int = 0
    error: int = 0


def build_recalls(entries: Iterable[WantedBlock]) -> bytes:
    """Encode the first `RECALLS_MAX` entries."""
    return b"".join(NetRecall.build(entry._asdict()) for entry in islice(entries, RECALLS_MAX))


def parse_recalls(data: bytes) -> list[WantedBlock]:
    """Decode a payload.  Raises FormatError."""
    if len(data) % NetRecall.sizeof():
        raise FormatError(f"a list of recalls cannot have {len(data)} bytes")
    entries = (NetRecall.parse(data[at:]) for at in range(0, len(data), NetRecall.sizeof()))
    return [WantedBlock(entry.ino, entry.block, entry.uid, entry.error) for entry in entries]
