"""Recovery of every filesystem item that can still be read.

The current version of an item is the newest one in the main tree, all log trees and all intent logs.  The records of an
intent log are read like one more tree, because the free lists that their commit would need may be damaged.

The leaves below a corrupt parent block are intact but unreachable.  The check sees them as neither used nor free, so
scanning such blocks finds them.  If a leaf itself is corrupt, an older version of it may survive in a free block; the
inodes in it that have not changed since are kept.  Every inode whose items may be missing or outdated is added to
`Doubts`.
"""

import heapq
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, NamedTuple

from scoutfs.files.inode import decode_inode
from scoutfs.format.block import LARGE_BLOCK_SIZE, META_START_BLKNO, SMALL_BLOCK_SIZE, BlockError, BlockHeader, Magic
from scoutfs.format.btree import BlockItem, ItemFlag, read_items
from scoutfs.format.checksum import checksum
from scoutfs.format.extent import Extent, free_extent
from scoutfs.format.intent_log import Record
from scoutfs.format.keys import FsType, InodeIndexType, Key, Zone
from scoutfs.format.superblock import FORMAT_VERSION_MAX, SuperBlock
from scoutfs.fsck.allocators import FREE_EXTENTS
from scoutfs.fsck.blocks import Blocks
from scoutfs.fsck.check import Evidence
from scoutfs.fsck.forest import problems
from scoutfs.fsck.logs import CheckedLogTree, log_trees
from scoutfs.fsck.report import Report
from scoutfs.fsck.space import MetadataSpace
from scoutfs.fsck.tree import TreeRules, Walker, is_misplaced
from scoutfs.host.sorter import Sorter
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.intent_log import latest_items
from scoutfs.metadata.salvage import Search, merge_results
from scoutfs.repair.entries import name_in
from scoutfs.repair.suspect_inodes import Doubts, Ranges
from scoutfs.storage.device import Device, DeviceError

_KEPT = (Zone.QUOTA, Zone.FS)
"""The zones that are recovered.  The items in all other zones can be derived from these."""
_INDEX_MAX = 1_000_000
"""Maximum number of index items to hold in memory.  If more are needed, older versions of leaves are not used."""
_NEVER_USED = 16384
"""Number of consecutive blocks without this volume's header after which the rest of a free extent is assumed unused.

Blocks are allocated from the start of an extent, at most 8185 at a time.
"""
_EVERYTHING = Key.ZEROS, Key.ONES
_INODE_INDEX = Key(Zone.INODE_INDEX), Key(Zone.INODE_INDEX + 1)
_SORT_SIZE = 27
_LEVEL_OFFSET = 40
_MASK = 2**64 - 1
_ANY_RID = range(1 << 64)

LogRecords = Mapping[int, Sequence[Record]]
"""The records in the intent log of each node, by rid."""


