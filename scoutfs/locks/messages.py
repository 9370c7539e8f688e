"""Lock modes and lock messages (spec 05 §2.1, §2.5).  Pure.

A lock's name is the first key that it covers, in its 27-byte sort form.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from scoutfs.format.block import FormatError
from scoutfs.format.keys import Key
from scoutfs.format.payloads import LockMode, NetLock, build_lock_recover, parse_lock_recover

NO_KEY = Key.ZEROS.sort_bytes
"""Smallest possible lock name, at which lock recovery starts."""

_PAYLOAD = struct.Struct("<QQQBBB5xQBB6x")
"""Equivalent of `NetLock` that is several times faster."""
_SORT_FORM = struct.Struct(">BQBQQB")
_MODES = tuple(sorted(LockMode))

LOCK_SIZE = _PAYLOAD.size
"""Bytes of a lock in a LOCK message.  Extensions add more after them."""


class LockMessage(NamedTuple):
    """Lock as it appears in a request, a grant, an invalidation or its response, or a recovery report."""

    key: bytes
    old_mode: LockMode
    new_mode: LockMode
    write_seq: int = 0

    def build(self) -> bytes:
        """Encode the 48-byte payload of a LOCK message."""
        zone, first, type, second, third, fourth = _SORT_FORM.unpack(self.key)
        return _PAYLOAD.pack(first, second, third, fourth, zone, type, self.write_seq, self.old_mode, self.new_mode)

    @classmethod
    def parse(cls, payload: bytes) -> LockMessage:
        """Decode the payload of a LOCK message.  Raises FormatError if it is not 48 bytes or has an invalid mode."""
        if len(payload) != LOCK_SIZE:
            raise FormatError(f"LOCK with {len(payload)} bytes of payload, expected {LOCK_SIZE}")
        first, second, third, fourth, zone, type, write_seq, old_mode, new_mode = _PAYLOAD.unpack(payload)
        key = _SORT_FORM.pack(zone, first, type, second, third, fourth)
        if (highest := max(old_mode, new_mode)) >= len(_MODES):
            raise FormatError(f"lock {Key.from_sort_bytes(key)}: {highest} is not a valid LockMode")
        return cls(key, _MODES[old_mode], _MODES[new_mode], write_seq)


def parse_recovered(payload: bytes) -> list[LockMessage]:
    """Decode the locks in a LOCK_RECOVER response; an empty list ends the report.  Raises FormatError."""
    return [LockMessage.parse(NetLock.build(raw)) for raw in parse_lock_recover(payload)]


def build_recovered(locks: Sequence[LockMessage]) -> bytes:
    """Encode a LOCK_RECOVER response with up to 22 locks."""
    return build_lock_recover([NetLock.parse(lock.build()) for lock in locks])


_READ = LockMode.READ
_WRITE = LockMode.WRITE


def serves(mode: LockMode, wanted: LockMode) -> bool:
    """Return True if a lock held in `mode` permits operations that need the mode `wanted`."""
    return mode == wanted or (mode == _WRITE and wanted == _READ)


def may_read(mode: LockMode) -> bool:
    """Return True if a lock in this mode permits reading and caching items."""
    return mode in (LockMode.READ, LockMode.WRITE)


def may_write(mode: LockMode) -> bool:
    """Return True if a lock in this mode permits changing items."""
    return mode in (LockMode.WRITE, LockMode.WRITE_ONLY)
