"""Recovery of the leaves below damaged parent blocks, by scanning the metadata device.

Such leaves are intact, but nothing refers to them any more.  We find them among the blocks that are neither free nor
part of another tree.  If all free space records are readable and all scanned blocks are intact, the result is *exact*:
no leaf is missing, and none is an outdated version.

The loss of `logs_root` also hides the nodes' free lists, whose blocks are full of outdated leaves.  The scan then finds
these lists too, and leaves their entries out.
"""

import struct
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

from scoutfs.format.alloc import ListBlock, read_list_block
from scoutfs.format.block import (
    LARGE_BLOCK_SIZE,
    META_START_BLKNO,
    SMALL_BLOCK_SIZE,
    BlockError,
    Magic,
    Ref,
    verify_block,
)
from scoutfs.format.btree_columns import Leaf, Parent, decode_block
from scoutfs.format.extent import Extent, free_extent
from scoutfs.format.keys import Key, Zone, sort_form
from scoutfs.format.logs import LogMergeComplete, LogMergeFreeing, LogMergeRequest, LogTrees
from scoutfs.format.srch import SrchCompact
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.blocks import BlockReader, DamagedBlock, NotCached, StaleBlockError
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, Btree, BtreeBlocks, CoveringLeaf, Root, after
from scoutfs.metadata.torn_commits import is_torn
from scoutfs.storage.device import Device, DeviceError

UNREADABLE = (StaleBlockError, DamagedBlock, DeviceError)
"""Exceptions that indicate an unreadable block."""

_HEADER = struct.Struct("<4xIQQ")
"""Layout of the magic, fsid and seq in a block header."""
_LIST = "list of blocks"
_LAST = attrgetter("last")
_LAST_ZONE = Zone.FS
"""Highest key zone that can occur in the main tree or in a log tree."""
_OWNERS: tuple[tuple[str, dict[int, Any]], ...] = (
    ("logs_root", {Zone.LOG_TREES: LogTrees}),
    ("srch_root", {Zone.SRCH: SrchCompact}),
    (
        "log_merge",
        {
            Zone.LOG_MERGE_REQUEST: LogMergeRequest,
            Zone.LOG_MERGE_COMPLETE: LogMergeComplete,
            Zone.LOG_MERGE_FREEING: LogMergeFreeing,
        },
    ),
)
"""Trees whose items own blocks that the scan must skip, as (superblock field, {key zone: item structure})."""


class FoundLeaf(NamedTuple):
    """Leaf that no readable block refers to, with its `first` and `last` keys."""

    first: bytes
    last: bytes
    ref: Ref


class Salvaged(NamedTuple):
    """Leaves found by a scan.  `is_exact` is False if some leaves may be missing or outdated."""

    leaves: list[FoundLeaf]
    is_exact: bool


