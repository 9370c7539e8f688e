"""Quorum slots in the superblock, and the quorum block of each slot (spec 02 §2, §5)."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum, IntFlag
from typing import Any, NamedTuple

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
from scoutfs.format.timespec import Timespec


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

QuorumBlockEvent = Struct("write_nr" / Int64ul, "rid" / Int64ul, "term" / Int64ul, "ts" / Timespec)

QuorumBlockStruct = FixedStruct("hdr" / BlockHeader, "write_nr" / Int64ul, "events" / Array(6, QuorumBlockEvent))
"""First 280 bytes of a quorum block (spec 01 §3.4)."""

MarkStruct = FixedStruct(
    "magic" / Bytes(8),
    "rid" / Int64ul,
    "features" / Int32ul,
    "state" / Int32ul,
    "fenced" / Array(QUORUM_MAX_SLOTS, Int64ul),
)
"""Our extension record (the mark), at offset 280 of a quorum block (144 bytes; spec 07 §2.3).

The kernel module ignores these bytes, and zeroes them when it writes the block.
"""

MARK_MAGIC = b"usermark"
_MARK_OFFSET = QuorumBlockStruct.sizeof()

KEYS_MAX = 2
"""Maximum number of shared keys that a node can have."""

KeyIdsStruct = FixedStruct("ids" / Array(KEYS_MAX, Int64ul))
"""IDs of shared keys, following a mark that has `MemberFeature.KEYS` (16 bytes).  0 means no key (spec 07 §7.2)."""

LeasesStruct = FixedStruct(
    "term" / Int64ul,
    "length_ms" / Int32ul,
    "longest_ms" / Int32ul,
    "answers" / Int64ul,
    "doubted_term" / Int64ul,
    "doubted_answers" / Int64ul,
)
"""The `LeaseTerms` and `Doubt` records of a mark (40 bytes; spec 07 §2.3).

