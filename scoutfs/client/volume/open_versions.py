"""Data versions that this mount has opened, under which it overwrites blocks (docs/design.md#data-versions)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter

from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.files import versions
from scoutfs.files.attributes import written_by
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.store import CommitNeeded, VersionNotOpen, inode_request
from scoutfs.locks.ranges import LOCK_GROUP

_DURABLE = attrgetter("size", "mode", "uid", "gid", "flags")
"""Fields whose change makes fdatasync commit: they decide which bytes can be read, and by whom."""


@dataclass
class _Opened:
    grant: int
    """Number of the lock's grant.  A kernel mount that has had the lock since may know the version."""
    seq: int
    """Transaction that has opened the version."""
    used_in: int = 0
    """Last transaction with an overwrite."""
    committed: tuple[int, ...] | None = None
    """`_DURABLE` fields of the file at the start of that transaction, None if they are not known."""
    is_idle: bool = False
    spared_in: set[int] = field(default_factory=set)


class OpenVersions:
    """Open versions by inode number.  Methods with a `batch` are operations.

    write_seq: returns the number of the grant of a lock, given its name
    """

    def __init__(self, cache: ItemCache, write_seq: Callable[[bytes], int]) -> None:
        self._cache, self._write_seq = cache, write_seq
        self._opened: dict[int, _Opened] = {}

    def may_overwrite(self, inode: InodeItem) -> bool:
        """Implement `scoutfs.files.store.Transaction.may_overwrite`."""
        opened, seq = self._opened.get(inode.ino), self._cache.transaction_seq
        if opened is None or opened.grant != self._grant(inode.ino) or not versions.is_open(inode):
            return False
        if opened.seq == seq:
            raise CommitNeeded
        if opened.used_in != seq:
            opened.used_in = seq
            opened.committed = None if self._cache.is_inode_dirty(inode.ino) else _DURABLE(inode)
        opened.is_idle = False
        return True

    def open(self, batch: WriteBatch, needed: VersionNotOpen) -> int:
        """Open a new version, without the privileges that the writer removes; return the argument for `opened`."""
        inode = batch.open(needed.ino)
        if (earlier := self._opened.get(needed.ino)) is not None:
            earlier.grant = -1
        if needed.caller is not None:
            written_by(batch, inode, needed.caller)
        versions.begin_open(inode)
        inode.data_seq = batch.seq
        batch.set(inode)
        return batch.seq

    def opened(self, ino: int, seq: int) -> None:
        """Record that `open` has succeeded; its lock must still be held."""
        self._opened[ino] = _Opened(self._grant(ino), seq)

    def close(self, batch: WriteBatch, ino: int) -> InodeItem:
        """Close the version of a file if it is open; return the inode."""
        inode = batch.open(ino)
        if versions.is_open(inode):
            # The writer that has opened it gets the next transaction, or readers of the version could starve it.
            if (opened := self._opened.get(ino)) is not None and not opened.used_in:
                opened.spared_in.add(batch.seq)
                if len(opened.spared_in) <= 2:
                    raise CommitNeeded
            versions.close(inode)
            inode.data_seq = batch.seq  # a crash may have lost the one of the last overwrite
            batch.set(inode)
        return inode

    def is_only_overwritten(self, ino: int, fmt_vers: int) -> bool:
        """Return True if the data of a file with uncommitted changes can be read after a crash without them."""
        opened, cache = self._opened.get(ino), self._cache
        if opened is None or opened.used_in != cache.transaction_seq or not cache.is_only_inode_item_dirty(ino):
            return False
        inode = read_inode_item(cache, ino, fmt_vers)
        return inode is not None and _DURABLE(inode) == opened.committed

    def idle(self, *, every: bool = False) -> list[int]:
        """Return the files that were not overwritten since the last call, or `every` file."""
        found = [ino for ino, opened in self._opened.items() if every or opened.is_idle]
        for opened in self._opened.values():
            opened.is_idle = True
        return found

    def forget(self, ino: int) -> None:
        """Drop the record of a version that was just closed, or of a deleted file."""
        self._opened.pop(ino, None)

    def _grant(self, ino: int) -> int:
        return self._write_seq(inode_request(ino // LOCK_GROUP).start)