class SurvivingItems:
    """Iterable over the readable inode and quota rule items, in key order.  It includes the deletion items.

    evidence: the state of the metadata blocks, from a check
    progress: called with the number of blocks read
    doubts: the inodes that may be outdated or incomplete; final only after iteration has finished
    deleted: the inodes in `doubts` that are known to be deleted, and whose items are skipped; final at the same time
    indexed: the inodes that exist according to the inode index, and whose items may have been in a lost block
    former_names: (seq, directory, name) of a name that each of those has in an older leaf, if there is one
    is_mixed: True if a parent and free space records are both lost, so that outdated leaves may be used
    """

    def __init__(
        self,
        meta: Device,
        super_block: SuperBlock,
        evidence: Evidence,
        progress: Callable[[int], None],
        records: LogRecords,
    ) -> None:
        self._records = records
        self._meta = meta
        self._super = super_block
        self._evidence = evidence
        self._progress = progress
        self._problem_of = problems(super_block.fmt_vers)
        self._walker, self._trees = self._begin()
        self._salvaged = Sorter()
        self.salvaged_blocks = 0
        self.is_mixed = False
        self.doubts = Doubts()
        self.deleted: set[int] = set()
        self.indexed: set[int] = set()
        self.former_names: dict[int, tuple[int, int, bytes]] = {}
        self._existing: set[int] | None = None  # the inodes in `doubts` that exist, if the inode index can tell
        if evidence.lost:
            self._salvage()
            self._walker, self._trees = self._begin()

    def __iter__(self) -> Iterator[BlockItem]:
        sources = [_versions(self._items(root), order) for order, root in enumerate(self._roots())]
        sources.append(_versions(map(_unpacked, self._salvaged), len(sources)))
        for records in self._records.values():
            sources.append(_versions(self._logged(records), len(sources)))
        logs_are_damaged = self._walker.damaged.copy()
        self._walker.damaged.clear()
        for item in _newest(sources):
            if item.key.zone == Zone.FS and self._is_deleted(item):
                self.deleted.add(item.key.first)
            else:
                yield item
        if not self._evidence.lost:
            self.doubts.add(Ranges([_EVERYTHING] if logs_are_damaged else self._walker.damaged))

    def free_data(self) -> Iterator[Extent]:
        """Yield the free data extents from all free space records that are still readable."""
        yield from self._extents(self._super.raw.data_alloc)
        for tree in self._trees:
            records = () if tree.finalized else self._records.get(tree.parsed.rid, ())
            allocated = sorted(extent for record in records for extent in record.allocated)
            for extent in self._extents(tree.parsed.data_avail):
                yield from extent.outside(allocated)
            yield from self._extents(tree.parsed.data_freed)
        for records in self._records.values():
            yield from (extent for record in records for extent in record.freed)

    def _is_deleted(self, item: BlockItem) -> bool:
        """Return True if an item is left of a deleted inode, because the leaf with the item's deletion is lost."""
        ino = item.key.first
        if ino not in self.doubts:
            return False
        if ino in self.deleted or (item.key.type == FsType.INODE and item.flags & ItemFlag.DELETION):
            return True
        return self._existing is not None and ino not in self._existing

    def _extents(self, allocator: Any) -> Iterator[Extent]:
        for item in self._walker.items(allocator.root, TreeRules("", FREE_EXTENTS)):
            if item.key.zone == Zone.FREE_EXTENT_BLKNO:
                yield free_extent(item.key)

    def _logged(self, records: Sequence[Record]) -> Iterator[BlockItem]:
        """Yield the valid filesystem items in the records of one node, in key order."""
        return (item for item in logged_items(records) if item.key.zone in _KEPT and self._problem_of(item) is None)

    def close(self) -> None:
        """Discard the items that were salvaged from unreachable leaves."""
        self._salvaged.close()

    def _begin(self) -> tuple[Walker, list[CheckedLogTree]]:
        """Start a new walk.  Return its walker and the log trees that it can find."""
        report = Report()
        report.muted = True
        space = MetadataSpace(self._evidence.total)
        blocks = Blocks(self._meta, self._super.fsid, space, report, changed=lambda: False, progress=self._progress)
        walker = Walker(blocks)
        return walker, log_trees(walker, self._super.raw.logs_root, _ANY_RID, self._super.raw.seq, blocks)

    def _roots(self) -> list[Any]:
        return [self._super.raw.fs_root, *(tree.parsed.item_root for tree in self._trees)]

    def _items(self, root: Any, zones: Container[int] = _KEPT) -> Iterator[BlockItem]:
        tree = TreeRules("", self._problem_of, deletions=True)
        return (item for item in self._walker.items(root, tree) if item.key.zone in zones)

    def _salvage(self) -> None:
        """Scan for the leaves below unreadable blocks, keep their items in the lost key ranges, and record doubts."""
        walker = self._walker
        raw = self._super.raw
        # A loss in `logs_root` may hide a whole log tree, which could have held any key.
        losses = [_Loss.taken(walker, None, everything=True)]
        newest = max((item.seq for item in self._items(raw.fs_root) if item.seq <= raw.seq), default=0)
        losses.append(_Loss.taken(walker, None))
        for tree in self._trees:
            for _ in self._items(tree.parsed.item_root):
                pass
            losses.append(_Loss.taken(walker, tree))
        if not any(loss.unreadable for loss in losses):
            return
        search = Search(self._meta, self._super.fsid, self._progress)
        # Without the free space records, the search must read the whole device.  Only a lost parent justifies that.
        wanted = self._evidence.knows_free or losses[0].unreadable or any(loss.has_parents for loss in losses)
        merged = merge_results(BlockReader(self._meta, self._super.fsid), self._super)
        extents = [*self._evidence.unaccounted(), *merged] if wanted else []
        leaves = search.leaves_in_use(extents) if self._evidence.knows_free else search.leaves(extents)
        found = [leaf.ref.blkno for leaf in leaves]
        self.is_mixed = bool(found) and not self._evidence.knows_free
        # A leaf found where a different block was expected may be the current version, or an older one.
        has_suspects = any(is_leaf(self._meta, self._super.fsid, blkno) for blkno in walker.unusable)
        is_exact = self._evidence.knows_free and search.is_exact and not has_suspects
        for loss in losses:
            self.doubts.add(loss.damaged if is_exact else loss.unreadable, loss.tree)
        # Unless a merge is in progress, live log tree items are newer than the whole main tree.  Older ones are stale.
        newest = -1 if is_exact or raw.log_merge.height else newest
        for blkno in (*found, *sorted(walker.unusable)):
            is_current = is_exact and blkno not in walker.unusable
            items = self._items_of(blkno)
            self.salvaged_blocks += bool(items)
            for item in items:
                key = item.key
                is_lost = any(key in loss.unreadable for loss in (losses if item.seq > newest else losses[1:]))
                if is_lost and (is_current or key.zone != Zone.FS or key.first in self.doubts):
                    self._salvaged.add(_packed(item))
        ranges = losses[1].damaged if is_exact else losses[1].unreadable
        if ranges:
            self._salvage_versions(ranges)
        if any(loss.tree and loss.unreadable for loss in losses):
            is_index_whole = not any(loss.unreadable.overlaps(*_INODE_INDEX) for loss in losses)
            self._existing = self._indexed_doubts() if is_index_whole else None
            self.indexed |= self._existing or set()

    def _indexed_doubts(self) -> set[int] | None:
        """Return the inodes in `doubts` that have an entry in the inode index, or None if there are too many."""
        logged = (key for log in self._records.values() for record in log for key in record.items.keys)
        found = set()
        for key in chain((item.key for item in self._current(Zone.INODE_INDEX)), map(Key.from_sort_bytes, logged)):
            if key.zone == Zone.INODE_INDEX and key.third in self.doubts:
                found.add(key.third)
                if len(found) > _INDEX_MAX:
                    return None
        return found

    def _salvage_versions(self, ranges: Ranges) -> None:
        """Search free blocks for older versions of lost leaves, and keep the items of inodes unchanged since then.

        The inode indexes show which inodes are unchanged: they live in other leaves, and hold each inode's latest seqs.
        """
        index = set()
        for item in self._current(Zone.INODE_INDEX):
            if Key(Zone.FS, item.key.third, FsType.INODE) in ranges:
                index.add((item.key.type, item.key.second, item.key.third))
                if len(index) > _INDEX_MAX:
                    return
        self.indexed = {ino for *_, ino in index}
        found: dict[int, tuple[int, int]] = {}
        free = self._evidence.used.gaps(META_START_BLKNO) if index else ()
        for leaf in Search(self._meta, self._super.fsid, self._progress).leaves(free, misses_max=_NEVER_USED):
            if not ranges.overlaps(Key.from_sort_bytes(leaf.first), Key.from_sort_bytes(leaf.last)):
                continue
            blkno = leaf.ref.blkno
            items = self._items_of(blkno)
            newest: dict[int, int] = {}
            for item in items:
                newest[item.key.first] = max(newest.get(item.key.first, 0), item.seq)
                self._note_name(item)
            for item in items:
                if item.key.type == FsType.INODE and item.key in ranges and self._is_current(item, index):
                    version = newest[item.key.first], blkno
                    found[item.key.first] = max(found.get(item.key.first, version), version)
        for blkno in sorted({blkno for _, blkno in found.values()}):
            self.salvaged_blocks += 1
            for item in self._items_of(blkno):
                if found.get(item.key.first, (0, 0))[1] == blkno and item.key in ranges:
                    self._salvaged.add(_packed(item))

    def _note_name(self, item: BlockItem) -> None:
        key = item.key
        is_link = (key.zone, key.type) == (Zone.FS, FsType.LINK_BACKREF) and not item.flags & ItemFlag.DELETION
        if is_link and key.first in self.indexed:
            name = item.seq, key.second, name_in(item)
            self.former_names[key.first] = max(self.former_names.get(key.first, name), name)

    def _is_current(self, item: BlockItem, index: Container[tuple[int, int, int]]) -> bool:
        try:
            inode = decode_inode(item.key.first, item.value, self._super.fmt_vers)
        except BlockError:
            return False
        if (InodeIndexType.META_SEQ, inode.meta_seq, inode.ino) not in index:
            return False
        return not inode.is_regular or (InodeIndexType.DATA_SEQ, inode.data_seq, inode.ino) in index

    def _current(self, *zones: Zone) -> Iterator[BlockItem]:
        """Yield the current version of each readable item in the given zones, across all trees."""
        self._walker, self._trees = self._begin()
        sources = [_versions(self._items(root, zones), order) for order, root in enumerate(self._roots())]
        return (item for item in _newest(sources) if not item.flags & ItemFlag.DELETION)

    def _items_of(self, blkno: int) -> list[BlockItem]:
        """Return the valid filesystem items in a block if it is a leaf of this volume, even a misplaced one."""
        if not is_leaf(self._meta, self._super.fsid, blkno, any_number=True):
            return []
        try:
            data = self._meta.read(blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)
            if int.from_bytes(data[:4], "little") != checksum(memoryview(data)[4:]):
                return []
            items = read_items(data, "").items
        except BlockError, DeviceError:
            return []
        return [
            item
            for item in items
            if item.key.zone in _KEPT and not is_misplaced(item.key) and self._problem_of(item) is None
        ]


