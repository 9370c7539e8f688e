"""Payloads of MEMBERS, the request that changes the members of a mounted volume (spec 07 §4)."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from construct import Int8ul, Padding

from scoutfs.format.block import FormatError, build
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import MAX_DATA_LEN
from scoutfs.format.payloads import parse_payload
from scoutfs.format.quorum import QuorumConfig, QuorumConfigStruct, config_from_struct, config_to_struct

NetMembers = FixedStruct(
    "wish" / Int8ul,
    "force" / Int8ul,
    "slot" / Int8ul,
    "stays" / Int8ul,
    "pad" / Padding(4),
    "config" / QuorumConfigStruct,
)
"""496 bytes."""


class Wish(IntEnum):
    """Subject of a request."""

    SLOTS = 0
    LEAD = 1
    RESIGN = 2


@dataclass(frozen=True, slots=True)
class MembersRequest:
    """Request for other slots, for another leader, or for the permission to go on as a client.

    config: for SLOTS, the version that the sender has read, and the slots that it wants
    force: for SLOTS, True if too few running members are accepted
    slot: for LEAD, the next leader
    stays: True if the leader must not hand over, because earlier attempts have failed
    """

    wish: Wish
    config: QuorumConfig = field(default_factory=lambda: QuorumConfig(0, {}))
    force: bool = False
    slot: int = 0
    stays: bool = False

    def build(self) -> bytes:
        """Encode the request.  Raises FormatError for a field out of range."""
        fields = {"wish": self.wish, "force": self.force, "slot": self.slot, "stays": self.stays}
        return build(NetMembers, fields | {"config": config_to_struct(self.config)}, "MEMBERS")

    @classmethod
    def parse(cls, data: bytes) -> MembersRequest:
        """Decode a request.  Raises FormatError."""
        raw = parse_payload(NetMembers, data, "MEMBERS")
        if raw.wish > max(Wish):
            raise FormatError(f"MEMBERS: unknown subject {raw.wish}")
        return cls(Wish(raw.wish), config_from_struct(raw.config), bool(raw.force), raw.slot, bool(raw.stays))


class MembersOutcome(IntEnum):
    """Result of a request; after AGAIN and HANDING_OVER the sender repeats it, maybe to another server."""

    DONE = 0
    AGAIN = 1
    REFUSED = 2
    HANDING_OVER = 3


class MembersReply(NamedTuple):
    """Response: one byte of outcome, then its reason in ASCII."""

    outcome: MembersOutcome
    text: str = ""

    def build(self) -> bytes:
        """Encode the response; a long text is cut."""
        return (bytes([self.outcome]) + self.text.encode("ascii", "replace"))[:MAX_DATA_LEN]

    @classmethod
    def parse(cls, data: bytes) -> MembersReply:
        """Decode a response.  Raises FormatError."""
        if not data or data[0] > max(MembersOutcome):
            raise FormatError(f"response to MEMBERS: unknown outcome {data[:1].hex()}")
        return cls(MembersOutcome(data[0]), "".join(chr(code) if 32 <= code < 127 else "?" for code in data[1:]))
