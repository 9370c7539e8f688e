"""Interfaces for operations that change files: items, locks, data blocks and the open transaction (spec 04 §8, 05 §1).

An operation is a plain function `operation(batch, ...)` that takes no locks and never waits.  Its `WriteBatch`
(`scoutfs.files.batch`) buffers the changes and applies them together after the operation returns.  An operation that
raises an error has therefore changed nothing, and can be retried.  Locking builds on this.  The batch checks each lock
before it reads or changes the items under it.  If the lock is not held, it raises `LocksNeeded`, listing all locks
needed so far.  The caller runs this loop:

    wanted = the locks of the last such operation, or nothing
    while True:
        take the locks `wanted`, in lock order; hold the transaction
        try: return run_operation(context, now, operation, ...)
        except LocksNeeded as needed: wanted = needed.locks
        release the transaction and the locks (the node keeps their grants, so taking them again is cheap)

This loop replaces the retry loops of spec 05 §1.2, for example when a name now refers to a different inode, or when a
new transaction seq needs different index locks.  Other conditions are handled the same way: `CommitNeeded` when data
blocks run out, `TruncatePending` when a truncation must be completed first, `OfflineError` when data must be staged,
and the store's errors when items must be read first.  The caller resolves the condition and retries the operation.  An
operation that needs several transactions is split into steps, each of which returns what is left to do.
"""

import errno
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, IntEnum
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple, Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Caller
from scoutfs.files.items import NUMBER_MAX, key_of
from scoutfs.files.long_scans import Progress
from scoutfs.files.quota_index import RuleIndex
from scoutfs.files.quota_ledger import Account, Ledger, Usage
from scoutfs.files.quota_rules import Rule
from scoutfs.files.xattr.indexes import Total
from scoutfs.format.checksum import Buffer
from scoutfs.format.keys import ORPHAN_TYPE, RENAME_TYPE, InodeIndexType, Key, Zone
from scoutfs.format.payloads import LockMode
from scoutfs.format.srch import SearchEntry
from scoutfs.locks.ranges import LOCK_GROUP, LockRange, index_lock, lock_of
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.snapshot import Batch

if TYPE_CHECKING:
    from scoutfs.files.batch import ItemChange
    from scoutfs.files.inode_item import InodeItem


_READ = LockMode.READ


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
    """A lock and the mode in which it is needed.  Sorting requests puts them in lock order.

    `start` and `end` are the first and last key that the lock covers, in sort form.  `start` is also the lock's name.
    """

    kind: LockClass
    start: bytes
    end: bytes
    mode: LockMode


class LocksNeeded(ScoutfsError):
    """Signal that an operation needs more locks (EAGAIN).  The caller must take the sorted `locks` and retry."""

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
    """Error for creating an item that exists, or changing one that does not.  The volume is inconsistent (EIO)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class ItemStore(Protocol):
    """A node's item cache, as operations see it.  Keys are in sort form.

    Operations read only keys that are covered by a lock held for reading or writing.  On a cache miss, the store either
    reads the item from the volume or raises an error, after which the caller reads it and retries the operation.
    """

    blocks: BlockReader

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value of the item with `key`, or None if there is none."""

    def next(self, key: bytes, last: bytes = ...) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the first item from `key` to `last`, or None if there is none."""

    def items(self, first: bytes = ..., last: bytes = ...) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) of the items from `first` to `last`, in ascending order."""

    def batches(self, first: bytes = ..., last: bytes = ...) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in batches, none of them empty, in ascending order."""

    def apply(self, changes: list[ItemChange], write: Callable[[], None] | None) -> None:
        """Apply all changes or none.  Raises ItemConflict.

        changes: at most one for each key
        write: callback that writes the file data for these changes.  It is called after all checks and before the first
            change.  If it raises, nothing is changed.
        """


class CommitNeeded(ScoutfsError):
    """Signal that the caller must commit and retry the operation, for example to get more data blocks (ENOBUFS)."""

    def __init__(self) -> None:
        super().__init__("a commit is needed before more data blocks can be written", errno.ENOBUFS)


class GrantNeeded(ScoutfsError):
    """Free blocks are rationed, so the operation must ask for `blocks` and run again (spec 07 §3.14).

    Unlike NoSpace, this also undoes the part of a write that needed no new block, so that an append stays whole.
    """

    def __init__(self, blocks: int) -> None:
        super().__init__("free blocks are rationed", errno.ENOSPC)
        self.blocks = blocks


class VersionNotOpen(CommitNeeded):
    """Signal that an operation would overwrite committed data.

    The caller must open the file's data version (see `versions`), and then retry the operation.
    """

    def __init__(self, ino: int, caller: Caller | None) -> None:
        super().__init__()
        self.ino = ino
        self.caller = caller


class DataSpace(Protocol):
    """Allocator and contents of the data device, in blocks of 4 KiB (spec 04 §6.5)."""

    total_blocks: int
    """Size of the device in blocks."""
    wants_commit: bool
    """True if free space is low and a commit could make more available."""
    allowance: int | None
    """Blocks that each allocation of the current operation may take, while they are rationed; otherwise None."""
    spare: int
    """Blocks that it may take in all if `allowance` is 0.  Allocations count this down."""

    def allocate(self, count: int) -> tuple[int, int]:
        """Allocate up to `count` contiguous blocks, and return (first block, number allocated).

        Raises NoSpace if there are none, CommitNeeded if there will be some after a commit.
        """

    def allocate_for(self, ino: int, count: int, ahead: int) -> tuple[int, int]:
        """Allocate like `allocate`, so that a file stays contiguous if it grows by `ahead` blocks, including these."""

    def give_back(self, blkno: int, count: int) -> None:
        """Undo the allocation of blocks that were just allocated and never used."""

    def free(self, blkno: int, count: int) -> None:
        """Free blocks; they are not overwritten before the open transaction is committed."""

    def move(self, blkno: int, count: int) -> None:
        """Record that blocks now belong to another file, or have been marked unwritten.

        They must not be overwritten before the commit, because a crash would make their old contents visible again.
        """

    def is_moved(self, blkno: int, count: int) -> bool:
        """Return True if the open transaction has called `move` for any of these blocks."""

    def is_new(self, blkno: int, count: int) -> bool:
        """Return True if all these blocks were free at the last commit and the last record of the intent log."""

    def read(self, blkno: int, count: int) -> bytes:
        """Return the latest contents of blocks.  Raises DeviceError."""

    def write(self, blkno: int, data: Buffer) -> None:
        """Write whole blocks.  The caller must not modify `data` afterwards.  Raises DeviceError.

        The data reaches the device before the open transaction commits.
        """


class Transaction(Protocol):
    """A node's open transaction.  It is never committed while an operation is running."""

    seq: int
    """Sequence number of the transaction, which is used in the keys of the inode indexes."""
    low: bool
    """True if metadata space is so low that no items may be added (spec 04 §6.6)."""

    inodes: int
    """Net number of inodes created in this transaction (created minus deleted)."""

    period: object
    """Token for the changes since the last commit or record of the intent log, which the next one makes durable."""

    def may_overwrite(self, inode: InodeItem) -> bool:
        """Return True if a file may be overwritten in place, because no crash leaves its data version closed.

        Raises CommitNeeded if the version was opened but still has to be committed.
        """

    def add_search_entry(self, entry: SearchEntry) -> None:
        """Add an entry to the search log, which is used to find inodes by xattr name (spec 06 §8.1)."""


