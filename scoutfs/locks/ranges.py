"""Key ranges that cluster locks protect (spec 04 §7.4, spec 06 §1.2).

The bloom filters of log trees contain the first keys of these ranges.
"""

from typing import NamedTuple

from scoutfs.format.keys import ORPHAN_TYPE, InodeIndexType, Key, Zone

LOCK_GROUP = 1024
"""Number of inodes, or of major values in an inode index, that one lock covers."""

_MASK = LOCK_GROUP - 1
_MAX = Key.ONES.first
_WHOLE_ZONES = (Zone.QUOTA, Zone.XATTR_TOTL, Zone.XATTR_INDX)


class LockRange(NamedTuple):
    """Range of keys that one lock covers, from `start` to `end` inclusive."""

    start: Key
    end: Key


def inode_lock(ino: int) -> LockRange:
    """Return the range of the lock that covers an inode's items.  It is shared by a group of 1024 inodes."""
    return LockRange(Key(Zone.FS, ino & ~_MASK), Key(Zone.FS, ino | _MASK, 255, _MAX, _MAX, 255))


def index_lock(type: InodeIndexType, major: int) -> LockRange:
    """Return the range of the lock that covers an inode index item.  It is shared by 1024 major values."""
    start = Key(Zone.INODE_INDEX, 0, type, major & ~_MASK)
    return LockRange(start, Key(Zone.INODE_INDEX, 0, type, major | _MASK, _MAX))


def lock_of(key: Key) -> LockRange | None:
    """Return the range of the lock that covers `key`, or None if the key is invalid."""
    if key.zone == Zone.FS:
        return inode_lock(key.first)
    if key.zone == Zone.INODE_INDEX and key.type in tuple(InodeIndexType):
        found = index_lock(InodeIndexType(key.type), key.second)
    elif key.zone == Zone.ORPHAN:
        found = LockRange(Key(Zone.ORPHAN, 0, ORPHAN_TYPE), Key(Zone.ORPHAN, 0, ORPHAN_TYPE, _MAX))
    elif key.zone in _WHOLE_ZONES:
        found = LockRange(Key(key.zone), Key(key.zone, _MAX, 255, _MAX, _MAX, 255))
    else:
        return None
    return found if found.start <= key <= found.end else None


def bloom_key(first: Key, last: Key) -> bytes | None:
    """Return the key, in on-disk form, to look up in a bloom filter for the items from `first` to `last`.

    Returns None if no single lock covers the range, in which case bloom filters cannot be used.
    """
    lock = lock_of(first)
    if lock is None or last > lock.end:
        return None
    return lock.start.build()
