"""Sending and receiving of parcels, with which a lock moves without a commit (spec 07 §14)."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from scoutfs.client.volume.held_locks import ItemAccess
from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.client.volume.lock_client import Downgrade
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.transactions import Transactions
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode import Inode, decode_inode
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import NUMBER_MAX, key_fields, key_of
from scoutfs.files.store import inode_request
from scoutfs.files.versions import is_open
from scoutfs.format.block import FormatError
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.keys import FsType, InodeIndexType, Zone
from scoutfs.format.net import PARCEL_MAX
from scoutfs.format.parcels import UNCHANGED, build_parcel, parse_parcel
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import LockMessage
from scoutfs.locks.ranges import LOCK_GROUP

ITEMS_MAX = 256
"""Maximum number of items in a parcel for readers."""

ADOPTED_MAX = 48
"""Maximum number of items in a parcel for writers.  They join the receiver's transaction along with one operation."""

SEARCHED_MAX = 2048
"""Maximum number of uncommitted index items among which a node looks for those of a parcel."""

RECEIVED_MAX = 2 << 20
"""Bytes of received parcels above which a node returns the locks of the oldest ones."""

_INDEXES = key_of(Zone.INODE_INDEX, 0, 0, 0, 0, 0), key_of(Zone.INODE_INDEX, NUMBER_MAX, 255, 0, 0, 0)


