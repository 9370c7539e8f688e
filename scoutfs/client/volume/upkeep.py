"""Uncommitted changes that programs cannot see, such as a recall.  If a fence discards them, fsync reports no loss."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar

from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode_item import read_inode_item

Result = TypeVar("Result")

_STATE = attrgetter("version", "data_version", "ctime", "nlink")
"""Fields of which every change by a program alters at least one."""


class Upkeep:
    """Inodes that had no other changes in the open transaction, with their state after the last upkeep."""

    def __init__(self, cache: ItemCache, fmt_vers: int) -> None:
        self._cache, self._fmt_vers, self._seq = cache, fmt_vers, 0
        self._states: dict[int, tuple[int, ...]] = {}

    def run(self, batch: WriteBatch, operation: Callable[..., Result], ino: int, *arguments: Any) -> Result:
        """Run `operation(batch, ino, *arguments)` as upkeep; this is itself an operation."""
        if self._seq != batch.seq:
            self._seq, self._states = batch.seq, {}
        was_changed, result = self.has_other_changes(ino), operation(batch, ino, *arguments)
        if not was_changed:
            batch.set(inode := batch.open(ino))  # so its item is in memory, and can be read after a fence
            self._states[ino] = _STATE(inode)
        return result

    def has_other_changes(self, ino: int) -> bool:
        """Return True if an inode has uncommitted changes that are not upkeep."""
        if not self._cache.is_inode_dirty(ino):
            return False
        if self._seq != self._cache.transaction_seq or ino not in self._states:
            return True
        inode = read_inode_item(self._cache, ino, self._fmt_vers)
        return inode is None or _STATE(inode) != self._states[ino]