class Search:
    """Scan of a metadata device for leaves that contain file system items.

    progress: callback that receives the number of each block as it is read
    is_exact: becomes False when the scan meets a damaged or empty block, or a block of a free list
    """

    def __init__(self, device: Device, fsid: int, progress: Callable[[int], None] = lambda blkno: None) -> None:
        self._device = device
        self._fsid = fsid
        self._progress = progress
        self._lists: list[Ref] = []  # the blocks of free lists that the scan has met
        self.is_exact = True

    def leaves_in_use(self, extents: Sequence[Extent]) -> list[FoundLeaf]:
        """Return the leaves in `extents`, except those that a current free list in `extents` names.

        Every block in `extents` must be in use, or an entry of such a list.  Otherwise outdated lists look current.
        """
        leaves = list(self.leaves(extents))
        free = {blkno for block in self.current_lists(extents).values() for blkno in block.blknos}
        return [leaf for leaf in leaves if leaf.ref.blkno not in free]

    def current_lists(self, extents: Sequence[Extent]) -> dict[Ref, ListBlock]:
        """Return the current blocks of free lists, after `leaves_in_use` has scanned `extents`."""
        if not self._lists:
            return {}
        scanned = {blkno for extent in extents for blkno in range(extent.start, extent.last + 1)}
        lists = {}
        for blkno, _ in self._lists:
            with suppress(BlockError, DeviceError):
                block = read_list_block(self._device.read(blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE), _LIST)
                if scanned.issuperset(block.blknos):
                    lists[blkno] = block
        current = self._before_torn_commits(lists, set(current_among(lists)))
        return {ref: lists[ref.blkno] for ref in self._lists if ref.blkno in current}

    def _before_torn_commits(self, lists: Mapping[int, ListBlock], newest: set[int]) -> set[int]:
        """Return the `newest` lists, but with the previous ones in place of the freed list of each torn commit.

        Its free list stays.  That adds no entry, but locates the intent log after a commit that merely had no items.
        """
        current = set(newest)
        free = _covered(lists, newest)
        for blkno, block in lists.items():
            if _has_successor(blkno, lists) and newest.issuperset(copies := block.blknos[:2]):
                freed = copies[1]
                previous = set(current_among({each: lists[each] for each in lists[freed].blknos if each in lists}))
                before, after = _covered(lists, previous), _covered(lists, copies)
                # A block of the commit can be free again only if the server has recorded the commit.
                if free.isdisjoint(before - after) and is_torn(self._read, before - after, after - before):
                    current = current - {freed} | previous
        return current

    def leaves(self, extents: Iterable[Extent], *, misses_max: int | None = None) -> Iterator[FoundLeaf]:
        """Yield the leaves found in `extents`.  Holes in a sparse image file are skipped.

        misses_max: number of consecutive invalid blocks after which the rest of an extent is skipped
        """
        for extent in extents:
            read = 0
            misses = 0
            for blkno in self._device.blocks_with_data(LARGE_BLOCK_SIZE, extent.start, extent.last + 1):
                self._progress(blkno)
                read += 1
                try:
                    leaf = self._leaf(blkno)
                    misses = 0
                except BlockError, DeviceError:
                    leaf = None
                    misses += 1
                    self.is_exact = False
                if leaf is not None:
                    yield leaf
                if misses == misses_max:
                    break
            self.is_exact &= read == extent.length

    def _leaf(self, blkno: int) -> FoundLeaf | None:
        """Read a block, and return it if it is a leaf with file system items, or None if it is anything else.

        Raises BlockError if the block fails verification, or DeviceError.
        """
        ref, magic, block = self._read(blkno)
        if magic is Magic.ALLOC_LIST:
            self._lists.append(ref)
            self.is_exact = False
        return FoundLeaf(block.keys[0], block.keys[-1], ref) if isinstance(block, Leaf) else None

    def _read(self, blkno: int) -> tuple[Ref, Magic, Leaf | Parent | None]:
        """Read and verify a block of any type; see `scoutfs.metadata.torn_commits.ReadBlock`."""
        data = self._device.read(blkno * LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE)
        magic, fsid, seq = _HEADER.unpack_from(data)
        if fsid == self._fsid:
            data = self._device.read(blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)
        magic = Magic(magic) if magic in tuple(Magic) else Magic.BTREE
        verify_block("block", data, len(data), magic, fsid=self._fsid, blkno=blkno)
        block = decode_block(data, "block") if magic is Magic.BTREE else None
        if isinstance(block, Leaf) and (not block.keys or block.keys[-1][0] > _LAST_ZONE):
            block = None
        return Ref(blkno, seq), magic, block


def salvage(blocks: BlockReader, super_block: SuperBlock, used: Iterable[int], damaged: Iterable[int]) -> Salvaged:
    """Return the leaves that nothing refers to, by reading every block that is not known to be free or in use.

    used: block numbers that the main tree and the log trees refer to, whether readable or not
    damaged: block numbers that could not be read; a leaf found at one of them may be current or outdated
    """
    if not blocks.may_read:
        raise NotCached
    known = [Extent(blkno, 1) for blkno in damaged]
    suspects = list(Search(blocks.device, blocks.fsid).leaves(known))
    known += [Extent(blkno, 1) for blkno in used]
    knows_free = _add_free(blocks, super_block, known)
    search = Search(blocks.device, blocks.fsid)
    extents = list(_gaps(known, super_block.total_meta_blocks))
    leaves = search.leaves_in_use(extents) if knows_free else list(search.leaves(extents))
    return Salvaged(leaves + suspects, knows_free and search.is_exact and not suspects)