They follow the key IDs, and are present only if a flag in the mark's `state` field says so.
A term of 0 means that the corresponding record is absent.
"""

_LEASES_OFFSET = MarkStruct.sizeof() + KeyIdsStruct.sizeof()


class MemberFeature(IntFlag):
    """Features that a member announces in its mark.  Unknown bits are ignored."""

    NONE = 0
    HAND_OVER = 1
    """The member can win an election without the votes of members that have left or been fenced."""
    CHANGES = 2
    """The member supports live changes of the slots, and lets a designated successor campaign first."""
    KEYS = 4
    """The member has shared keys.  This bit exists only on disk; a decoded mark has `key_ids` instead."""


# Layout of the `state` field of a mark.
_UNLED = 1
_LEADS = 2
_HAS_LEASES = 4
_SUCCESSOR_SHIFT = 8  # The byte at this position holds the successor's slot plus one, or 0 if there is no successor.


class LeaseTerms(NamedTuple):
    """The lease parameters that the leader of `term` publishes in its quorum block.

    By publishing them, the leader promises not to extend any lease while it sees an unanswered `Doubt`.

    length_ms: the longest lease that its server grants
    longest_ms: the longest lease that may still be valid, including those granted by earlier servers
    answers: the number of times that the leader has answered doubts
    """

    term: int
    length_ms: int
    longest_ms: int
    answers: int = 0


class Doubt(NamedTuple):
    """A member's record that it suspects the leader of `term` to be dead.

    The leader answers by raising its own `LeaseTerms.answers` above the `answers` recorded here.
    """

    term: int
    answers: int


@dataclass(frozen=True, slots=True)
class Mark:
    """The extension record that the member `rid` appends to its quorum block (spec 07 §2.3).

    fenced: rids of up to 15 members that were fenced, although their own blocks still show them as running
    is_unled: True if the member was receiving no heartbeats when it wrote the block
    leads: True if it was the leader at the time.  A leader rewrites its block whenever it finds a new `is_unled` mark.
    successor: the slot to which it is handing over the leadership
    key_ids: IDs of the member's shared keys, newest first
    leases: the lease terms from its most recent time as leader
    doubt: its doubt about the current leader
    """

    rid: int
    features: MemberFeature = MemberFeature.NONE
    fenced: frozenset[int] = frozenset()
    is_unled: bool = False
    leads: bool = False
    successor: int | None = None
    key_ids: tuple[int, ...] = ()
    leases: LeaseTerms | None = None
    doubt: Doubt | None = None

    @classmethod
    def parse(cls, data: bytes) -> Mark | None:
        """Decode the bytes that follow the events in a verified quorum block.  Return None if there is no mark."""
        parsed = MarkStruct.parse(data)
        if parsed.magic != MARK_MAGIC:
            return None
        fenced = frozenset(parsed.fenced) - {0}
        state = parsed.state
        named = state >> _SUCCESSOR_SHIFT & 0xFF
        successor = named - 1 if named else None
        mark = cls(parsed.rid, MemberFeature(parsed.features), fenced, bool(state & _UNLED), bool(state & _LEADS))
        mark = replace(mark, successor=successor)._with_key_ids(data)
        return mark._with_leases(data) if state & _HAS_LEASES else mark

    def build(self) -> bytes:
        """Encode the mark.  Raises FormatError if a field is out of range or there are too many fenced rids."""
        fenced = sorted(self.fenced) + [0] * (QUORUM_MAX_SLOTS - len(self.fenced))
        named = 0 if self.successor is None else self.successor + 1
        has_leases = self.leases is not None or self.doubt is not None
        state = _UNLED * self.is_unled | _LEADS * self.leads | _HAS_LEASES * has_leases | named << _SUCCESSOR_SHIFT
        features = self.features | MemberFeature.KEYS if self.key_ids else self.features
        fields = {"magic": MARK_MAGIC, "rid": self.rid, "features": features, "state": state, "fenced": fenced}
        data = build(MarkStruct, fields, "mark of a quorum block")
        if self.key_ids or has_leases:
            ids = [*self.key_ids, *[0] * (KEYS_MAX - len(self.key_ids))]
            data += build(KeyIdsStruct, {"ids": ids}, "key IDs of a quorum block")
        if has_leases:
            terms = self.leases or LeaseTerms(0, 0, 0)
            doubt = self.doubt or Doubt(0, 0)
            fields = {**terms._asdict(), "doubted_term": doubt.term, "doubted_answers": doubt.answers}
            data += build(LeasesStruct, fields, "leases of a quorum block")
        return data

    def _with_leases(self, data: bytes) -> Mark:
        parsed = LeasesStruct.parse(data[_LEASES_OFFSET:])
        terms = LeaseTerms(parsed.term, parsed.length_ms, parsed.longest_ms, parsed.answers)
        doubt = Doubt(parsed.doubted_term, parsed.doubted_answers)
        return replace(self, leases=terms if terms.term else None, doubt=doubt if doubt.term else None)

    def _with_key_ids(self, data: bytes) -> Mark:
        if MemberFeature.KEYS not in self.features:
            return self
        ids = tuple(filter(None, KeyIdsStruct.parse(data[MarkStruct.sizeof() :]).ids))
        return replace(self, features=self.features ^ MemberFeature.KEYS, key_ids=ids)


class Event(IntEnum):
    """Events recorded in a quorum block (spec 02 §5.3), in disk order."""

    BEGIN = 0
    TERM = 1
    ELECT = 2
    FENCE = 3
    STOP = 4
    END = 5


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
        return 1 if len(self.slots) < 3 else len(self.slots) // 2 + 1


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


class MountedClientFlag(IntFlag):
    """Flags in the record of a mounted client."""

    QUORUM = 1
    PROGRESS = 0x80
    """Extension flag: the node offered `GreetingFlag.PROGRESS` in its greeting."""


MountedClient = FixedStruct("addr" / InetAddr4, "flags" / Int8ul, "garbage" / Bytes(7))
"""Record of a mounted client (40 bytes), with the address from which it first connected.  `garbage` is ignored."""