class _Loss(NamedTuple):
    """The key ranges that one tree has lost.

    tree: the log tree, or None for any other tree
    unreadable: the key ranges of all blocks that could not be read
    damaged: the subset of those ranges that a search for leaves cannot recover
    has_parents: True if any unreadable block is a parent
    """

    tree: CheckedLogTree | None
    unreadable: Ranges
    damaged: Ranges
    has_parents: bool

    @classmethod
    def taken(cls, walker: Walker, tree: CheckedLogTree | None, *, everything: bool = False) -> _Loss:
        """Create a `_Loss` from the unreadable key ranges that `walker` has recorded, and clear them in the walker.

        everything: if any range is unreadable, treat all keys as lost
        """
        unreadable = walker.lost + walker.damaged
        damaged = walker.damaged
        has_parents = not set(walker.lost) <= set(damaged)
        walker.lost = []
        walker.damaged = []
        if everything:
            unreadable = [_EVERYTHING] if unreadable else []
            damaged = []
        return cls(tree, Ranges(unreadable), Ranges(damaged), has_parents)


def logged_items(records: Sequence[Record]) -> Iterator[BlockItem]:
    """Yield the latest version of each item in the records of one node, in key order."""
    items = latest_items(records)
    for key, seq, flags, value in zip(items.keys, items.seqs, items.flags, items.values):
        yield BlockItem(Key.from_sort_bytes(key), value, seq, flags, 0, 0, 0, 0, 0, 0)