def current_among(lists: Mapping[int, ListBlock]) -> Iterator[int]:
    """Yield the numbers of the current ones among blocks of free lists, which are given by block number.

    Blocks do not record their age.  But an outdated list is itself free, so each block in `lists` belongs to exactly
    one current list, as its own block or as an entry.  A list is therefore current if no other one can account for such
    a block.  Where that decides nothing, the successor of another list is preferred, and then the longest list.
    """
    copied = {blkno for blkno in lists if _has_successor(blkno, lists)}
    copies = {copy for blkno in copied for copy in lists[blkno].blknos[:2]}
    left = {blkno: lists.keys() & {blkno, *lists[blkno].blknos} for blkno in lists.keys() - copied}
    while left:
        claims = Counter(chain.from_iterable(left.values()))
        needed = [blkno for blkno, claimed in left.items() if any(claims[each] == 1 for each in claimed)]
        best = max(needed or left, key=lambda blkno: (blkno in copies, len(lists[blkno].blknos), blkno))
        yield best
        taken = {best, *lists[best].blknos}
        left = {blkno: claimed for blkno, claimed in left.items() if taken.isdisjoint((blkno, *lists[blkno].blknos))}


def merge_results(blocks: BlockReader, super_block: SuperBlock) -> Iterator[Extent]:
    """Yield the blocks of the merged subtrees that are not yet spliced in, as far as they can be read.

    Such a subtree shares its unchanged leaves with the main tree, and has all live items of the replaced ones.
    """
    with suppress(*UNREADABLE):
        for parsed in _parsed(blocks, super_block.raw.log_merge, {Zone.LOG_MERGE_COMPLETE: LogMergeComplete}):
            with suppress(*UNREADABLE):
                yield from _tree_blocks(blocks, Root.of(parsed.root), FIRST_KEY)


def free_extents(blocks: BtreeBlocks, allocator: Any) -> Iterator[Extent]:
    """Yield the free extents in a parsed `AllocRoot`.  Passes on errors from `Btree`."""
    for item in Btree(blocks, Root.of(allocator.root)).items(last=Key(Zone.FREE_EXTENT_ORDER).sort_bytes):
        if item.key[0] == Zone.FREE_EXTENT_BLKNO:
            yield free_extent(Key.from_sort_bytes(item.key))


def free_data(blocks: BlockReader, super_block: SuperBlock) -> Iterator[Extent]:
    """Yield the free extents of the data device, skipping whatever cannot be read."""
    allocators = [super_block.raw.data_alloc]
    with suppress(*UNREADABLE):
        for parsed in _parsed(blocks, super_block.raw.logs_root, {Zone.LOG_TREES: LogTrees}):
            allocators += [parsed.data_avail, parsed.data_freed]
    for allocator in allocators:
        with suppress(*UNREADABLE):
            yield from free_extents(blocks, allocator)


def layers(leaves: Iterable[FoundLeaf]) -> list[list[FoundLeaf]]:
    """Partition possibly overlapping leaves into layers, each a list of non-overlapping leaves in key order."""
    found: list[list[FoundLeaf]] = []
    for leaf in sorted(leaves):
        for layer in found:
            if layer[-1].last < leaf.first:
                layer.append(leaf)
                break
        else:
            found.append([leaf])
    return found


class FoundTree(Btree):
    """Tree made of leaves that were found without their parents.  The leaves must be sorted and must not overlap."""

    def __init__(self, blocks: BtreeBlocks, leaves: list[FoundLeaf]) -> None:
        super().__init__(blocks, Root(leaves[0].ref, 1))
        self._leaves = leaves

    def leaf(self, key: bytes) -> CoveringLeaf:
        """Return the leaf that covers `key`, or an empty leaf if `key` is past the last one."""
        leaves = self._leaves
        index = bisect_left(leaves, key, key=_LAST)
        first = after(leaves[index - 1].last) if index else FIRST_KEY
        if index == len(leaves):
            return CoveringLeaf(Leaf((), (), (), ()), first, LAST_KEY)
        leaf = self.blocks.btree_block(leaves[index].ref, 0)
        assert isinstance(leaf, Leaf)
        return CoveringLeaf(leaf, first, leaves[index].last)


