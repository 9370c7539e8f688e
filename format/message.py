"""Election messages, which are 32-byte UDP datagrams (spec 02 §3.1)."""

from dataclasses import dataclass
from enum import IntEnum

from construct import Int8ul, Int32ul, Int64ul, Padding

from scoutfs.format.block import QUORUM_MAX_SLOTS, FormatError, build
from scoutfs.format.checksum import Buffer, checksum
from scoutfs.format.fixed import FixedStruct


class MessageType(IntEnum):
    """Type of an election message."""

    REQUEST_VOTE = 0
    VOTE = 1
    HEARTBEAT = 2
    RESIGNATION = 3


QuorumMessage = FixedStruct(
    "fsid" / Int64ul,
    "version" / Int64ul,
    "term" / Int64ul,
    "type" / Int8ul,
    "from" / Int8ul,
    "pad" / Padding(2),
    "crc" / Int32ul,
)

MESSAGE_SIZE = 32
_CRC_OFFSET = 28


class MessageError(FormatError):
    """A datagram is not a valid election message for this volume.  `field` names the check that failed."""

    def __init__(self, field: str, text: str) -> None:
        self.field = field
        super().__init__(text)


@dataclass(frozen=True, slots=True)
class Message:
    """An election message between the agents of two quorum members.  `sender` is a slot number.

    changes: the number of slot changes that the sender knows about, sent in the `version` field (spec 07 §4)
    """

    term: int
    type: MessageType
    sender: int
    changes: int = 0

    def build(self, fsid: int) -> bytes:
        """Encode the message as 32 bytes.  Raises FormatError if a field is out of range."""
        fields = {"fsid": fsid, "version": self.changes, "term": self.term, "type": self.type, "from": self.sender}
        body = build(QuorumMessage, fields | {"crc": 0}, "message")[:_CRC_OFFSET]
        return body + checksum(body).to_bytes(4, "little")

    @classmethod
    def parse(cls, datagram: Buffer, fsid: int) -> Message:
        """Decode the first 32 bytes of a datagram.  Raises MessageError.

        Checks length, crc, fsid, type and sender in this order (spec 02 §3.4).  The caller checks that the sender's
        slot exists and has the source address.
        """
        if len(datagram) < MESSAGE_SIZE:
            raise MessageError("length", f"datagram of {len(datagram)} bytes, a message has {MESSAGE_SIZE}")
        parsed = QuorumMessage.parse(bytes(datagram[:MESSAGE_SIZE]))
        calculated = checksum(datagram[:_CRC_OFFSET])
        if parsed.crc != calculated:
            raise MessageError("crc", f"crc {parsed.crc:08x} != calculated {calculated:08x}")
        if parsed.fsid != fsid:
            raise MessageError("fsid", f"fsid {parsed.fsid:016x} is another volume's")
        if parsed.type > MessageType.RESIGNATION:
            raise MessageError("type", f"unknown message type {parsed.type}")
        if parsed["from"] >= QUORUM_MAX_SLOTS:
            raise MessageError("from", f"sender slot {parsed['from']} is not below {QUORUM_MAX_SLOTS}")
        return cls(parsed.term, MessageType(parsed.type), parsed["from"], parsed.version)
