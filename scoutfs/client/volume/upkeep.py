"""Tracking of *upkeep*: uncommitted changes that programs cannot observe, such as recalling an archived file.

If a fence discards only such changes, no program has lost anything, so fsync must not report an error.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Any

from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode_item import read_inode_item

_STATE = attrgetter("version", "data_version", "ctime", "nlink")
"""Inode fields used to detect modifications.  Every change by a program affects at least one of these fields."""


class Upkeep:
    """Record of the inodes whose only changes in the open transaction are upkeep."""

    def __init__(self, cache: ItemCache, fmt_vers: int) -> None:
        self._cache = cache
        self._fmt_vers = fmt_vers
        self._seq = 0
        """Seq of the transaction that `_states` belongs to."""
        self._states: dict[int, tuple[int, ...]] = {}
        """`_STATE` fields of each inode after its last upkeep.  A later difference reveals a change by a program."""

    def run[Result](self, batch: WriteBatch, operation: Callable[..., Result], ino: int, *arguments: Any) -> Result:
        """Run `operation(batch, ino, *arguments)` and record its changes as upkeep.  Must be run as an operation."""
        if self._seq != batch.seq:
            self._seq = batch.seq
            self._states = {}
        was_changed = self.has_other_changes(ino)
        result = operation(batch, ino, *arguments)
        if not was_changed:
            # Dirty the inode item, so that it stays in memory and can still be read after a fence.
            inode = batch.open(ino)
            batch.set(inode)
            self._states[ino] = _STATE(inode)
        return result

    def has_other_changes(self, ino: int) -> bool:
        """Return True if an inode has unsynced changes that are not upkeep."""
        if not self._cache.is_inode_unsynced(ino):
            return False
        if self._seq != self._cache.transaction_seq or ino not in self._states:
            return True
        inode = read_inode_item(self._cache, ino, self._fmt_vers)
        return inode is None or _STATE(inode) != self._states[ino]
