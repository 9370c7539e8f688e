"""Authentication and replay protection for datagrams between members that have keys (spec 07 §7.4).  Pure."""

import hmac
import struct
from enum import Enum
from typing import NamedTuple

from scoutfs.format.mark import KEYS_MAX
from scoutfs.format.message import MESSAGE_SIZE
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.keys.ring import KeyRing, SharedKey

_NUMBERS = struct.Struct("<5Q")
_BODY_SIZE = MESSAGE_SIZE + _NUMBERS.size
_TAG_SIZE = 16

DATAGRAM_MAX = _BODY_SIZE + KEYS_MAX * _TAG_SIZE
"""Size in bytes of the longest datagram."""


class MemberRun(NamedTuple):
    """One run of a member process, identified by its BEGIN record.  A restart keeps the rid but writes a new BEGIN.

    id: the rid XOR the record's timestamp.  The write number alone is not unique, because a node may start with the
        same one in several slots, or in a block that has been emptied.
    """

    id: int = 0
    write_nr: int = 0

    @classmethod
    def of(cls, block: QuorumBlock) -> MemberRun:
        """Return the latest run recorded in a quorum block."""
        begin = block.event(Event.BEGIN)
        return cls((begin.rid ^ begin.ts) % 2**64, begin.write_nr)


class DatagramVerdict(Enum):
    """The result of authenticating a datagram."""

    FRESH = "made with a key of ours for this run, and not seen before"
    STALE = "made with a key of ours, but for another run, by an earlier one, or not after the last one"
    FORGED = "not made with a key of ours"


class Sealer:
    """The signer and verifier of datagrams for one run of a member.

    own: our own run; None until its BEGIN is durable
    runs: the latest known run in each other slot; the caller adds the runs that it reads from the device
    """

    def __init__(self) -> None:
        self.own: MemberRun | None = None
        self.runs: dict[int, MemberRun] = {}
        self._sent = 0
        self._received: dict[MemberRun, int] = {}

    def seal(self, ring: KeyRing, to: int, message: bytes) -> bytes:
        """Return the authenticated datagram that carries a 32-byte message to slot `to`."""
        assert self.own is not None
        self._sent += 1
        body = message + _NUMBERS.pack(*self.own, *self.runs.get(to, MemberRun()), self._sent)
        return body + b"".join(_tag(key, body) for key in ring.keys)

    def check(self, ring: KeyRing, sender: int, datagram: bytes) -> DatagramVerdict:
        """Authenticate a datagram that claims to be from slot `sender`.  A replayed datagram is never FRESH."""
        body = datagram[:_BODY_SIZE]
        tags = [datagram[at : at + _TAG_SIZE] for at in range(_BODY_SIZE, DATAGRAM_MAX, _TAG_SIZE)]
        expected = [_tag(key, body) for key in ring.keys]
        if not any(hmac.compare_digest(ours, theirs) for ours in expected for theirs in tags):
            return DatagramVerdict.FORGED
        numbers = _NUMBERS.unpack_from(body, MESSAGE_SIZE)
        run = MemberRun(*numbers[:2])
        receiver = MemberRun(*numbers[2:4])
        counter = numbers[4]
        is_replaced = run.write_nr < self.runs.get(sender, MemberRun()).write_nr
        if receiver != self.own or is_replaced or counter <= self._received.get(run, 0):
            return DatagramVerdict.STALE
        self.runs[sender] = run
        self._received[run] = counter
        return DatagramVerdict.FRESH


def _tag(key: SharedKey, body: bytes) -> bytes:
    return hmac.digest(key.datagram_secret, body, "sha256")[:_TAG_SIZE]
