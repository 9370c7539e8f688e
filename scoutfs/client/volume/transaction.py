"""A single transaction, which is written into blocks that the server has allocated to this node (spec 04 §9.3).

A transaction takes effect when the server records the payload that `written` returns.  Until then, none of its blocks
can be reached from the superblock.  Most methods read the metadata device, so they may block.
"""

import errno
from collections.abc import Callable

from scoutfs.client.volume.data_space import LOW, DataAllocator
from scoutfs.client.volume.dirty_data import DirtyData
from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.client.volume.windows import Windows
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.btree_build import LEAF_SPACE
from scoutfs.format.btree_columns import Parent
from scoutfs.format.intent_log import LogArea, Record, log_blocks
from scoutfs.format.keys import Key, Zone
from scoutfs.format.logs import LogTrees
from scoutfs.format.srch import ENTRY_MAX_SIZE, SearchEntry
from scoutfs.metadata.btree import Root, tree_of
from scoutfs.metadata.intent_log import find_log
from scoutfs.metadata.log_tree_writer import LogTreeWriter
from scoutfs.metadata.writer import BlockWriter
from scoutfs.storage.volume import Volume

RESERVE = 16
"""Maximum number of metadata blocks that one operation needs, in addition to the blocks for its items."""

FANOUT = 910
"""Maximum number of children of a B-tree block."""

JOINED_LEAVES = 16
"""Number of changed leaves that a deletion counts for, because it can join a chain of nearly empty ones."""


class OwnLog:
    """State of this node's log tree that is carried over from one transaction to the next.

    `number` identifies each log tree uniquely within the node.  The server's `nr` does not, because it may repeat after
    a failover.
    """

    def __init__(self) -> None:
        self.number = 0
        self._nr = 0
        self._bloomed: set[bytes] = set()
        """Names of the locks whose bits are known to be set in the log tree's bloom filter."""

    def opened(self, nr: int, *, has_filter: bool) -> None:
        """Record which log tree a new transaction uses.  A log tree without a bloom filter is new and empty."""
        if nr != self._nr or not has_filter:
            self.number += 1
            self._nr = nr
            self._bloomed.clear()

    def without_bits(self, starts: list[bytes]) -> list[bytes]:
        """Return the locks in `starts` that have not been added to the log tree's bloom filter yet."""
        return [start for start in starts if start not in self._bloomed]

    def add_bits(self, starts: list[bytes]) -> None:
        """Record that these locks have been added to the log tree's bloom filter."""
        self._bloomed.update(starts)