class Parcels:
    """A node's part in the exchange of parcels.

    log_changes: makes all changes durable with the intent log; returns False if that takes a commit
    give_back: returns a lock to the server, unless it is in use
    """

    def __init__(
        self,
        access: ItemAccess,
        cache: ItemCache,
        mutex: MetadataMutex,
        transactions: Transactions,
        log_changes: Callable[[], Awaitable[bool]],
        give_back: Callable[[bytes], None],
        fmt_vers: int,
    ) -> None:
        self.sent = 0
        """Number of parcels that this node has sent."""
        self.read_only: set[bytes] = set()
        """Names of the locks whose grant for reading came with a parcel, which may still be uncommitted."""
        self._access = access
        self._cache = cache
        self._mutex = mutex
        self._transactions = transactions
        self._log_changes = log_changes
        self._give_back = give_back
        self._fmt_vers = fmt_vers
        self._commits_when_sent = -1
        self._sizes: dict[bytes, int] = {}
        """Bytes of the parcel under each lock, oldest first."""
        self._size = 0

    @property
    def owes_commit(self) -> bool:
        """True if this node has sent a parcel whose items are not committed yet."""
        return self._commits_when_sent == self._transactions.commits

    async def pack(self, downgrade: Downgrade, is_allowed: Callable[[], bool]) -> bytes:
        """Log the changes under a revoked inode lock, and return their parcel; return b"" if they need a commit.

        After a parcel, the caller has to send the response without a checkpoint, so that it precedes the commit.

        is_allowed: returns True while the server that has allowed a parcel is still this node's server
        """
        transactions = self._transactions
        transaction = transactions.current
        own = self._cache.dirty_between(downgrade.start, downgrade.end, ITEMS_MAX)
        if own is None or transaction is None or not transaction.log_blocks or transaction.space.has_moved:
            return b""
        items: Leaf | None = own
        if downgrade.new_mode == LockMode.NULL:
            items = None
            with suppress(ScoutfsError):  # a commit does not need to read the inodes
                items = await self._access.read((downgrade.start,), lambda cache: self._for_writers(cache, own))
        parcel = b"" if items is None else build_parcel(transaction.seq, items)
        if not parcel or len(parcel) > PARCEL_MAX or not await self._log_changes():
            return b""
        async with self._mutex.lock():
            if not (is_allowed() and transactions.is_open and transactions.current is transaction):
                return b""
            if self._cache.dirty_between(downgrade.start, downgrade.end, ITEMS_MAX) != own:
                return b""
            if downgrade.new_mode == LockMode.NULL:
                self._cache.pass_on(own)
                self.forget(downgrade.start)
            self._commits_when_sent = transactions.commits
            self.sent += 1
            return parcel

    def may_be_uncommitted(self, ino: int) -> bool:
        """Return True if this node may see changes of an inode that only the intent log of another node has."""
        start = inode_request(ino // LOCK_GROUP).start
        return start in self.read_only or self._cache.has_unadopted(start)

    def adopt(self, batch: WriteBatch, ino: int) -> InodeItem:
        """Make such changes this node's own, so that its next commit has them.  Must be run as an operation."""
        batch.when_applied(partial(self._cache.adopt, inode_request(ino // LOCK_GROUP).start))
        return batch.open(ino)

    def without_changes(self, start: bytes) -> bytes:
        """Return what replaces the parcel if a lock covers no uncommitted changes of this node."""
        return UNCHANGED if self._cache.has_unadopted(start) else b""

    def _for_writers(self, cache: ItemCache, own: Leaf) -> Leaf | None:
        """Return the items of a parcel for writers, or None unless they would be consistent in any node's commit."""
        inodes = {}
        for key, is_deletion, value in zip(own.keys, own.flags, own.values):
            _, ino, type, *_ = key_fields(key)
            if type != FsType.INODE or is_deletion or (committed := cache.committed_value(key)) is None:
                return None
            inodes[ino] = decode_inode(ino, value, self._fmt_vers)
            if not is_only_touched(decode_inode(ino, committed, self._fmt_vers), inodes[ino]):
                return None
        indexes = cache.dirty_between(*_INDEXES, SEARCHED_MAX)
        if indexes is None:
            return None
        rows = []
        for key, seq in zip(indexes.keys, indexes.seqs):
            _, _, type, major, ino, _ = key_fields(key)
            if (inode := inodes.get(ino)) is not None:
                # Go by the inode: since this node wrote the index item, another one may have deleted it.
                present = inode.meta_seq if type == InodeIndexType.META_SEQ else inode.data_seq
                rows.append((key, seq, int(major != present), b""))
        rows += zip(own.keys, own.seqs, own.flags, own.values)
        return Leaf(*zip(*rows)) if 0 < len(rows) <= ADOPTED_MAX else None

    def granted(self, lock: LockMessage, parcel: bytes) -> None:
        """Take the parcel of a grant, which may be empty, before any task uses the lock.  Raises FormatError."""
        start = lock.key
        self.read_only.discard(start)
        if not parcel:
            return
        items = parse_parcel(parcel)
        _check_keys(start, items)
        if lock.new_mode == LockMode.WRITE:
            self._cache.adopt_later(start, items)
        else:
            self.read_only.add(start)
        if lock.old_mode == LockMode.NULL:  # a reader that upgrades has the same items already
            self._cache.received(start, items)
            self._size += len(parcel) - self._sizes.pop(start, 0)
            self._sizes[start] = len(parcel)
        while self._size > RECEIVED_MAX:
            oldest = next(iter(self._sizes))
            self._size -= self._sizes.pop(oldest)
            self._give_back(oldest)

    def forget(self, start: bytes) -> None:
        """Drop all that is cached under a lock that is no longer readable.  The caller holds the mutex."""
        self._cache.forget(start)
        self.read_only.discard(start)
        self._size -= self._sizes.pop(start, 0)
        if start[0] == Zone.FS:
            self._transactions.data.forget_recent()


def is_only_touched(committed: Inode, inode: Inode) -> bool:
    """Return True if an inode differs from its committed state only as after reads, utimes(2), and writes in place."""
    # Not under an open version: fdatasync(2) would take the size for committed, and write no record.
    has_grown = inode.is_regular and inode.size > committed.size and not is_open(committed)
    return inode == committed._replace(
        atime=inode.atime,
        mtime=inode.mtime,
        ctime=inode.ctime,
        version=inode.version,
        meta_seq=inode.meta_seq,
        data_seq=inode.data_seq,
        data_version=inode.data_version if has_grown or is_open(committed) else committed.data_version,
        size=inode.size if has_grown else committed.size,
    )


def _check_keys(start: bytes, items: Leaf) -> None:
    """Raise FormatError unless all items belong to the inodes of a lock."""
    lock_zone, first, *_ = key_fields(start)
    for key in items.keys:
        zone, ino, type, _, indexed, fourth = key_fields(key)
        if zone == Zone.INODE_INDEX and type in InodeIndexType and not ino and not fourth:
            zone, ino = Zone.FS, indexed
        if not (zone == lock_zone == Zone.FS and first <= ino < first + LOCK_GROUP):
            raise FormatError(f"a parcel for lock {start.hex()} has the item {key.hex()}")
