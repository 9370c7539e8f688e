"""The write batch, which buffers an operation's changes and applies them atomically on success (spec 06 §2.2)."""

from collections.abc import Callable, Iterator
from typing import Any, Concatenate

from scoutfs.files.inode_item import InodeItem
from scoutfs.files.long_scans import Progress
from scoutfs.files.store import ChangeKind, DataSpace, LockRequest, OperationContext, Quotas, Transaction
from scoutfs.format.checksum import Buffer
from scoutfs.format.srch import SearchEntry
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.snapshot import Batch

class ItemChange:
    """Pending change to one item.

    value: new value; empty for a deletion, and the amount to add for a DELTA
    lock: name of the lock that covers the item
    primary: for an item under a WRITE_ONLY lock, the name of the WRITE lock on the inode that it belongs to.  The
        item's seq will be at least the write_seq of both locks.
    """

    kind: ChangeKind
    key: bytes
    value: bytes
    lock: bytes
    primary: bytes | None

    def __init__(self, kind: ChangeKind, key: bytes, value: bytes, lock: bytes, primary: bytes | None) -> None: ...

def item_key(ino: int, type: int, second: int, third: int) -> bytes:
    """Return the key of an inode's item.  This is a faster `fs_key` for compiled callers."""

def run_operation[**P, Result](
    context: OperationContext,
    now: int,
    operation: Callable[Concatenate[WriteBatch, P], Result],
    /,
    *a: P.args,
    **k: P.kwargs,
) -> Result:
    """Run an operation and apply its write batch; if anything raises, the volume is unchanged."""

class WriteBatch:
    """Changes of one operation, buffered until the operation has succeeded.

    The batch implements `scoutfs.files.items.Items`.  Reads see its pending changes, except those to inode items.
    Locks needed for reading are checked immediately; locks needed for changes are checked by `apply`.

    now: time of the operation in nanoseconds since the epoch
    seq: sequence number of the open transaction
    """

    context: OperationContext
    now: int
    seq: int
    fmt_vers: int
    blocks: BlockReader
    transaction: Transaction
    space: DataSpace
    quotas: Quotas
    progress: Progress

    def __init__(self, context: OperationContext, now: int) -> None: ...
    def run[Result](self, operation: Callable[..., Result], a: tuple[Any, ...], k: dict[str, Any]) -> Result:
        """Run an operation and apply its changes, like `run_operation`.  A batch can be run only once."""

    def apply(self) -> None:
        """Write the file data, then apply all item changes.

        Raises LocksNeeded and the errors of `ItemStore.apply`, in which case nothing has changed.
        """

    def discard(self) -> None:
        """Abandon the batch, and give the blocks that it allocated back to the allocator."""

    def restart(self) -> None:
        """Discard all changes so far, so that the operation can begin again in another way."""

    def need(self, request: LockRequest) -> None:
        """Check that a lock is held.  Raises LocksNeeded, listing all locks that the operation has needed so far."""

    def need_space(self) -> None:
        """Raise NoSpace if metadata space is low.  Operations call this if they use more space than they free."""

    def will_open(self, ino: int) -> None:
        """Declare that an inode will be opened, so that its lock is requested together with other missing locks."""

    def open(self, ino: int) -> InodeItem:
        """Return a mutable inode, the same object on every call.  Raises NotFound, LocksNeeded, and read errors."""

    def set(self, inode: InodeItem) -> None:
        """Mark an opened inode dirty and update its meta_seq.  Its state at the end of the operation is written."""

    def add_inode(self, inode: InodeItem) -> None:
        """Add a new inode and mark it dirty.  Its number must never have been used before."""

    def delete_inode(self, inode: InodeItem) -> None:
        """Delete the item of an opened inode and its index items."""

    @property
    def deleted_inodes(self) -> int:
        """Number of inodes deleted in this batch."""

    def set_orphan(self, ino: int, orphan: bool) -> None:
        """Create or delete the orphan item of an inode, which marks it as unlinked."""

    def create(self, key: bytes, value: bytes) -> None:
        """Create an item that belongs to an inode.  The key must not exist yet."""

    def update(self, key: bytes, value: bytes) -> None:
        """Replace the value of an existing item of an inode."""

    def delete(self, key: bytes) -> None:
        """Delete an existing item of an inode."""

    def create_under(self, lock: LockRequest, key: bytes, value: bytes) -> None:
        """Create an item under the given WRITE lock instead of an inode lock.  The key must not exist yet."""

    def delete_under(self, lock: LockRequest, key: bytes) -> None:
        """Delete an existing item under the given WRITE lock instead of an inode lock."""

    def set_indx(self, ino: int, key: bytes, *, there: bool) -> None:
        """Create (if `there`) or delete an inode's xattr index item, regardless of whether it already exists."""

    def add_total(self, name: tuple[int, int, int], total: int, count: int) -> None:
        """Add deltas to the sum and the count of an xattr total (spec 06 §8.4)."""

    def when_applied(self, step: Callable[[], object]) -> None:
        """Register a callback to run after the batch is applied.  It does not run if the batch is discarded."""

    def add_search_entry(self, entry: SearchEntry) -> None:
        """Add an entry to the search log, which is used to find inodes by xattr name."""

    def allocate(self, count: int) -> tuple[int, int]:
        """Allocate up to `count` contiguous data blocks, and return (first block, number allocated)."""

    def allocate_for(self, ino: int, count: int, ahead: int) -> tuple[int, int]:
        """Allocate data blocks for a growing file; see `DataSpace.allocate_for`."""

    def free(self, blkno: int, count: int) -> None:
        """Free data blocks once the batch is applied."""

    def move(self, blkno: int, count: int) -> None:
        """Record that blocks of the data device now belong to another file."""

    def write(self, blkno: int, data: Buffer) -> None:
        """Queue a write of whole data blocks.  The caller must not modify `data` afterwards.

        Raises CommitNeeded if the open transaction moved the blocks from another file, because a crash before the
        commit would give them back to that file.
        """

    def lookup(self, key: bytes) -> bytes | None: ...
    def next(self, key: bytes, last: bytes = ...) -> tuple[bytes, bytes] | None: ...
    def items(self, first: bytes = ..., last: bytes = ...) -> Iterator[tuple[bytes, bytes]]: ...
    def batches(self, first: bytes = ..., last: bytes = ...) -> Iterator[Batch]: ...