class Quotas(Protocol):
    """Quota cache; totals may be a few seconds old (spec 06 §9)."""

    no_rules: bool
    """True if the rules are cached and there are none."""
    ledger: Ledger
    """Accounts for the limits set by `scoutfs quota`, as of the last call to `remember`."""

    def rules(self) -> RuleIndex | None:
        """Return the rules that are not in the ledger, or None if they are not cached."""

    def remember(self, rules: Sequence[Rule]) -> None:
        """Cache the rules until the quota lock is revoked."""

    def forget(self) -> None:
        """Drop the cached rules, because they are about to change."""

    def total(self, name: tuple[int, int, int]) -> Total | None:
        """Return a committed total, or None if there is none."""

    def used(self, account: Account) -> Usage:
        """Return the usage of an account."""


class OperationContext(NamedTuple):
    """Everything that a node's operations need while a transaction is open."""

    store: ItemStore
    locks: Locks
    transaction: Transaction
    space: DataSpace
    quotas: Quotas
    fmt_vers: int
    progress: Progress | None = None
    """State that long scans keep between the attempts of one operation; None if operations share the context."""


@lru_cache(maxsize=4096)
def inode_request(group: int, mode: LockMode = LockMode.WRITE) -> LockRequest:
    """Return the request for the lock of an inode group; `group` is the inode number // LOCK_GROUP."""
    first = group * LOCK_GROUP
    end = key_of(Zone.FS, first + LOCK_GROUP - 1, 255, NUMBER_MAX, NUMBER_MAX, 255)
    return LockRequest(LockClass.INODES, key_of(Zone.FS, first, 0, 0, 0, 0), end, mode)


def read_lock(ino: int) -> LockRequest:
    """Return the request for a read lock on the group of an inode."""
    return inode_request(ino // LOCK_GROUP, _READ)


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
"""Lock held to give a directory another parent.  Without it, two concurrent renames could create a loop."""
ORPHAN_LOCK = _of_zone(LockClass.ORPHANS, Key(Zone.ORPHAN, 0, ORPHAN_TYPE), LockMode.WRITE_ONLY)
QUOTA_READ_LOCK = _of_zone(LockClass.QUOTA, Key(Zone.QUOTA), LockMode.READ)
QUOTA_LOCK = _of_zone(LockClass.QUOTA, Key(Zone.QUOTA), LockMode.WRITE)
TOTALS_LOCK = _of_zone(LockClass.TOTALS, Key(Zone.XATTR_TOTL), LockMode.WRITE_ONLY)
XATTR_INDEX_LOCK = _of_zone(LockClass.XATTR_INDEX, Key(Zone.XATTR_INDX), LockMode.WRITE_ONLY)
