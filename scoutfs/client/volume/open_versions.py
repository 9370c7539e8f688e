"""Data versions that this node has opened in order to overwrite blocks in place.

See docs/internals/design.md#data-versions.
"""

import stat
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from operator import attrgetter

from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.files import versions
from scoutfs.files.attributes import written_by
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import fs_key, key_fields
from scoutfs.files.store import CommitNeeded, VersionNotOpen, inode_request
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.inode import InodeFlag
from scoutfs.format.keys import FsType, Zone
from scoutfs.locks.ranges import LOCK_GROUP

_DURABLE = attrgetter("size", "mode", "uid", "gid", "flags")
"""Inode fields that determine which bytes can be read, and by whom.  If one changes, fdatasync has to commit."""


@dataclass
class _Opened:
    """State of an open data version that this node uses."""

    grant: int
    """Sequence number of the lock grant under which this node opened or adopted the version."""
    seq: int
    """Seq of the transaction that opened the version, or 0 if it was already committed when it was adopted."""
    used_in: int = 0
    """Seq of the last transaction that overwrote blocks, or 0 if none has."""
    committed: tuple[int, ...] | None = None
    """Values of the file's `_DURABLE` fields at the start of transaction `used_in`, or None if they are unknown."""
    is_idle: bool = False
    """True if no block has been overwritten since the last call to `OpenVersions.idle`."""
    spared_in: set[int] = field(default_factory=set)
    """Seqs of the transactions in which `close` was called before the version's first overwrite."""


