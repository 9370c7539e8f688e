"""Blocks that let a new node detect another host with the same initiator name or address (spec 07 §2.6).

They are an extension, stored where the kernel module never reads or writes.  Any host may write them, so updates can be
lost; the writer then repeats them.
"""

import hashlib
import ipaddress
import struct
from collections.abc import Mapping
from typing import NamedTuple

from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.format.fence_records import DEAD_INDEX, RECORDS_BLKNO

_INITIATORS_BLKNO = RECORDS_BLKNO + DEAD_INDEX + 1
_INITIATORS_BLOCKS = 16
_QUESTIONS_BLKNO = 11
_QUESTIONS_BLOCKS = 4

_HEADER = struct.Struct("<8sQ")
_ENTRY = struct.Struct("<QQ16s")
_ENTRIES_MAX = (SMALL_BLOCK_SIZE - _HEADER.size) // _ENTRY.size
_INITIATORS = b"SCINITIA"
_QUESTION = b"SCALIVE?"
_ANSWER = b"SCALIVE!"


class InitiatorUse(NamedTuple):
    """The last node that registered under an initiator name.  `address` is its host's IP address, or empty."""

    rid: int
    address: str


def initiator_id(name: str) -> int:
    """Return the 64-bit hash that identifies an initiator name on disk.  Case is ignored."""
    return int.from_bytes(hashlib.sha256(name.lower().encode()).digest()[:8], "little")


def initiator_offset(initiator: int) -> int:
    """Return the byte offset on the data device of the block that records the given `initiator_id`."""
    return (_INITIATORS_BLKNO + initiator % _INITIATORS_BLOCKS) * SMALL_BLOCK_SIZE


def parse_initiators(block: bytes, fsid: int) -> dict[int, InitiatorUse]:
    """Decode a 4096-byte block of initiators, oldest first.  The result is empty unless the volume `fsid` wrote it."""
    if not block.startswith(_HEADER.pack(_INITIATORS, fsid)):
        return {}
    entries = _ENTRY.iter_unpack(block[_HEADER.size :][: _ENTRIES_MAX * _ENTRY.size])
    return {initiator: InitiatorUse(rid, _address_text(address)) for initiator, rid, address in entries if rid}


def build_initiators(uses: Mapping[int, InitiatorUse], fsid: int) -> bytes:
    """Encode a 4096-byte block of initiators.  If they do not all fit, the oldest (first) entries are dropped."""
    entries = [_ENTRY.pack(initiator, use.rid, _address_bytes(use.address)) for initiator, use in uses.items()]
    return b"".join([_HEADER.pack(_INITIATORS, fsid), *entries[-_ENTRIES_MAX:]]).ljust(SMALL_BLOCK_SIZE, b"\0")


def question_offset(rid: int) -> int:
    """Return the byte offset on the metadata device of the block used to ask whether the node `rid` is alive."""
    return (_QUESTIONS_BLKNO + rid % _QUESTIONS_BLOCKS) * SMALL_BLOCK_SIZE


def build_question(rid: int, *, is_answered: bool = False) -> bytes:
    """Encode a 4096-byte block that asks whether the node `rid` is alive or, with `is_answered`, says that it is."""
    return _HEADER.pack(_ANSWER if is_answered else _QUESTION, rid).ljust(SMALL_BLOCK_SIZE, b"\0")


def _address_bytes(address: str) -> bytes:
    if not address:
        return bytes(16)
    ipv6_address = address if ":" in address else f"::ffff:{address}"
    return ipaddress.IPv6Address(ipv6_address).packed


def _address_text(raw: bytes) -> str:
    address = ipaddress.IPv6Address(raw)
    return "" if address.is_unspecified else str(address.ipv4_mapped or address)