def needs_later_version(items: Iterable[BlockItem], fmt_vers: int) -> bool:
    """Return True if any item is valid in the latest format version, but not in `fmt_vers`."""
    problem_then, problem_now = problems(fmt_vers), problems(FORMAT_VERSION_MAX)
    return any(problem_then(item) and not problem_now(item) for item in items)


def _versions(items: Iterator[BlockItem], order: int) -> Iterator[tuple[bytes, int, BlockItem]]:
    return ((item.key.sort_bytes, order, item) for item in items)


def _newest(sources: list[Iterator[tuple[bytes, int, BlockItem]]]) -> Iterator[BlockItem]:
    """Yield the newest version of each item, which may be a deletion item."""
    for _, group in groupby(heapq.merge(*sources, key=itemgetter(0, 1)), key=itemgetter(0)):
        yield max((version[2] for version in group), key=_seq)


def is_leaf(device: Device, fsid: int, blkno: int, *, any_number: bool = False) -> bool:
    """Return True if a block is readable and has the header of a leaf of this volume.

    any_number: accept the leaf even if its header has a different block number
    """
    try:
        data = device.read(blkno * LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE)
    except DeviceError:
        return False
    header = BlockHeader.parse(data[:32])
    found = (header.magic, header.fsid, data[_LEVEL_OFFSET])
    return found == (Magic.BTREE, fsid, 0) and (any_number or header.blkno == blkno)


def _seq(item: BlockItem) -> int:
    return item.seq


def _packed(item: BlockItem) -> bytes:
    return item.key.sort_bytes + (_MASK - item.seq).to_bytes(8, "big") + bytes([item.flags]) + item.value


def _unpacked(record: bytes) -> BlockItem:
    key = Key.from_sort_bytes(record[:_SORT_SIZE])
    seq = _MASK - int.from_bytes(record[27:35], "big")
    flags = record[35]
    return BlockItem(key, record[36:], seq, flags, 0, 0, 0, 0, 0, 0)
