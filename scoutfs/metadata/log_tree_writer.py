"""The part of a commit that writes a transaction's changes into a node's log tree (spec 04 §9.3).

A node uses it for its own commits, and the server for the replay of an intent log.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from scoutfs.format.block import Magic, Ref
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.hashes import bloom_bits
from scoutfs.format.keys import Key
from scoutfs.format.logs import LogTrees, bloom_set
from scoutfs.format.srch import SearchEntry
from scoutfs.metadata.allocator import ListAllocator
from scoutfs.metadata.block_lists import ListHead
from scoutfs.metadata.btree import Root
from scoutfs.metadata.btree_writer import BtreeWriter
from scoutfs.metadata.free_extents import AllocatorRoot, FreeExtents
from scoutfs.metadata.search_log import SearchLog
from scoutfs.metadata.totals import DELTA_FIRST, DELTA_LAST
from scoutfs.metadata.writer import BlockWriter, RawBlock


class DirtyItems(NamedTuple):
    """Uncommitted items, sorted by key."""

    changed: Leaf
    """Items to insert into the log tree, including deletion items."""
    erased: Leaf
    """Deleted items that exist only in this node's log tree.  The commit removes them without adding deletion items."""


class LogTreeWriter:
    """The trees and allocators of one open transaction.  All changes stay in `writer` until the caller writes them.

    parsed: the `scoutfs.format.logs.LogTrees` with which the server opened the transaction; `prepare` modifies it
    total_blocks: number of metadata blocks in the volume
    reserved: see `ListAllocator`
    """

    def __init__(self, writer: BlockWriter, parsed: Any, total_blocks: int, reserved: int = 0) -> None:
        avail_head = ListHead.of(parsed.meta_avail)
        freed_head = ListHead.of(parsed.meta_freed)
        self.allocator = ListAllocator(writer, avail_head, freed_head, total_blocks, reserved)
        self.items = BtreeWriter(writer, self.allocator, Root.of(parsed.item_root))
        self.data_avail = FreeExtents(writer, self.allocator, AllocatorRoot.of(parsed.data_avail))
        self.data_freed = FreeExtents(writer, self.allocator, AllocatorRoot.of(parsed.data_freed))
        self.revived: set[bytes] = set()
        """Keys of items that replaced deletion items in the log tree."""
        self._writer = writer
        self._parsed = parsed
        self._search = SearchLog(writer, self.allocator, parsed.srch_file)
        self._deltas_done = 0
        """Number of delta items already added to the log tree, which a retry of `prepare` must skip."""

    def prepare(self, items: DirtyItems, locks: Iterable[bytes], entries: list[SearchEntry], inodes: int) -> bytes:
        """Update all trees and lists, and return the payload of COMMIT_LOG_TREES.

        Call this after the last change to `data_avail` and `data_freed`.  Raises DeviceError, DamagedBlock, NoBlocks or
        NotCached.  Another call with the same arguments then resumes where this one failed.

        locks: names of the locks that cover the items; those that the bloom filter already has may be omitted
        entries: entries for the srch log; each is removed from the list once it has been appended
        inodes: number of inodes created, minus the number deleted
        """
        parsed = self._parsed
        self._set_bloom_bits(locks)
        self._insert(items)
        while entries:
            self._search.append(entries[0])
            del entries[0]
        meta_avail, meta_freed = self.allocator.prepare()
        parsed.update(
            {
                "item_root": self.items.root.fields(),
                "srch_file": self._search.fields(),
                "meta_avail": meta_avail.fields(),
                "meta_freed": meta_freed.fields(),
                "data_avail": self.data_avail.root.fields(),
                "data_freed": self.data_freed.root.fields(),
            }
        )
        # A corrupt count may be at its limit.  Wrap around like a signed 64-bit integer, as the kernel module does.
        parsed.inode_count_delta = (parsed.inode_count_delta + inodes + 2**63) % 2**64 - 2**63
        parsed.max_item_seq = max([parsed.max_item_seq, *set(items.changed.seqs)])
        return LogTrees.build(parsed)

    def _set_bloom_bits(self, locks: Iterable[bytes]) -> None:
        for start in locks:
            bloom_set(self._dirty_bloom().data, bloom_bits(Key.from_sort_bytes(start).build()))

    def _dirty_bloom(self) -> RawBlock:
        parsed = self._parsed
        ref = Ref(parsed.bloom_ref.blkno, parsed.bloom_ref.seq)
        bloom = self._writer.find(ref, RawBlock, "bloom block") if ref.blkno else None
        if bloom is None:
            data = self._writer.read(ref, Magic.BLOOM, "bloom block") if ref.blkno else None
            bloom = RawBlock(Magic.BLOOM, data)
            parsed.bloom_ref.update(self._writer.replace(ref, bloom, self.allocator)._asdict())
        return bloom

    def _insert(self, items: DirtyItems) -> None:
        """Insert items into the log tree.  Deltas are inserted one by one, so that a retry never adds one twice."""
        self.items.merge_list(items.erased)
        changed = items.changed
        start, stop = changed.span(DELTA_FIRST, DELTA_LAST)
        others = [changed] if start == stop else [_part(changed, 0, start), _part(changed, stop, len(changed.keys))]
        for part in others:
            self.items.insert_list(part, self.revived)
        for index in range(start + self._deltas_done, stop):
            self.items.insert_list(_part(changed, index, index + 1))
            self._deltas_done += 1
        if items.erased.keys and not self.items.root.height:
            # The kernel module cannot read a log tree that has a bloom filter but no items (spec 04 §16.24).
            self.items.insert_list(_part(items.erased, 0, 1))


def _part(items: Leaf, start: int, stop: int) -> Leaf:
    span = slice(start, stop)
    return Leaf(items.keys[span], items.seqs[span], items.flags[span], items.values[span])
