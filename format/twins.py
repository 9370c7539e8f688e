"""Blocks by which a new mount finds another host with its initiator name or its address (spec 07 §2.6).

They are an extension, in blocks that the original never reads or writes.  All hosts write them, and repeat lost
updates.
"""

from __future__ import annotations

import hashlib
import ipaddress
import struct
from collections.abc import Mapping
from typing import NamedTuple

from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.format.fence_records import DEAD_INDEX, RECORDS_BLKNO

_INITIATORS_BLKNO, _INITIATORS_BLOCKS = RECORDS_BLKNO + DEAD_INDEX + 1, 16
_QUESTIONS_BLKNO, _QUESTIONS_BLOCKS = 11, 4

_HEADER = struct.Struct("<8sQ")
_ENTRY = struct.Struct("<QQ16s")
_ENTRIES_MAX = (SMALL_BLOCK_SIZE - _HEADER.size) // _ENTRY.size
_INITIATORS, _QUESTION, _ANSWER = b"SCINITIA", b"SCALIVE?", b"SCALIVE!"


class InitiatorUse(NamedTuple):
    """Last mount that has registered with an initiator name; `address` is that of its host, or empty."""

    rid: int
    address: str


def initiator_id(name: str) -> int:
    """Return the number that stands for an initiator name."""
    return int.from_bytes(hashlib.sha256(name.lower().encode()).digest()[:8], "little")


def initiator_offset(initiator: int) -> int:
    """Return the byte offset on the data device of the block for a result of `initiator_id`."""
    return (_INITIATORS_BLKNO + initiator % _INITIATORS_BLOCKS) * SMALL_BLOCK_SIZE


def parse_initiators(block: bytes, fsid: int) -> dict[int, InitiatorUse]:
    """Decode 4096 bytes, the oldest entry first; a block that the volume `fsid` has not written is empty."""
    if not block.startswith(_HEADER.pack(_INITIATORS, fsid)):
        return {}
    entries = _ENTRY.iter_unpack(block[_HEADER.size :][: _ENTRIES_MAX * _ENTRY.size])
    return {initiator: InitiatorUse(rid, _address_text(address)) for initiator, rid, address in entries if rid}


def build_initiators(uses: Mapping[int, InitiatorUse], fsid: int) -> bytes:
    """Encode as many of the last entries as fit into 4096 bytes."""
    entries = [_ENTRY.pack(initiator, use.rid, _address_bytes(use.address)) for initiator, use in uses.items()]
    return b"".join([_HEADER.pack(_INITIATORS, fsid), *entries[-_ENTRIES_MAX:]]).ljust(SMALL_BLOCK_SIZE, b"\0")


def question_offset(rid: int) -> int:
    """Return the byte offset on the metadata device of the block for the question whether a mount is alive."""
    return (_QUESTIONS_BLKNO + rid % _QUESTIONS_BLOCKS) * SMALL_BLOCK_SIZE


def build_question(rid: int, *, is_answered: bool = False) -> bytes:
    """Encode that question, or its answer, to 4096 bytes."""
    return _HEADER.pack(_ANSWER if is_answered else _QUESTION, rid).ljust(SMALL_BLOCK_SIZE, b"\0")


def _address_bytes(address: str) -> bytes:
    return ipaddress.IPv6Address(address if ":" in address else f"::ffff:{address}").packed if address else bytes(16)


def _address_text(raw: bytes) -> str:
    address = ipaddress.IPv6Address(raw)
    return "" if address.is_unspecified else str(address.ipv4_mapped or address)