class NodeTransaction:
    """A node's open transaction; implements `scoutfs.files.store.Transaction`.

    data: buffer that receives the file data
    writer: block writer, which must not have any dirty blocks yet
    opened: the server's response to GET_LOG_TREES, a 472-byte `scoutfs.format.logs.LogTrees`
    own_log: state of this node's log tree
    may_overwrite: see `OpenVersions.may_overwrite`
    windows: see `DataAllocator`

    The attribute `space` is the transaction's data block allocator.
    """

    def __init__(
        self,
        volume: Volume,
        data: DirtyData,
        writer: BlockWriter,
        opened: bytes,
        own_log: OwnLog,
        may_overwrite: Callable[[InodeItem], bool],
        windows: Windows,
    ) -> None:
        parsed = LogTrees.parse(opened)
        own_log.opened(parsed.nr, has_filter=bool(parsed.bloom_ref.blkno))
        self._parsed = parsed
        self._own_log = own_log
        self._writer = writer
        self._volume = volume
        self._data = data
        self.log_blocks = log_blocks(parsed.meta_avail.first_nr) if volume.has_intent_log else 0
        """Number of metadata blocks that are set aside for the intent log."""
        self._trees = LogTreeWriter(writer, parsed, volume.total_meta_blocks, self.log_blocks)
        self.allocator = self._trees.allocator
        self.space = DataAllocator(
            data, volume.data.size // BLOCK_SIZE, self._trees.data_avail, self._trees.data_freed, windows
        )
        self.seq: int = parsed.get_trans_seq
        self.log = own_log.number
        """Number that identifies this transaction's log tree; see `OwnLog`."""
        self.revived = self._trees.revived
        """Keys of items that replaced deletion items in the log tree."""
        self.low = bool(parsed.meta_avail.flags & LOW)
        """True if the volume is running out of metadata blocks."""
        self.inodes = 0
        """Number of inodes that this transaction has created, minus the number that it has deleted."""
        self.may_overwrite = may_overwrite
        self.period = object()
        self._entries: list[SearchEntry] = []
        """Search entries that have not been appended to the srch log yet."""
        self._logged_entries = 0
        """Number of `_entries` that `take_record` has returned."""
        self._tree_leaves: int | None = None
        """Cached value of `_leaves`."""
        self._payload = b""
        """Payload of COMMIT_LOG_TREES; empty until `prepare` has succeeded."""
        self.was_tried = False
        """True after the first attempt to commit."""
        self.is_outcome_unknown = False
        """True if the response to the commit request was lost, so that it is unknown whether the commit happened."""

    # -- while it is open --------------------------------------------------------------------------------------------

    def add_search_entry(self, entry: SearchEntry) -> None:
        """Queue an entry for the srch log, which indexes extended attributes by name."""
        self._entries.append(entry)

    def find_log(self) -> LogArea:
        """Return the place of this transaction's intent log.  Raises DamagedBlock, DeviceError or NotCached."""
        return find_log(self._writer, self._parsed)

    def take_record(self, cache: ItemCache, items_max: int) -> Record | None:
        """Return the changes since the last call, for the intent log, or None if a commit is better.  Does no I/O.

        A commit is better with more than `items_max` items, or if it returns scarce space.  A record without items is
        empty, and need not be written.
        """
        if self.space.withholds_space:
            return None
        self.period = object()
        items = cache.take_unlogged(items_max)
        if items is None:
            return None
        if not items.keys:
            return Record(items, (), (), (), self.inodes)
        entries = self._entries[self._logged_entries :]
        self._logged_entries = len(self._entries)
        allocated, freed = self.space.take_unlogged()
        return Record(items, allocated, freed, entries, self.inodes)

    def blocks_left(self, cache: ItemCache) -> int:
        """Return the number of metadata blocks left for further operations; negative if a commit must come first.

        An empty transaction never counts as full, because the next one would not have any more room.
        """
        if self.space.wants_commit:
            return -1
        left = self.allocator.room - self.blocks_needed(cache) - RESERVE
        return left if self.has_changes(cache) else max(left, 0)

    def has_changes(self, cache: ItemCache) -> bool:
        """Return True if any metadata has changed."""
        return bool(cache.dirty_count or self._entries or self.space.pending_frees or self._writer.dirty_bytes)

    def blocks_needed(self, cache: ItemCache) -> int:
        """Return an upper estimate of the number of metadata blocks that the commit will allocate."""
        new_leaves = 2 * cache.dirty_bytes // LEAF_SPACE + 1
        # A changed leaf may take two blocks: even a small item can split it, and a deletion can dirty its neighbour.
        leaves = 2 * self._changed_leaves(cache) + new_leaves
        parents = leaves // 100 + self._trees.items.root.height + 1
        search = 2 + len(self._entries) * ENTRY_MAX_SIZE // LEAF_SPACE
        extents = 4 + 4 * min(self.space.pending_extents, 1 + self.space.pending_extents // 200)
        return leaves + parents + search + extents + 3

    def _changed_leaves(self, cache: ItemCache) -> int:
        """Return an upper bound on the number of leaves of the log tree that the commit changes."""
        most = min(cache.dirty_count, self._leaves)
        root = self._trees.items.root
        # Counting takes time, and saves commits only on small volumes, whose lists cannot cover the whole tree.
        if root.height == 2 and 2 * most > self.allocator.room // 2:
            block = self._writer.reader.cache.peek(root.ref)
            if isinstance(block, Parent) and JOINED_LEAVES * cache.deletions < most:
                return min(most, cache.ranges_changed(block.keys) + JOINED_LEAVES * cache.deletions)
        return most

    @property
    def _leaves(self) -> int:
        """Upper bound on the number of leaves in the log tree."""
        root = self._trees.items.root
        if self._tree_leaves is None:
            if root.height < 2:
                self._tree_leaves = root.height
            else:
                self._tree_leaves = self._children(root) * FANOUT ** (root.height - 2)
        return self._tree_leaves

    def _children(self, root: Root) -> int:
        """Return an upper bound on the number of children of a root block.  Takes no lock and does no I/O."""
        block = self._writer.reader.cache.peek(root.ref)
        return len(block.refs) if isinstance(block, Parent) else FANOUT

    # -- committing --------------------------------------------------------------------------------------------------

    def prepare(self, cache: ItemCache) -> None:
        """Insert all changes into the B-trees in memory.  The transaction accepts no more changes afterwards.

        Raises DeviceError, DamagedBlock, NoSpace or NotCached.  Another call then resumes where this one failed.
        """
        if self._payload:
            return
        self.space.finish()
        items = cache.dirty_items(self.log)
        locks = self._own_log.without_bits(cache.dirty_locks()) if items.changed.keys else []
        self._payload = self._trees.prepare(items, locks, self._entries, self.inodes)
        self._own_log.add_bits(locks)

    def write(self) -> None:
        """Write all metadata blocks and file data to stable storage.  Reads may run concurrently.

        Call `DirtyData.write_dirty` first.  After a DeviceError, repeat both calls.
        """
        meta = self._volume.meta
        failures = meta.health.failed_flushes
        self._data.write_rest()
        self._writer.write_out()
        self._data.flush_device()
        if not self._volume.single_device:
            meta.flush()
        meta.check_flushes(since=failures)

    def write_unflushed(self) -> None:
        """Write all metadata blocks and file data, but leave the flush of the metadata device to the server.

        Call `flushed` once the server has committed the transaction, or `unflushed` if it has not.
        """
        self._data.write_rest()
        self._writer.write_out()
        if not (self._volume.single_device or self._data.is_stable):
            self._data.flush_device()

    def flushed(self) -> None:
        """Record that the server has flushed the device and committed the transaction."""
        self._data.mark_durable()
        self._writer.settle()

    def unflushed(self) -> None:
        """Record that the written blocks may have been lost, so that `write` writes all of them again."""
        self._data.redirty()

    def is_recorded(self) -> bool:
        """Read the metadata device and return True if it shows this transaction as committed.

        Raises ScoutfsError if the log tree no longer exists, in which case the node must not write to its blocks.
        """
        root = self._volume.read_super().raw.logs_root
        key = Key(Zone.LOG_TREES, self._parsed.rid, 0, self._parsed.nr)
        item = tree_of(self._volume, root).lookup(key.sort_bytes)
        if item is None:
            raise ScoutfsError(f"log tree {self._parsed.nr} of this node is not on the volume any more", errno.EIO)
        return bool(LogTrees.parse(item.value).commit_trans_seq == self.seq)

    @property
    def payload(self) -> bytes:
        """Payload of the COMMIT_LOG_TREES request; available after `prepare`."""
        return self._payload

    def written(self) -> bytes:
        """Mark the metadata blocks as clean after a successful `write`, and return the COMMIT_LOG_TREES payload."""
        self._writer.settle()
        return self._payload