class OpenVersions:
    """Table of open data versions, by inode number.  Methods that take a `batch` must be run as operations.

    write_seq: returns the sequence number of a lock's current grant, given the lock's name
    may_adopt: returns True while the server shares OPEN_VERSIONS, so that no node reports a version that is open
    """

    def __init__(self, cache: ItemCache, write_seq: Callable[[bytes], int], may_adopt: Callable[[], bool]) -> None:
        self._cache = cache
        self._write_seq = write_seq
        self._may_adopt = may_adopt
        self._opened: dict[int, _Opened] = {}
        self._logged_as_is: set[bytes] = set()
        """Keys of the new inodes that `for_record` has left unchanged in at least one record."""

    def may_overwrite(self, inode: InodeItem) -> bool:
        """Return True if a file's blocks may be overwritten in place, because no crash leaves its version closed.

        Raises CommitNeeded if the opening is not committed yet.  Implements `files.store.Transaction.may_overwrite`.
        """
        if not versions.is_open(inode):
            key = fs_key(inode.ino, FsType.INODE)
            return key in self._cache.new_inodes and key not in self._logged_as_is
        opened = self._opened.get(inode.ino)
        seq = self._cache.transaction_seq
        grant = self._grant(inode.ino)
        if opened is None or opened.grant != grant:
            # The version is from an earlier grant, and the kernel module may have reported it to an archiver since.
            # And only a clean inode proves that the version is also open on disk, or an overwrite in this transaction,
            # after which the lock has moved without a commit.
            was_used = opened is not None and opened.grant >= 0 and opened.used_in == seq
            if not self._may_adopt() or (self._cache.is_inode_dirty(inode.ino) and not was_used):
                return False
            opened = _Opened(grant, 0)
            self._opened[inode.ino] = opened
        if opened.seq == seq:
            raise CommitNeeded
        if opened.used_in != seq:
            opened.used_in = seq
            opened.committed = None if self._cache.is_inode_dirty(inode.ino) else _DURABLE(inode)
        opened.is_idle = False
        return True

    def open(self, batch: WriteBatch, needed: VersionNotOpen) -> int:
        """Open a new data version for a file, and strip the file's set-id bits and capabilities as a write does.

        Returns the transaction seq, which the caller passes to `opened`.
        """
        inode = batch.open(needed.ino)
        earlier = self._opened.get(needed.ino)
        if earlier is not None:
            earlier.grant = -1  # matches no grant, so the earlier version can no longer be used
        if needed.caller is not None:
            written_by(batch, inode, needed.caller)
        versions.begin_open(inode)
        inode.data_seq = batch.seq
        batch.set(inode)
        return batch.seq

    def opened(self, ino: int, seq: int) -> None:
        """Record that `open` has succeeded.  The caller must still hold the inode's lock."""
        self._opened[ino] = _Opened(self._grant(ino), seq)

    def close(self, batch: WriteBatch, ino: int) -> InodeItem:
        """Close a file's data version if it is open, and return the inode."""
        inode = batch.open(ino)
        if versions.is_open(inode):
            # A writer opens a version, waits for the commit, and only then overwrites.  If readers kept closing the
            # version in between, the writer would starve.  So let it have the next transaction.
            opened = self._opened.get(ino)
            if opened is not None and not opened.used_in:
                opened.spared_in.add(batch.seq)
                if len(opened.spared_in) <= 2:
                    raise CommitNeeded
            versions.close(inode)
            inode.data_seq = batch.seq  # a crash may have lost the `data_seq` of the last overwrite
            batch.set(inode)
        return inode

    def is_only_overwritten(self, ino: int, fmt_vers: int) -> bool:
        """Return True if a file's only uncommitted changes are in-place overwrites, so fdatasync needs no commit."""
        opened = self._opened.get(ino)
        cache = self._cache
        if opened is None or opened.used_in != cache.transaction_seq or not cache.is_only_inode_item_dirty(ino):
            return False
        inode = read_inode_item(cache, ino, fmt_vers)
        return inode is not None and _DURABLE(inode) == opened.committed

    def for_record(self, items: Leaf, fmt_vers: int) -> Leaf:
        """Return the items for a record of the intent log, with open versions for plain new files (spec 07 §13.4).

        No commit shows such a file, so nobody knows its version, and it can be overwritten without a commit.  SQLite
        does that to its journal in each transaction.
        """
        new_inodes = self._cache.new_inodes
        self._logged_as_is &= new_inodes
        values = list(items.values)
        for at, key in enumerate(items.keys):
            inode = read_inode_item(self._cache, key_fields(key)[1], fmt_vers) if key in new_inodes else None
            if inode is None or not inode.is_regular:
                continue
            if _is_plain(inode):
                inode.flags |= InodeFlag.OPEN_VERSION
                values[at] = inode.encode(fmt_vers)
            else:
                self._logged_as_is.add(key)  # until the commit, because a replay may end at any record
        return Leaf(items.keys, items.seqs, items.flags, values)

    def logged(self, keys: Iterable[bytes], fmt_vers: int) -> None:
        """Note the items of a record in the intent log.  A crash may leave their inodes as logged, not as committed."""
        for ino in {key_fields(key)[1] for key in keys if key[0] == Zone.FS} & self._opened.keys():
            if not self.is_only_overwritten(ino, fmt_vers):
                self._opened[ino].committed = None

    def idle(self, *, every: bool = False) -> list[int]:
        """Return the inodes whose data version is open but that were not overwritten since the last call.

        If `every` is True, return all inodes with an open data version.
        """
        found = [ino for ino, opened in self._opened.items() if every or opened.is_idle]
        for opened in self._opened.values():
            opened.is_idle = True
        return found

    def forget(self, ino: int) -> None:
        """Stop tracking a file, after its version was closed or the file was deleted."""
        self._opened.pop(ino, None)

    def _grant(self, ino: int) -> int:
        return self._write_seq(inode_request(ino // LOCK_GROUP).start)


def _is_plain(inode: InodeItem) -> bool:
    """Return True if a file has no privileges, and nothing by which an archiver could have fixed its version."""
    has_set_id_bits = inode.mode & (stat.S_ISUID | stat.S_ISGID)
    return not (has_set_id_bits or inode.next_xattr_id or inode.offline_blocks or inode.retention)
