"""Quorum slots in the superblock, and the quorum block of each slot (spec 02 §2, §5)."""

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum, IntFlag
from typing import Any

from construct import Array, Bytes, Container, Int8ul, Int16ul, Int32ul, Int64ul, Padding, Struct

from scoutfs.format.block import (
    QUORUM_BLKNO,
    QUORUM_MAX_SLOTS,
    SMALL_BLOCK_SIZE,
    BlockHeader,
    FormatError,
    Magic,
    build,
    seal,
    verify_block,
)
from scoutfs.format.checksum import Buffer
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.mark import Mark, MemberFeature
from scoutfs.format.timespec import Timespec


@dataclass(frozen=True, slots=True)
class SlotAddress:
    """IP address and port of a slot, for its agent (UDP) and its server (TCP).

    address: a dotted quad, or an IPv6 address in RFC 5952 form without brackets, so that equal addresses compare equal
    """

    address: str
    port: int

    def __str__(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


@dataclass(frozen=True, slots=True)
class QuorumConfig:
    """Quorum configuration of a volume.

    slots: addresses of the used slots by slot number, ascending
    """

    version: int
    slots: Mapping[int, SlotAddress]

    @property
    def votes_needed(self) -> int:
        """Number of votes needed to win an election, including the candidate's own (spec 02 §2.3)."""
        return votes_to_win(len(self.slots))


def votes_to_win(slots: int) -> int:
    """Return the votes that elect a leader among this many slots: a majority, but one of two (spec 02 §2.3)."""
    return 1 if slots < 3 else slots // 2 + 1


class Event(IntEnum):
    """Events recorded in a quorum block (spec 02 §5.3), in disk order."""

    BEGIN = 0
    TERM = 1
    ELECT = 2
    FENCE = 3
    STOP = 4
    END = 5


@dataclass(frozen=True, slots=True)
class EventRecord:
    """Event record of a quorum block, all zero if the event never happened.

    ts: monotonic clock of the writing host in nanoseconds; informational, not comparable between hosts
    """

    write_nr: int = 0
    rid: int = 0
    term: int = 0
    ts: int = 0


_NEVER = EventRecord()


@dataclass(frozen=True, slots=True)
class QuorumBlock:
    """Decoded quorum block of a slot (spec 02 §5.1)."""

    fsid: int
    slot: int
    write_nr: int = 0
    events: Mapping[Event, EventRecord] = field(default_factory=dict)
    seq: int = 1
    mark: Mark | None = None

    def event(self, event: Event) -> EventRecord:
        """Return the record of `event`, all zero if it never happened."""
        return self.events.get(event, _NEVER)

    @property
    def greatest_term(self) -> int:
        """The highest term in any event that a node has recorded, or 0 if there is none (spec 02 §4.2)."""
        return max((record.term for record in self.events.values() if record.rid), default=0)

    @property
    def leader(self) -> EventRecord | None:
        """The ELECT record if that server may still be running (ELECT.term > STOP.term), else None (spec 02 §5.3)."""
        elect = self.event(Event.ELECT)
        return elect if elect.term > self.event(Event.STOP).term else None

    @property
    def may_be_running(self) -> bool:
        """True if the slot's member may still be running: it recorded BEGIN more recently than END."""
        return self.event(Event.BEGIN).write_nr > self.event(Event.END).write_nr

    @property
    def own_mark(self) -> Mark:
        """The mark of the member that recorded BEGIN, or an empty mark if that member has not written one."""
        rid = self.event(Event.BEGIN).rid
        return self.mark if self.mark is not None and self.mark.rid == rid else Mark(rid)

    @property
    def is_of_module(self) -> bool:
        """True if the slot was last used by the kernel module, which writes no mark."""
        return self.mark is None and self.event(Event.BEGIN).rid != 0

    @property
    def key_ids(self) -> tuple[int, ...]:
        """IDs of the shared keys of the member that last wrote the block."""
        return () if self.mark is None else self.mark.key_ids

    def has(self, feature: MemberFeature) -> bool:
        """Return True if the member that last started in this slot announces `feature` in its mark."""
        return feature in self.own_mark.features

    def updated(self, event: Event, rid: int, term: int, ts: int, mark: Mark | None = None) -> QuorumBlock:
        """Return a copy of the block with `event` recorded, and with `mark` if one is given (spec 02 §5.2)."""
        write_nr = self.write_nr + 1
        record = EventRecord(write_nr, rid, term, ts)
        return replace(self, write_nr=write_nr, events={**self.events, event: record}, mark=mark or self.mark)

    @classmethod
    def parse(cls, data: Buffer, *, fsid: int, slot: int) -> QuorumBlock:
        """Decode the 4096-byte block of `slot`.  Raises BlockError; checks crc, magic, fsid and blkno in this order."""
        what = f"quorum block {QUORUM_BLKNO + slot}"
        verify_block(what, data, SMALL_BLOCK_SIZE, Magic.QUORUM, fsid=fsid, blkno=QUORUM_BLKNO + slot)
        parsed = QuorumBlockStruct.parse(bytes(data))
        events = {
            event: EventRecord(record.write_nr, record.rid, record.term, record.ts.sec * 1_000_000_000 + record.ts.nsec)
            for event, record in zip(Event, parsed.events, strict=True)
        }
        recorded = {event: record for event, record in events.items() if record != _NEVER}
        return cls(fsid, slot, parsed.write_nr, recorded, parsed.hdr.seq, Mark.parse(bytes(data[_MARK_OFFSET:])))

    def build(self) -> bytes:
        """Encode the block as 4096 bytes with a valid checksum.  Raises FormatError if a field is out of range."""
        events = []
        for event in Event:
            record = self.event(event)
            sec, nsec = divmod(record.ts, 1_000_000_000)
            ts = {"sec": sec, "nsec": nsec}
            events.append({"write_nr": record.write_nr, "rid": record.rid, "term": record.term, "ts": ts})
        header = {
            "crc": 0,
            "magic": Magic.QUORUM,
            "fsid": self.fsid,
            "seq": self.seq,
            "blkno": QUORUM_BLKNO + self.slot,
        }
        fields = {"hdr": header, "write_nr": self.write_nr, "events": events}
        mark = b"" if self.mark is None else self.mark.build()
        return seal(build(QuorumBlockStruct, fields, f"quorum block {header['blkno']}") + mark, SMALL_BLOCK_SIZE)


QuorumBlockEvent = Struct("write_nr" / Int64ul, "rid" / Int64ul, "term" / Int64ul, "ts" / Timespec)

QuorumBlockStruct = FixedStruct("hdr" / BlockHeader, "write_nr" / Int64ul, "events" / Array(6, QuorumBlockEvent))
"""First 280 bytes of a quorum block (spec 01 §3.4)."""

_MARK_OFFSET = QuorumBlockStruct.sizeof()


class AddressFamily(IntEnum):
    """The address family of a quorum slot.  Any value but IPV4 or IPV6 means that it is unused (spec 01 §3.2)."""

    NONE = 0
    IPV4 = 1
    IPV6 = 2


InetAddr4 = Struct("family" / Int16ul, "port" / Int16ul, "addr" / Int32ul, "garbage" / Bytes(24))
"""IPv4 variant of the 32-byte address union (spec 01 §3.2).  It preserves all bytes, so it can also carry IPv6."""

InetAddr6 = Struct(
    "family" / Int16ul,
    "port" / Int16ul,
    "addr" / Bytes(16),
    "flow_info" / Int32ul,
    "scope_id" / Int32ul,
    "pad" / Padding(4),
)
"""IPv6 variant of the address union, in network byte order.  Flow and scope are ignored (spec 07 §6)."""

QuorumConfigStruct = FixedStruct("version" / Int64ul, "slots" / Array(QUORUM_MAX_SLOTS, InetAddr4))
"""The quorum configuration, at offset 112 of the superblock (488 bytes; spec 01 §3.3)."""


def address_from_struct(parsed: Container[Any]) -> SlotAddress | None:
    """Convert a parsed `InetAddr4` to a slot address.  Return None if its family is neither IPv4 nor IPv6."""
    if parsed.family == AddressFamily.IPV6:
        return SlotAddress(str(ipaddress.IPv6Address(InetAddr6.parse(InetAddr4.build(parsed)).addr)), parsed.port)
    if parsed.family != AddressFamily.IPV4:
        return None
    return SlotAddress(str(ipaddress.IPv4Address(parsed.addr)), parsed.port)


def address_to_struct(address: SlotAddress | None) -> dict[str, Any]:
    """Return the fields of an `InetAddr4`; None gives an unused slot.  Raises FormatError for an invalid address."""
    if address is None:
        return {"family": AddressFamily.NONE, "port": 0, "addr": 0, "garbage": bytes(24)}
    try:
        ip = ipaddress.ip_address(address.address)
    except ValueError as error:
        raise FormatError(f"'{address.address}' is not an IP address") from error
    if not 0 <= address.port <= 65535:
        raise FormatError(f"port {address.port} is not between 0 and 65535")
    if ip.version == 6:
        fields = {"family": AddressFamily.IPV6, "port": address.port, "addr": ip.packed, "flow_info": 0, "scope_id": 0}
        return dict(InetAddr4.parse(InetAddr6.build(fields)))
    return {"family": AddressFamily.IPV4, "port": address.port, "addr": int(ip), "garbage": bytes(24)}


def config_from_struct(parsed: Container[Any]) -> QuorumConfig:
    """Convert a parsed `QuorumConfigStruct` to a quorum configuration."""
    addresses = {nr: address_from_struct(slot) for nr, slot in enumerate(parsed.slots)}
    slots = {nr: address for nr, address in addresses.items() if address is not None}
    return QuorumConfig(parsed.version, slots)


def config_to_struct(config: QuorumConfig) -> dict[str, Any]:
    """Convert a quorum configuration to the fields of a `QuorumConfigStruct`."""
    return {
        "version": config.version,
        "slots": [address_to_struct(config.slots.get(nr)) for nr in range(QUORUM_MAX_SLOTS)],
    }


class MountedClientFlag(IntFlag):
    """Flags in the record of a mounted client."""

    QUORUM = 1
    PROGRESS = 0x80
    """Extension flag: the node offered `GreetingFlag.PROGRESS` in its greeting."""


MountedClient = FixedStruct("addr" / InetAddr4, "flags" / Int8ul, "garbage" / Bytes(7))
"""Record of a mounted client (40 bytes), with the address from which it first connected.  `garbage` is ignored."""
