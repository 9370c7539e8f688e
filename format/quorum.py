"""Quorum slots in the super block, and the quorum block of each slot (spec 02 §2, §5)."""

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
    """Address family; slots with any other number than IPV4 and IPV6 are unused (spec 01 §3.2)."""

    NONE = 0
    IPV4 = 1
    IPV6 = 2


InetAddr4 = Struct("family" / Int16ul, "port" / Int16ul, "addr" / Int32ul, "garbage" / Bytes(24))
"""IPv4 form of the 32-byte address union (spec 01 §3.2).  It keeps all bytes, so structures use it for both forms."""

InetAddr6 = Struct(
    "family" / Int16ul,
    "port" / Int16ul,
    "addr" / Bytes(16),
    "flow_info" / Int32ul,
    "scope_id" / Int32ul,
    "pad" / Padding(4),
)
"""IPv6 form of the union, with the address in network order; flow and scope are ignored (spec 07 §6)."""

QuorumConfigStruct = FixedStruct("version" / Int64ul, "slots" / Array(QUORUM_MAX_SLOTS, InetAddr4))
"""488 bytes at offset 112 of the super block (spec 01 §3.3)."""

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
"""144 bytes at offset 280 of a quorum block.  The original ignores them, and writes zeros (spec 07 §2.3)."""

MARK_MAGIC = b"usermark"
_MARK_OFFSET = QuorumBlockStruct.sizeof()

KEYS_MAX = 2
"""Number of shared keys that a mount can have."""

KeyIdsStruct = FixedStruct("ids" / Array(KEYS_MAX, Int64ul))
"""16 bytes behind a mark with `MemberFeature.KEYS`; 0 stands for no key (spec 07 §7.2)."""

LeasesStruct = FixedStruct(
    "term" / Int64ul,
    "length_ms" / Int32ul,
    "longest_ms" / Int32ul,
    "answers" / Int64ul,
    "doubted_term" / Int64ul,
    "doubted_answers" / Int64ul,
)
"""40 bytes behind the key IDs, if the state of a mark says so; term 0 stands for no record (spec 07 §2.3)."""

_LEASES_OFFSET = MarkStruct.sizeof() + KeyIdsStruct.sizeof()


class MemberFeature(IntFlag):
    """`features` of a mark; unknown bits are ignored."""

    NONE = 0
    HAND_OVER = 1
    """The member needs no votes of slots whose mounts have left or were fenced."""
    CHANGES = 2
    """The member follows live changes of the slots, and lets a named successor campaign first."""
    KEYS = 4
    """The member has shared keys.  Only on the device: a decoded mark has `key_ids` instead."""


_UNLED, _LEADS, _HAS_LEASES, _SUCCESSOR_SHIFT = 1, 2, 4, 8


class LeaseTerms(NamedTuple):
    """Promise of the leader of `term` that its server extends no lease while it finds an unanswered `Doubt`.

    length_ms: longest lease of its server
    longest_ms: longest lease that may still run, of earlier servers too
    answers: number of times that it has answered doubts
    """

    term: int
    length_ms: int
    longest_ms: int
    answers: int = 0


class Doubt(NamedTuple):
    """Doubt of a member that the leader of `term` lives; the leader answers it by counting beyond `answers`."""

    term: int
    answers: int


@dataclass(frozen=True, slots=True)
class Mark:
    """Extension that the member `rid` adds to its quorum block.

    fenced: rids of at most 15 members that were fenced; their own blocks still show them running
    is_unled: True if the member received no heartbeats when it wrote the block
    leads: True if it was the leader then; it writes the block again whenever an unled member has written its own
    successor: slot to which it hands the leadership over
    key_ids: shared keys of the member, the newest first
    leases: terms of its last leadership
    doubt: its doubt of the present leader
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
        """Decode the bytes behind the events of a verified block; None if they are no mark."""
        parsed = MarkStruct.parse(data)
        if parsed.magic != MARK_MAGIC:
            return None
        fenced, state = frozenset(parsed.fenced) - {0}, parsed.state
        successor = named - 1 if (named := state >> _SUCCESSOR_SHIFT & 0xFF) else None
        mark = cls(parsed.rid, MemberFeature(parsed.features), fenced, bool(state & _UNLED), bool(state & _LEADS))
        mark = replace(mark, successor=successor)._with_key_ids(data)
        return mark._with_leases(data) if state & _HAS_LEASES else mark

    def build(self) -> bytes:
        """Encode the mark.  Raises FormatError for a number out of range, or too many rids."""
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
            terms, doubt = self.leases or LeaseTerms(0, 0, 0), self.doubt or Doubt(0, 0)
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

    address: dotted quad, or IPv6 address in the form of RFC 5952 without brackets; so equal addresses are equal strings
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
        """Number of votes needed to win an election, including the own vote (spec 02 §2.3)."""
        return 1 if len(self.slots) < 3 else len(self.slots) // 2 + 1


def address_from_struct(parsed: Container[Any]) -> SlotAddress | None:
    """Return the address in a parsed `InetAddr4`, None unless its family is IPv4 or IPv6."""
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
    """Return the configuration in a parsed `QuorumConfigStruct`."""
    slots = {nr: address for nr, slot in enumerate(parsed.slots) if (address := address_from_struct(slot))}
    return QuorumConfig(parsed.version, slots)


def config_to_struct(config: QuorumConfig) -> dict[str, Any]:
    """Return the fields of a `QuorumConfigStruct`."""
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
        """Highest term in the records written by mounts, 0 if there are none (spec 02 §4.2)."""
        return max((record.term for record in self.events.values() if record.rid), default=0)

    @property
    def leader(self) -> EventRecord | None:
        """ELECT record if its server may still be running: ELECT.term > STOP.term (spec 02 §5.3)."""
        elect = self.event(Event.ELECT)
        return elect if elect.term > self.event(Event.STOP).term else None

    @property
    def agent_may_run(self) -> bool:
        """True if BEGIN.write_nr > END.write_nr; offline tools check this."""
        return self.event(Event.BEGIN).write_nr > self.event(Event.END).write_nr

    @property
    def own_mark(self) -> Mark:
        """Mark of the mount that recorded BEGIN; an empty one if it writes none."""
        rid = self.event(Event.BEGIN).rid
        return self.mark if self.mark is not None and self.mark.rid == rid else Mark(rid)

    @property
    def is_of_module(self) -> bool:
        """True if the last mount of the slot is one of the kernel module, which writes no mark."""
        return self.mark is None and self.event(Event.BEGIN).rid != 0

    @property
    def key_ids(self) -> tuple[int, ...]:
        """Shared keys of the member that has written the block last."""
        return () if self.mark is None else self.mark.key_ids

    def has(self, feature: MemberFeature) -> bool:
        """Return True if the mount that recorded BEGIN has announced `feature`."""
        return feature in self.own_mark.features

    def updated(self, event: Event, rid: int, term: int, ts: int, mark: Mark | None = None) -> QuorumBlock:
        """Return the block with a new record of `event`, and with `mark` if one is given (spec 02 §5.2)."""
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
        """Encode the block to 4096 bytes with a valid checksum.  Raises FormatError for a number out of range."""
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
    """`flags` of a mounted client's record."""

    QUORUM = 1
    PROGRESS = 0x80
    """Extension: the mount has offered `GreetingFlag.PROGRESS`."""


MountedClient = FixedStruct("addr" / InetAddr4, "flags" / Int8ul, "garbage" / Bytes(7))
"""40 bytes: address of the mount at its first connection; the last 7 bytes are ignored, write zeros."""
