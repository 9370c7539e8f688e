"""Interfaces for operations that change files: items, locks, data blocks and the open transaction (spec 04 §8, 05 §1).

An operation is a plain function `operation(batch, ...)`: it takes no locks and never waits.  Its `WriteBatch`
(`scoutfs.files.batch`) buffers the changes, and applies them together after the operation has returned.  So an
operation that raises an error has changed nothing, and can be retried.  This is how an operation gets its locks: the
batch checks each lock before it reads or changes items under the lock.  If the lock is not held, it raises
`LocksNeeded` with all locks that were needed so far.  The caller is a loop:

    wanted = the locks of the last such operation, or nothing
    while True:
        take the locks `wanted`, in lock order; hold the transaction
        try: return run_operation(context, now, operation, ...)
        except LocksNeeded as needed: wanted = needed.locks
        release the transaction and the locks (the mount keeps their grants, so taking them again is cheap)

This loop replaces those of spec 05 §1.2, for example when a name leads to another inode than before, or when a new
transaction seq selects other index locks.  Other conditions use the same way: `CommitNeeded` when data blocks run out,
`TruncatePending` when a truncation must be completed first, `OfflineError` when data must be staged, and errors of the
store when items must be read first.  The caller resolves the condition, and retries the operation.  An operation that
needs several transactions is split into steps; each step returns what is left to do.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, IntEnum
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple, Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Caller
from scoutfs.files.quota_ledger import Account, Ledger, Usage
from scoutfs.files.quota_rules import Rule
from scoutfs.files.xattr.indexes import Total
from scoutfs.format.checksum import Buffer
from scoutfs.format.keys import ORPHAN_TYPE, RENAME_TYPE, InodeIndexType, Key, Zone
from scoutfs.format.payloads import LockMode
from scoutfs.format.srch import SearchEntry
from scoutfs.locks.ranges import LOCK_GROUP, LockRange, index_lock, inode_lock, lock_of
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.snapshot import Batch

if TYPE_CHECKING:
    from scoutfs.files.batch import ItemChange
    from scoutfs.files.inode_item import InodeItem


class LockClass(IntEnum):
    """Classes of locks, in lock order (spec 05 §1.2)."""

    RENAME = 0
    INODES = 1
    QUOTA = 2
    ORPHANS = 3
    TOTALS = 4
    XATTR_INDEX = 5
    INODE_INDEX = 6


class LockRequest(NamedTuple):
    """Lock and the mode in which it is needed; sorted requests are in lock order.

    `start` and `end` are the sort forms of the first and the last key under the lock; `start` is its name.
    """

    kind: LockClass
    start: bytes
    end: bytes
    mode: LockMode


class LocksNeeded(ScoutfsError):
    """An operation needs locks that are not held: retry it under `locks`, which are sorted (EAGAIN)."""

    def __init__(self, locks: Sequence[LockRequest]) -> None:
        self.locks = tuple(sorted(locks))
        super().__init__(f"{len(self.locks)} locks are needed", errno.EAGAIN)


class Locks(Protocol):
    """Locks under which an operation runs."""

    def holds(self, request: LockRequest) -> bool:
        """Return True if the lock is held in the requested mode; WRITE includes READ."""


class ChangeKind(Enum):
    """Types of item changes; the names and conditions are those of the item cache in spec 04 §8."""

    CREATE = "create"
    UPDATE = "update"
    DELETE = "delete"
    CREATE_FORCE = "create_force"
    DELETE_FORCE = "delete_force"
    DELTA = "delta"


class ItemConflict(ScoutfsError):
    """CREATE found an item, or UPDATE or DELETE found none: the volume is inconsistent (EIO)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class ItemStore(Protocol):
    """Item cache of a mount, as operations see it.  Keys are sort forms.

    Operations read only keys under locks that `Locks` holds for reading or writing.  If an item must be read from the
    volume, the store either reads it, or raises an error; then the caller reads it and retries the operation.
    """

    blocks: BlockReader

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value of the item with `key`, None if there is none."""

    def next(self, key: bytes, last: bytes = ...) -> tuple[bytes, bytes] | None:
        """Return key and value of the first item from `key` to `last`, None if there is none."""

    def items(self, first: bytes = ..., last: bytes = ...) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) of the items from `first` to `last`, ascending."""

    def batches(self, first: bytes = ..., last: bytes = ...) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in batches, none of them empty, ascending."""

    def apply(self, changes: list[ItemChange], write: Callable[[], None] | None) -> None:
        """Apply all changes or none.  Raises ItemConflict.

        changes: changes with different keys
        write: writes the data that the changes refer to; called after all checks and before the first change.  If it
            raises, nothing is changed.
        """


class CommitNeeded(ScoutfsError):
    """An operation needs a new transaction, for example for more data blocks: commit, then retry it (ENOBUFS)."""

    def __init__(self) -> None:
        super().__init__("a commit is needed before more data blocks can be written", errno.ENOBUFS)


class VersionNotOpen(CommitNeeded):
    """An operation of `caller` would overwrite committed data: open the version of the file, then retry it."""

    def __init__(self, ino: int, caller: Caller | None) -> None:
        super().__init__()
        self.ino, self.caller = ino, caller


class DataSpace(Protocol):
    """Allocator and contents of the data device, in blocks of 4 KiB (spec 04 §6.5)."""

    total_blocks: int
    """Size of the device in blocks."""
    wants_commit: bool
    """True if free space is low and the next transaction can bring more."""

    def allocate(self, count: int) -> tuple[int, int]:
        """Return the first of at most `count` consecutive free blocks, and their number.

        Raises NoSpace if there are none, CommitNeeded if there will be some after a commit.
        """

    def give_back(self, blkno: int, count: int) -> None:
        """Return blocks to the free space that were just allocated and not used."""

    def free(self, blkno: int, count: int) -> None:
        """Free blocks; they are not overwritten before the open transaction is committed."""

    def move(self, blkno: int, count: int) -> None:
        """Record that blocks now belong to another file, or count as unwritten.

        Until the commit, a crash brings their old contents back; so they must not be overwritten.
        """

    def is_moved(self, blkno: int, count: int) -> bool:
        """Return True if the open transaction has called `move` for any of these blocks."""

    def is_new(self, blkno: int, count: int) -> bool:
        """Return True if all these blocks were free at the start of the open transaction."""

    def read(self, blkno: int, count: int) -> bytes:
        """Return the latest contents of blocks.  Raises DeviceError."""

    def write(self, blkno: int, data: Buffer) -> None:
        """Write whole blocks; `data` must not change any more.  Raises DeviceError.

        They are on the device before the open transaction is committed.
        """


class Transaction(Protocol):
    """Open transaction; it cannot end while an operation runs."""

    seq: int
    """Sequence number; part of the keys in the inode indexes."""
    low: bool
    """True if metadata blocks are so low that no items may be added (spec 04 §6.6)."""

    inodes: int
    """Number of created inodes minus number of deleted ones."""

    def may_overwrite(self, inode: InodeItem) -> bool:
        """Return True if this mount has committed an open version of the file.  Raises CommitNeeded if that is due."""

    def add_search_entry(self, entry: SearchEntry) -> None:
        """Log an entry for the search of attributes by name (spec 06 §8.1)."""


class Quotas(Protocol):
    """Quota cache; totals may be a few seconds old (spec 06 §9)."""

    no_rules: bool
    """True if the rules are cached and there are none."""
    ledger: Ledger
    """Limits of `scoutfs quota`, as of the last `remember`."""

    def rules(self) -> Sequence[Rule] | None:
        """Return the rules that are not in the ledger, None if they are not cached."""

    def remember(self, rules: Sequence[Rule]) -> None:
        """Cache the rules until the quota lock is revoked."""

    def forget(self) -> None:
        """Drop the cached rules before they change."""

    def total(self, name: tuple[int, int, int]) -> Total | None:
        """Return a committed total, None if there is none."""

    def used(self, account: Account) -> Usage:
        """Return the usage of an account."""


class OperationContext(NamedTuple):
    """Environment of the operations of a mount while a transaction is open."""

    store: ItemStore
    locks: Locks
    transaction: Transaction
    space: DataSpace
    quotas: Quotas
    fmt_vers: int


@lru_cache(maxsize=4096)
def inode_request(group: int, mode: LockMode = LockMode.WRITE) -> LockRequest:
    """Return the request for the lock of an inode group; `group` is the inode number // LOCK_GROUP."""
    return _request(LockClass.INODES, inode_lock(group * LOCK_GROUP), mode)


