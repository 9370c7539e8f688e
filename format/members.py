"""Payloads of MEMBERS, the request that changes the members of a mounted volume (spec 07 §4)."""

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
"""Payload of a MEMBERS request (496 bytes)."""


class MembersAction(IntEnum):
    """The kind of change that a MEMBERS request asks for."""

    SLOTS = 0
    LEAD = 1
    RESIGN = 2


@dataclass(frozen=True, slots=True)
class MembersRequest:
    """A request to change the quorum slots, to change the leader, or to resign as a member and continue as a client.

    config: for SLOTS, the configuration version that the sender read, and the desired slots
    force: for SLOTS, True to proceed even if too few members are running
    slot: for LEAD, the slot of the next leader
    stays: True if the leader must not hand over, because earlier attempts failed
    """

    wish: MembersAction
    config: QuorumConfig = field(default_factory=lambda: QuorumConfig(0, {}))
    force: bool = False
    slot: int = 0
    stays: bool = False

    def build(self) -> bytes:
        """Encode the MEMBERS request.  Raises FormatError if a field is out of range."""
        fields = {"wish": self.wish, "force": self.force, "slot": self.slot, "stays": self.stays}
        return build(NetMembers, fields | {"config": config_to_struct(self.config)}, "MEMBERS")

    @classmethod
    def parse(cls, data: bytes) -> MembersRequest:
        """Decode a MEMBERS request.  Raises FormatError."""
        raw = parse_payload(NetMembers, data, "MEMBERS")
        if raw.wish > max(MembersAction):
            raise FormatError(f"MEMBERS: unknown subject {raw.wish}")
        return cls(MembersAction(raw.wish), config_from_struct(raw.config), bool(raw.force), raw.slot, bool(raw.stays))


class MembersOutcome(IntEnum):
    """The result of a MEMBERS request.  After AGAIN or HANDING_OVER, the sender retries, possibly with a new server."""

    DONE = 0
    AGAIN = 1
    REFUSED = 2
    HANDING_OVER = 3


class MembersReply(NamedTuple):
    """The response to MEMBERS: one byte for the outcome, followed by the reason in ASCII."""

    outcome: MembersOutcome
    text: str = ""

    def build(self) -> bytes:
        """Encode the response, truncating the text if it is too long."""
        return (bytes([self.outcome]) + self.text.encode("ascii", "replace"))[:MAX_DATA_LEN]

    @classmethod
    def parse(cls, data: bytes) -> MembersReply:
        """Decode the response to MEMBERS.  Raises FormatError."""
        if not data or data[0] > max(MembersOutcome):
            raise FormatError(f"response to MEMBERS: unknown outcome {data[:1].hex()}")
        printable = "".join(chr(code) if 32 <= code < 127 else "?" for code in data[1:])
        return cls(MembersOutcome(data[0]), printable)
