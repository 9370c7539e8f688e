"""Lock modes and lock messages (spec 05 §2.1, §2.5).  Pure.

A lock's name is the first key that it covers, in its 27-byte sort form.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from scoutfs.format.block import FormatError, build
from scoutfs.format.keys import Key
from scoutfs.format.payloads import LockMode, NetLock, build_lock_recover, parse_lock_recover, parse_payload

NO_KEY = Key.ZEROS.sort_bytes
"""Smallest possible lock name, at which lock recovery starts."""


class LockMessage(NamedTuple):
    """Lock as it appears in a request, a grant, an invalidation or its response, or a recovery report."""

    key: bytes
    old_mode: LockMode
    new_mode: LockMode
    write_seq: int = 0

    def build(self) -> bytes:
        """Encode the 48-byte payload of a LOCK message."""
        return build(NetLock, self.fields(), "lock")

    def fields(self) -> dict[str, Any]:
        """Return the fields of a `scoutfs.format.payloads.NetLock`."""
        key = Key.from_sort_bytes(self.key)
        names = ("first", "second", "third", "fourth", "zone", "type")
        return {
            "key": {name: getattr(key, name) for name in names},
            "write_seq": self.write_seq,
            "old_mode": self.old_mode,
            "new_mode": self.new_mode,
            "garbage": bytes(6),
        }

    @classmethod
    def parse(cls, payload: bytes) -> LockMessage:
        """Decode the payload of a LOCK message.  Raises FormatError if it is not 48 bytes or has an invalid mode."""
        return cls._of(parse_payload(NetLock, payload, "LOCK"))

    @classmethod
    def _of(cls, raw: Any) -> LockMessage:
        key = Key(raw.key.zone, raw.key.first, raw.key.type, raw.key.second, raw.key.third, raw.key.fourth)
        try:
            return cls(key.sort_bytes, LockMode(raw.old_mode), LockMode(raw.new_mode), raw.write_seq)
        except ValueError as error:
            raise FormatError(f"lock {key}: {error}") from error


def parse_recovered(payload: bytes) -> list[LockMessage]:
    """Decode the locks in a LOCK_RECOVER response; an empty list ends the report.  Raises FormatError."""
    return [LockMessage._of(raw) for raw in parse_lock_recover(payload)]


def build_recovered(locks: Sequence[LockMessage]) -> bytes:
    """Encode a LOCK_RECOVER response with up to 22 locks."""
    return build_lock_recover([lock.fields() for lock in locks])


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