@lru_cache(maxsize=64)
def index_request(type: InodeIndexType, group: int) -> LockRequest:
    """Return the request for writing items of an inode index; `group` is the transaction seq // LOCK_GROUP."""
    return _request(LockClass.INODE_INDEX, index_lock(type, group * LOCK_GROUP), LockMode.WRITE_ONLY)


def _request(kind: LockClass, lock: LockRange, mode: LockMode) -> LockRequest:
    return LockRequest(kind, lock.start.sort_bytes, lock.end.sort_bytes, mode)


def _of_zone(kind: LockClass, key: Key, mode: LockMode) -> LockRequest:
    found = lock_of(key)
    assert found is not None
    return _request(kind, found, mode)


_RENAME = Key(Zone.LOCK, 0, RENAME_TYPE)
RENAME_LOCK = _request(LockClass.RENAME, LockRange(_RENAME, _RENAME), LockMode.WRITE)
"""Held by a rename between directories: two concurrent renames could create a directory loop."""
ORPHAN_LOCK = _of_zone(LockClass.ORPHANS, Key(Zone.ORPHAN, 0, ORPHAN_TYPE), LockMode.WRITE_ONLY)
QUOTA_READ_LOCK = _of_zone(LockClass.QUOTA, Key(Zone.QUOTA), LockMode.READ)
QUOTA_LOCK = _of_zone(LockClass.QUOTA, Key(Zone.QUOTA), LockMode.WRITE)
TOTALS_LOCK = _of_zone(LockClass.TOTALS, Key(Zone.XATTR_TOTL), LockMode.WRITE_ONLY)
XATTR_INDEX_LOCK = _of_zone(LockClass.XATTR_INDEX, Key(Zone.XATTR_INDX), LockMode.WRITE_ONLY)
