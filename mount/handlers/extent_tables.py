"""The rules of the lane: which extents it gets, and when its reads do not count (docs/internals/design.md#speed).

A table is right while the node has a lease, and the grant under which it was made.  Meanwhile only this node can change
the file, and it makes each change in the table too.  So the cost of a change does not depend on the size of the table.
"""

from collections.abc import Collection
from typing import Protocol

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import ItemChange
from scoutfs.files.data.extent_map import EXTENTS_FEW
from scoutfs.files.data.extents import BLOCK_MAX, DataExtent, decode_extent, read_extents
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import Items, key_fields
from scoutfs.files.store import ChangeKind, inode_request
from scoutfs.format.keys import FsType, Zone
from scoutfs.format.payloads import LockMode
from scoutfs.host.memory import scaled
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.extent_table import ExtentTable

RUNS_MAX = scaled(400_000)
"""Maximum number of extents and holes in all tables.  Each takes 64 bytes."""
TABLES_MAX = 1024
"""Maximum number of tables."""

_READ, _DELETE = LockMode.READ, ChangeKind.DELETE
_FS, _INODE, _EXTENT = int(Zone.FS), int(FsType.INODE), int(FsType.DATA_EXTENT)


class ServedFile(Protocol):
    """An open file; see `ReadWriteOpenFile`."""

    ino: int

    def was_read(self, inode: InodeItem, /) -> None: ...


class ExtentTables:
    """Publisher of the tables of a node's open files; implements `scoutfs.mount.fuse.lane.Tables`.

    A table changes under the item mutex, and so possibly in a thread, while the lane uses it.
    """

    def __init__(self, client: VolumeClient) -> None:
        self.published: dict[int, ExtentTable] = {}
        """Tables by inode number, oldest first."""
        self.generation = client.generation
        self._client = client
        self._runs_left = RUNS_MAX
        """Number of runs that can be added before the tables have to be counted."""

    def publish(self, ino: int, start: int, end: int) -> ExtentTable | None:
        """Add the blocks [start, end) and some more to a file's table, and return it; None if that needs a wait."""
        generation = self.generation(ino)
        if not generation:
            return None
        lock = inode_request(ino // LOCK_GROUP, _READ)
        try:
            return self._client.try_ask(lock, self._fill, ino, generation, start, end)
        except trio.WouldBlock, ScoutfsError:  # the ordinary path waits, or reports the error
            return None

    def covering(self, ino: int, start: int, end: int) -> ExtentTable | None:
        """Return a file's current table, with the blocks [start, end); None if that needs a wait."""
        table = self.published.get(ino)
        if table is None or table.generation != self.generation(ino) or table.pieces(start, end) is None:
            return self.publish(ino, start, end)
        return table

    def served(self, file: ServedFile, table: ExtentTable) -> None:
        """Record a read that the lane is about to answer."""
        # A lock that seems idle is given up before its tenure ends, or is returned to the server.
        self._client.locks.use_briefly(inode_request(file.ino // LOCK_GROUP, _READ), 0)
        file.was_read(table.inode)

    def withdraw(self, ino: int) -> None:
        """Withdraw the table of a file, if it has one.  Its reads in flight are repeated."""
        if (withdrawn := self.published.pop(ino, None)) is not None:
            withdrawn.generation = None

    def _fill(self, items: Items, ino: int, generation: int, start: int, end: int) -> ExtentTable | None:
        table = self.published.get(ino)
        if table is None or table.generation != generation:
            self.withdraw(ino)
            inode = read_inode_item(items, ino, self._client.fmt_vers)
            if inode is None:
                return None
            if len(self.published) >= TABLES_MAX:
                self.withdraw(next(iter(self.published)))
            table = self.published[ino] = ExtentTable(inode, generation)
            self._client.watch_items(self._changed)
        extents = read_extents(items, ino, self._client.total_data_blocks, start)
        for _ in range(max(EXTENTS_FEW, end - start)):
            extent = next(extents, None)
            self._put(table, start, BLOCK_MAX + 1 if extent is None else extent.start, 0)
            if extent is None or (extent.start >= end and table.knows(extent.start)):
                break
            self._put_extent(table, extent)
            start = extent.end
        return self.published.get(ino)

    def _changed(self, items: Items, changes: Collection[ItemChange]) -> None:
        """Make the changes of an operation in the tables."""
        if not self.published:
            self._client.watch_items(None)
        inodes = []
        extents: dict[ExtentTable, tuple[list[range], list[DataExtent]]] = {}
        for change in changes:
            zone, ino, kind, last, length, _ = key_fields(change.key)
            if zone != _FS or (table := self.published.get(ino)) is None:
                continue
            is_deletion = change.kind is _DELETE
            if kind == _INODE:
                inode = None if is_deletion else read_inode_item(items, ino, self._client.fmt_vers)
                if inode is None or inode.size < table.inode.size:
                    self.withdraw(ino)
                else:
                    inodes.append((table, inode))
            elif kind == _EXTENT:
                removed, added = extents.setdefault(table, ([], []))
                if is_deletion:
                    removed.append(range(last + 1 - length, last + 1))
                else:
                    added.append(decode_extent(change.key, change.value))
        for table, (removed, added) in extents.items():
            self._replace(table, removed, sorted(added))
        # The size comes last, or the lane could read a hole where data has been appended.
        for table, inode in inodes:
            table.inode = inode
            table.overwritten_in = None

    def _replace(self, table: ExtentTable, removed: list[range], added: list[DataExtent]) -> None:
        """Replace extents.  Blocks that are only split or merged never look like a hole, and their reads count."""
        for extent in added:
            self._put_extent(table, extent)
        for blocks in removed:
            start = blocks.start
            for extent in added:
                if extent.start < blocks.stop and start < extent.end:
                    self._put(table, start, extent.start, 0)
                    start = extent.end
            self._put(table, start, blocks.stop, 0)

    def _put_extent(self, table: ExtentTable, extent: DataExtent) -> None:
        blkno = extent.blkno if extent.written else 0
        self._put(table, extent.start, extent.end, None if extent.offline else blkno)

    def _put(self, table: ExtentTable, start: int, end: int, blkno: int | None) -> None:
        if start >= end:
            return
        before = table.count
        # No commit waits for the lane, so a block that leaves the file may belong to another when the device reads it.
        if table.put(start, end, blkno):
            table.serial += 1
        self._runs_left -= table.count - before
        if self._runs_left < 0:
            self._make_room()

    def _make_room(self) -> None:
        """Withdraw the largest table if there are too many runs, so that a fragmented file displaces no other."""
        counts = {ino: table.count for ino, table in list(self.published.items())}
        self._runs_left = RUNS_MAX - sum(counts.values())
        if self._runs_left < 0:
            largest = max(counts, key=counts.__getitem__)
            self.withdraw(largest)
            self._runs_left += counts[largest]
