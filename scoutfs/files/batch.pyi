"""Write batch of one operation: applied as a whole when the operation has succeeded (spec 06 §2.2)."""

from collections.abc import Callable, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from scoutfs.files.inode_item import InodeItem
from scoutfs.files.store import ChangeKind, DataSpace, LockRequest, OperationContext, Quotas, Transaction
from scoutfs.format.checksum import Buffer
from scoutfs.format.srch import SearchEntry
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.snapshot import Batch

_P = ParamSpec("_P")
_Result = TypeVar("_Result")

class ItemChange:
    """Change of one item.

    value: new value; empty for deletions, the summand for a DELTA
    lock: name of the lock that covers the item
    primary: for an item under a WRITE_ONLY lock, name of the WRITE lock of the inode that it belongs to.  The seq of
        the item is at least the write_seq of both locks.
    """

    kind: ChangeKind
    key: bytes
    value: bytes
    lock: bytes
    primary: bytes | None

    def __init__(self, kind: ChangeKind, key: bytes, value: bytes, lock: bytes, primary: bytes | None) -> None: ...

def item_key(ino: int, type: int, second: int, third: int) -> bytes:
    """Return a key as `fs_key` does, for compiled callers."""

def run_operation(
    context: OperationContext,
    now: int,
    operation: Callable[Concatenate[WriteBatch, _P], _Result],
    /,
    *a: _P.args,
    **k: _P.kwargs,
) -> _Result:
    """Run an operation and apply its write batch; if anything raises, the volume is unchanged."""

class WriteBatch:
    """Changes of one operation, buffered until the operation has succeeded.

    Reads as `scoutfs.files.items.Items` what the volume would hold after the batch, except for the items of inodes.
    Locks for reading are checked at once, those for changes by `apply`.

    now: time of the operation in nanoseconds since the epoch
    seq: that of the transaction
    """

    now: int
    seq: int
    fmt_vers: int
    blocks: BlockReader
    transaction: Transaction
    space: DataSpace
    quotas: Quotas

    def __init__(self, context: OperationContext, now: int) -> None: ...
    def run(self, operation: Callable[..., _Result], a: tuple[Any, ...], k: dict[str, Any]) -> _Result:
        """Do as `run_operation` does; a batch runs only once."""

    def apply(self) -> None:
        """Write the data, then change all items.  Raises LocksNeeded, and as `ItemStore.apply`; nothing has changed."""

    def discard(self) -> None:
        """Return the allocated blocks."""

    def need(self, request: LockRequest) -> None:
        """Check that a lock is held.  Raises LocksNeeded with all locks that were needed so far."""

    def need_space(self) -> None:
        """Check that items may be added.  Raises NoSpace; called by operations that need more space than they free."""

    def will_open(self, ino: int) -> None:
        """Add the lock of an inode to the next check, so that missing locks are requested together."""

    def open(self, ino: int) -> InodeItem:
        """Return an inode, the same object each time.  Raises NotFound, LocksNeeded, and the errors of reading."""

    def set(self, inode: InodeItem) -> None:
        """Give an opened inode the seq of the transaction, and have it written as it is when the operation ends."""

    def add_inode(self, inode: InodeItem) -> None:
        """Do as `set` does for a new inode; its number must never have been in use."""

    def delete_inode(self, inode: InodeItem) -> None:
        """Delete the item of an opened inode and its index items."""

    @property
    def deleted_inodes(self) -> int:
        """Number of inodes that `delete_inode` has deleted."""

    def set_orphan(self, ino: int, orphan: bool) -> None:
        """Create or delete the orphan item of an inode, which marks it as unlinked."""

    def create(self, key: bytes, value: bytes) -> None:
        """Create an item of an inode; none must exist with this key."""

    def update(self, key: bytes, value: bytes) -> None:
        """Replace the value of an existing item of an inode."""

    def delete(self, key: bytes) -> None:
        """Delete an existing item of an inode."""

    def create_under(self, lock: LockRequest, key: bytes, value: bytes) -> None:
        """Create an item under another WRITE lock than that of an inode; none must exist with this key."""

    def delete_under(self, lock: LockRequest, key: bytes) -> None:
        """Delete an existing item under another WRITE lock than that of an inode."""

    def set_indx(self, ino: int, key: bytes, *, there: bool) -> None:
        """Create or delete an indx item of an inode, whether or not it exists."""

    def add_total(self, name: tuple[int, int, int], total: int, count: int) -> None:
        """Add to a total of attributes (spec 06 §8.4)."""

    def when_applied(self, step: Callable[[], object]) -> None:
        """Call a function after the changes have been applied; never if they are discarded."""

    def add_search_entry(self, entry: SearchEntry) -> None:
        """Log an entry for the search of attributes by name."""

    def allocate(self, count: int) -> tuple[int, int]:
        """Return the first of at most `count` consecutive blocks of the data device, and their number."""

    def free(self, blkno: int, count: int) -> None:
        """Free blocks of the data device."""

    def move(self, blkno: int, count: int) -> None:
        """Record that blocks of the data device now belong to another file."""

    def write(self, blkno: int, data: Buffer) -> None:
        """Write whole blocks of the data device; `data` must not change any more.

        Raises CommitNeeded if the blocks belonged to another file before the open transaction: until it is committed,
        a crash gives them back to that file.
        """

    def lookup(self, key: bytes) -> bytes | None: ...
    def next(self, key: bytes, last: bytes = ...) -> tuple[bytes, bytes] | None: ...
    def items(self, first: bytes = ..., last: bytes = ...) -> Iterator[tuple[bytes, bytes]]: ...
    def batches(self, first: bytes = ..., last: bytes = ...) -> Iterator[Batch]: ...