def _has_successor(blkno: int, lists: Mapping[int, ListBlock]) -> bool:
    """Return True if a transaction has allocated from the list in block `blkno`.

    It has then copied the rest of the list to its first entry, and its freed list to the second.  But a node often gets
    blocks again that still hold such copies of an earlier list.  In that case the freed list does not name `blkno`.
    """
    block = lists[blkno]
    copies = [lists[entry] for entry in block.blknos[:2] if entry in lists]
    if len(copies) < 2:
        return False
    avail, freed = copies
    if avail.start + len(avail.blknos) != block.start + len(block.blknos):
        return False
    return set(avail.blknos) < set(block.blknos) and blkno in freed.blknos


def _covered(lists: Mapping[int, ListBlock], chosen: Iterable[int]) -> set[int]:
    """Return the blocks of the `chosen` lists together with their entries."""
    return {each for blkno in chosen for each in (blkno, *lists[blkno].blknos)}


def _gaps(extents: Iterable[Extent], total: int) -> Iterator[Extent]:
    """Yield the ranges of metadata blocks below `total` that none of the `extents` covers."""
    at = META_START_BLKNO
    for start, length in [*sorted(extents), (total, 0)]:
        if at < min(start, total):
            yield Extent(at, min(start, total) - at)
        at = max(at, start + length)


def _add_free(blocks: BlockReader, super_block: SuperBlock, known: list[Extent]) -> bool:
    """Add the free metadata blocks and the remains of merged log trees to `known`.

    Returns False if some of these records could not be read.

    The lost free list of a log tree or a compaction is an exception, because the scan recognizes the blocks of such a
    list.
    """
    raw = super_block.raw
    sources = [free_extents(blocks, allocator) for allocator in raw.meta_alloc]
    heads = [*raw.server_meta_avail, *raw.server_meta_freed]
    # The substitute for a lost superblock has no records at all.
    knows_all = bool(raw.fs_root.height)
    for name, structures in _OWNERS:
        try:
            for parsed in _parsed(blocks, raw[name], structures):
                heads += [parsed[field] for field in ("meta_avail", "meta_freed") if field in parsed]
                if "key" in parsed:
                    # A merged log tree that is being freed.  The blocks before the key may be in use again.
                    sources.append(_tree_blocks(blocks, Root.of(parsed.root), sort_form(parsed.key)))
        except UNREADABLE:
            knows_all &= name != "log_merge"
    for source in [*sources, *(_list_blocks(blocks, head) for head in heads)]:
        try:
            for extent in source:
                known.append(extent)
        except (*UNREADABLE, BlockError):
            knows_all = False
    return knows_all


def _parsed(blocks: BlockReader, root: Any, structures: dict[int, Any]) -> Iterator[Any]:
    for item in Btree(blocks, Root.of(root)).items():
        structure = structures.get(item.key[0])
        if structure is not None and len(item.value) == structure.sizeof():
            yield structure.parse(item.value)


def _list_blocks(blocks: BlockReader, head: Any) -> Iterator[Extent]:
    """Yield the entries of a block list, and also the blocks that make up the list itself."""
    ref = Ref(head.ref.blkno, head.ref.seq)
    while ref.blkno:
        yield Extent(ref.blkno, 1)
        block = read_list_block(blocks.read(ref, Magic.ALLOC_LIST, _LIST), blocks.name(ref, _LIST))
        yield from (Extent(blkno, 1) for blkno in block.blknos)
        ref = block.next


def _tree_blocks(blocks: BlockReader, root: Root, first: bytes) -> Iterator[Extent]:
    """Yield the blocks of a tree that may have keys from `first` on."""
    pending = [(root.ref, root.height - 1)] if root.height else []
    while pending:
        ref, level = pending.pop()
        yield Extent(ref.blkno, 1)
        if level:
            block = blocks.btree_block(ref, level)
            if isinstance(block, Parent):
                pending += [(child, level - 1) for child in block.refs[bisect_left(block.keys, first) :]]
