"""The mark, our extension record that follows the events in a quorum block (spec 07 §2.3)."""

from dataclasses import dataclass, replace
from enum import IntFlag
from typing import NamedTuple

from construct import Array, Bytes, Int32ul, Int64ul

from scoutfs.format.block import QUORUM_MAX_SLOTS, build
from scoutfs.format.fixed import FixedStruct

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

# Layout of the `state` field of a mark.
_UNLED = 1
_LEADS = 2
_HAS_LEASES = 4
_WANTS_RELIEF = 8
_OFFERS_RELIEF = 16
_SUCCESSOR_SHIFT = 8  # The byte at this position holds the successor's slot plus one, or 0 if there is no successor.


class MemberFeature(IntFlag):
    """Features that a member announces in its mark.  Unknown bits are ignored."""

    NONE = 0
    HAND_OVER = 1
    """The member can win an election without the votes of members that have left or been fenced."""
    CHANGES = 2
    """The member supports live changes of the slots, and lets a designated successor campaign first."""
    KEYS = 4
    """The member has shared keys.  This bit exists only on disk; a decoded mark has `key_ids` instead."""
    VOLUME_KEY = 8
    """The member has no key file, and uses whichever key the volume has."""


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
    wants_relief: True if it leads, and one of its devices hangs or fails
    offers_relief: True if the leader wants relief, and this member's devices have since passed a test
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
    wants_relief: bool = False
    offers_relief: bool = False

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
        mark = replace(mark, wants_relief=bool(state & _WANTS_RELIEF), offers_relief=bool(state & _OFFERS_RELIEF))
        mark = replace(mark, successor=successor)._with_key_ids(data)
        return mark._with_leases(data) if state & _HAS_LEASES else mark

    def build(self) -> bytes:
        """Encode the mark.  Raises FormatError if a field is out of range or there are too many fenced rids."""
        fenced = sorted(self.fenced) + [0] * (QUORUM_MAX_SLOTS - len(self.fenced))
        named = 0 if self.successor is None else self.successor + 1
        has_leases = self.leases is not None or self.doubt is not None
        state = _UNLED * self.is_unled | _LEADS * self.leads | _HAS_LEASES * has_leases | named << _SUCCESSOR_SHIFT
        state |= _WANTS_RELIEF * self.wants_relief | _OFFERS_RELIEF * self.offers_relief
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
