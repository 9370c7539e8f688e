"""Payloads of the extension FAULTS: stalls that nodes report, and the last fences (spec 07 §3.6)."""

from __future__ import annotations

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
"""16 bytes: payload of RENEW."""

NetFault = FixedStruct(
    "kind" / Int8ul,
    "is_member" / Int8ul,
    "is_back" / Int8ul,
    "pad" / Padding(5),
    "rid" / Int64ul,
    "milliseconds" / Int64ul,
    "addr" / InetAddr4,
)
"""56 bytes: one entry of the response to GET_FAULTS."""

FAULTS_MAX = MAX_DATA_LEN // NetFault.sizeof()


class Stall(NamedTuple):
    """Seconds since the start of the oldest I/O of a node, and for which its changes have been failing."""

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
    """Part of a `Stall`, or the cause for which a server has reclaimed a node that did not say farewell."""

    HANGING = 0
    FAILING = 1
    DEAD = 2
    """No fence was needed: the death of the node was proved or confirmed."""
    LEADER = 3
    ABSENT = 4
    EVICTED = 5


class NodeFault(NamedTuple):
    """Fault of the node `rid` at an IP address.

    seconds: duration of a stall, or the time since a fence
    is_back: True if a node of that address is connected
    """

    kind: NodeFaultKind
    rid: int
    address: str
    seconds: float
    is_member: bool = False
    is_back: bool = False

    def fields(self) -> dict[str, object]:
        """Return the fields for JSON."""
        names = {"kind": self.kind.name.lower(), "rid": f"{self.rid:016x}", "address": self.address}
        return {**names, "secs": self.seconds, "is_member": self.is_member, "is_back": self.is_back}


def build_faults(faults: Iterable[NodeFault]) -> bytes:
    """Encode the response to GET_FAULTS, with the first `FAULTS_MAX` faults."""
    return b"".join(
        NetFault.build(
            fault._asdict()
            | {
                "milliseconds": min(int(fault.seconds * 1000), 2**64 - 1),
                "addr": address_to_struct(SlotAddress(fault.address, 0)),
            }
        )
        for fault in list(faults)[:FAULTS_MAX]
    )


def parse_faults(data: bytes) -> list[NodeFault]:
    """Decode the response to GET_FAULTS, without the entries of unknown kinds.  Raises FormatError."""
    size, faults = NetFault.sizeof(), []
    for start in range(0, len(data), size):
        raw = parse_payload(NetFault, data[start : start + size], "GET_FAULTS")
        if (address := address_from_struct(raw.addr)) is None:
            raise FormatError(f"GET_FAULTS: the address of node {raw.rid:016x} has the family {raw.addr.family}")
        if raw.kind <= max(NodeFaultKind):
            flags = bool(raw.is_member), bool(raw.is_back)
            faults.append(NodeFault(NodeFaultKind(raw.kind), raw.rid, address.address, raw.milliseconds / 1000, *flags))
    return faults
