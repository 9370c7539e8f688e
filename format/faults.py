"""Payloads of the FAULTS extension: I/O stalls reported by nodes, and recent fences (spec 07 §3.6)."""

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from construct import Int8ul, Int64ul, Padding

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import MAX_DATA_LEN
from scoutfs.format.payloads import parse_payload
from scoutfs.format.quorum import InetAddr4, SlotAddress, address_from_struct, address_to_struct

NetRenewal = FixedStruct("hanging_ms" / Int64ul, "failing_ms" / Int64ul)
"""Payload of a RENEW request (16 bytes)."""

NetFault = FixedStruct(
    "kind" / Int8ul,
    "is_member" / Int8ul,
    "is_back" / Int8ul,
    "pad" / Padding(5),
    "rid" / Int64ul,
    "milliseconds" / Int64ul,
    "addr" / InetAddr4,
)
"""One entry in the response to GET_FAULTS (56 bytes)."""

FAULTS_MAX = MAX_DATA_LEN // NetFault.sizeof()


class Stall(NamedTuple):
    """A node's report on the state of its I/O.

    hanging: age in seconds of its oldest I/O in flight
    failing: number of seconds for which it has been failing to write its changes
    """

    hanging: float = 0.0
    failing: float = 0.0

    def build(self) -> bytes:
        """Encode the payload of RENEW."""
        return NetRenewal.build({"hanging_ms": int(self.hanging * 1000), "failing_ms": int(self.failing * 1000)})

    @classmethod
    def parse(cls, data: bytes) -> Stall:
        """Decode the payload of RENEW.  Raises FormatError."""
        raw = parse_payload(NetRenewal, data, "RENEW")
        return cls(raw.hanging_ms / 1000, raw.failing_ms / 1000)


class NodeFaultKind(IntEnum):
    """The kind of a fault: a stall, or the reason why the server reclaimed a node that left without a farewell."""

    HANGING = 0
    FAILING = 1
    DEAD = 2
    """The node was proved or confirmed dead, so no fence was needed."""
    LEADER = 3
    """The node was the leader, and did not record that it had stopped."""
    ABSENT = 4
    """The node did not connect in time."""
    EVICTED = 5
    """The node was blocking other nodes."""


class NodeFault(NamedTuple):
    """A stall or fence of the node `rid`, whose IP address is `address`.

    seconds: the duration of a stall, or the time since a fence
    is_back: True if a node with the same address is connected now
    """

    kind: NodeFaultKind
    rid: int
    address: str
    seconds: float
    is_member: bool = False
    is_back: bool = False

    def fields(self) -> dict[str, object]:
        """Return the fault as a dictionary for JSON output."""
        names = {"kind": self.kind.name.lower(), "rid": f"{self.rid:016x}", "address": self.address}
        return {**names, "secs": self.seconds, "is_member": self.is_member, "is_back": self.is_back}


def build_faults(faults: Iterable[NodeFault]) -> bytes:
    """Encode the response to GET_FAULTS.  Only the first `FAULTS_MAX` faults are included."""
    entries = []
    for fault in list(faults)[:FAULTS_MAX]:
        milliseconds = min(int(fault.seconds * 1000), 2**64 - 1)
        address = address_to_struct(SlotAddress(fault.address, 0))
        entries.append(NetFault.build(fault._asdict() | {"milliseconds": milliseconds, "addr": address}))
    return b"".join(entries)


def parse_faults(data: bytes) -> list[NodeFault]:
    """Decode the response to GET_FAULTS, skipping entries of an unknown kind.  Raises FormatError."""
    size = NetFault.sizeof()
    faults = []
    for start in range(0, len(data), size):
        raw = parse_payload(NetFault, data[start : start + size], "GET_FAULTS")
        address = address_from_struct(raw.addr)
        if address is None:
            raise FormatError(f"GET_FAULTS: the address of node {raw.rid:016x} has the family {raw.addr.family}")
        if raw.kind <= max(NodeFaultKind):
            flags = bool(raw.is_member), bool(raw.is_back)
            faults.append(NodeFault(NodeFaultKind(raw.kind), raw.rid, address.address, raw.milliseconds / 1000, *flags))
    return faults
