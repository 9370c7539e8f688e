"""The locks that protect the changes in an intent log, even if some records are damaged (spec 07 §13.6).  Pure."""

from functools import lru_cache

from scoutfs.format.intent_log import LOCK_SIZE, EarlierLocks, ParsedLog, Record
from scoutfs.format.keys import SORT_SIZE, Key, Zone
from scoutfs.locks.ranges import lock_of

NAMES_MAX = 128
"""Maximum number of earlier locks in a record.  A typical record then still fits in one page."""

_EXCLUSIVE_ZONES = (Zone.FS, Zone.QUOTA)
"""Zones whose items are changed under WRITE locks.  Our nodes lock the others only in the shared mode WRITE_ONLY."""


class RecentLocks:
    """The locks of the latest records in a log that is being written."""

    def __init__(self) -> None:
        self._last_use: dict[bytes, int] = {}
        """By lock name, the number of the last record that has items under it; oldest first."""
        self._first = 0
        """Number of the oldest record from which on no lock has been forgotten."""

    def add(self, number: int, record: Record) -> Record:
        """Remember the locks of record `number`, and return the record with the locks of its predecessors."""
        earlier = EarlierLocks(number - self._first, tuple(self._last_use))
        for name in sorted(_locks_of(record)):
            self._last_use.pop(name, None)
            self._last_use[name] = number
        while len(self._last_use) > NAMES_MAX:
            self._first = self._last_use.pop(next(iter(self._last_use))) + 1
        return record._replace(earlier=earlier)


def logged_locks(log: ParsedLog) -> frozenset[bytes] | None:
    """Return the names of the exclusive locks under which a log has changed items, or None if they are unknown."""
    if log.end is None:
        return None
    names: set[bytes] = set()
    expected = 0
    for number, record in (*enumerate(log.records), *log.later):
        if number - record.earlier.records > expected:
            return None
        names.update(_locks_of(record), record.earlier.names)
        expected = number + 1
    return frozenset(names)


def _locks_of(record: Record) -> set[bytes]:
    return {_name(key[:LOCK_SIZE]) for key in record.items.keys if key[0] in _EXCLUSIVE_ZONES}


@lru_cache(maxsize=256)
def _name(prefix: bytes) -> bytes:
    lock = lock_of(Key.from_sort_bytes(prefix.ljust(SORT_SIZE, b"\0")))
    assert lock is not None
    return lock.start.sort_bytes
