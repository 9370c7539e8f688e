"""Checks of free space: trees of extents and lists of blocks (spec 04 §6)."""

from collections.abc import Iterable, Iterator
from typing import Any

from scoutfs.format.alloc import AllocFlag, read_list_block
from scoutfs.format.block import DATA_START_BLKNO, META_START_BLKNO, BlockError, Magic, Ref
from scoutfs.format.extent import Extent, extent_order, free_extent
from scoutfs.format.keys import Key, Zone
from scoutfs.fsck.blocks import Blocks
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.reconcile import Reconciliation
from scoutfs.fsck.report import Report
from scoutfs.fsck.space import DataOwners, MetadataSpace
from scoutfs.fsck.text import extent_text
from scoutfs.fsck.tree import TreeRules, Walker, of_sizes

FREE_EXTENTS = of_sizes({Zone.FREE_EXTENT_BLKNO: 0, Zone.FREE_EXTENT_ORDER: 0})
"""The item validator (`TreeRules.problem_of`) for trees of free extents."""
_MAX = 2**64 - 1


class FreeSpaceChecker:
    """Checker for free lists and free extent trees, which also claims the blocks that they contain.

    A tree indexes each extent twice, by position and by size. `halves` compares these two indexes.
    """

    def __init__(self, blocks: Blocks, walker: Walker, data: DataOwners, data_total: int) -> None:
        self.halves = Reconciliation()
        self.knows_metadata = True
        """False if any list or tree of free metadata blocks is unreadable."""
        self._blocks = blocks
        self._walker = walker
        self._report: Report = blocks.report
        self._metadata: MetadataSpace = blocks.space
        self._data = data
        self._data_total = data_total

    def metadata_tree(self, root: Any, name: str) -> None:
        """Check a tree of free metadata blocks, given its parsed `AllocRoot`."""
        lost = self._blocks.lost
        self._tree(root, name, META_START_BLKNO, self._metadata.total, self._claim_metadata)
        self.knows_metadata &= lost == self._blocks.lost

    def data_tree(self, root: Any, name: str) -> None:
        """Check a tree of free data blocks, given its parsed `AllocRoot`."""
        self._tree(root, name, DATA_START_BLKNO, self._data_total, self._data.claim)

    def list(self, head: Any, name: str, *, softly: bool = False) -> None:
        """Check a free list, given its parsed `AllocListHead`. Pass `softly` if its blocks may still be in use."""
        self._check_flags(head, name)
        ref = Ref(head.ref.blkno, head.ref.seq)
        found = 0
        is_first = True
        lost = self._blocks.lost
        while ref.blkno:
            data = self._blocks.read(ref, Magic.ALLOC_LIST, name)
            if data is None:
                break
            try:
                block = read_list_block(data, "list block")
            except BlockError as error:
                self._report.add(Kind.LIST_BLOCK, name, blkno=ref.blkno, problem=str(error))
                self._blocks.lost += 1
                break
            if is_first and len(block.blknos) != head.first_nr:
                self._report.add(
                    Kind.LIST_COUNT, name, field="first_nr", stored=head.first_nr, expected=len(block.blknos)
                )
            self._claim_entries(block.blknos, name, softly)
            found += len(block.blknos)
            ref = block.next
            is_first = False
        self.knows_metadata &= lost == self._blocks.lost
        if head.first_nr and not head.ref.blkno:
            self._report.add(Kind.LIST_COUNT, name, field="first_nr", stored=head.first_nr, expected=0)
        if found != head.total_nr and lost == self._blocks.lost:
            self._report.add(Kind.LIST_COUNT, name, field="total_nr", stored=head.total_nr, expected=found)

    def report_halves(self) -> None:
        """Report free extents that appear in only one of the two indexes. Call this after the second walk."""
        half: Any
        for half, weight in self.halves.differences().items():
            name, last, length = half
            present, missing = ("place", "size") if weight > 0 else ("size", "place")
            extent = extent_text(Extent(last - length + 1, length))
            self._report.add(Kind.FREE_EXTENT_HALF, name, extent=extent, present=present, missing=missing)

    def _claim_entries(self, blknos: tuple[int, ...], name: str, softly: bool) -> None:
        valid = range(META_START_BLKNO, self._metadata.total)
        if blknos and not (min(blknos) in valid and max(blknos) in valid):
            for blkno in blknos:
                if blkno not in valid:
                    self._report.add(Kind.LIST_ENTRY, name, entry=blkno, last=self._metadata.total - 1)
            blknos = tuple(blkno for blkno in blknos if blkno in valid)
        for start, length in _runs(blknos):
            if softly:
                self._metadata.free.add(start, length)
                self._metadata.claim_softly(start, length)
            else:
                self._metadata.claim_free(start, length, name)

    def _claim_metadata(self, extent: Extent, name: str) -> None:
        self._metadata.claim_free(extent.start, extent.length, name)

    def _check_flags(self, parsed: Any, name: str) -> None:
        if parsed.flags & ~int(AllocFlag.LOW):
            self._report.add(Kind.ALLOC_FLAGS, name, flags=parsed.flags)

    def _tree(self, root: Any, name: str, first: int, end: int, claim: Any) -> None:
        self._check_flags(root, name)
        previous: Extent | None = None
        total = 0
        lost = self._blocks.lost
        for item in self._walker.items(root.root, TreeRules(name, FREE_EXTENTS)):
            key = item.key
            extent = free_extent(key)
            if key.zone == Zone.FREE_EXTENT_ORDER:
                self._order_item(key, extent, name)
                continue
            total += extent.length
            self.halves.add((name, extent.last, extent.length), 1)
            if not extent.length or not first <= extent.start <= extent.last < end:
                details = {"extent": f"{extent.start}+{extent.length}", "first": first, "last": end - 1}
                self._report.add(Kind.FREE_EXTENT_RANGE, name, **details)
                continue
            if previous is not None and extent.start <= previous.last + 1:
                touching = extent.start == previous.last + 1
                kind = Kind.FREE_EXTENT_TOUCHING if touching else Kind.FREE_EXTENT_OVERLAP
                self._report.add(kind, name, extent=extent_text(previous), other=extent_text(extent))
            previous = extent
            claim(extent, name)
        if total != root.total_len and lost == self._blocks.lost:
            self._report.add(Kind.FREE_TOTAL, name, stored=root.total_len, expected=total)

    def _order_item(self, key: Key, extent: Extent, name: str) -> None:
        self.halves.add((name, extent.last, extent.length), -1)
        stored = _MAX - key.first
        expected = extent_order(extent.length)
        if stored != expected:
            details = {"extent": extent_text(extent), "stored": stored, "expected": expected}
            self._report.add(Kind.FREE_EXTENT_ORDER, name, **details)


def _runs(blknos: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yield the start and length of each run of consecutive block numbers. No block number may be 0."""
    start = 0
    end = 0
    for blkno in blknos:
        if blkno != end:
            if end:
                yield start, end - start
            start = blkno
        end = blkno + 1
    if end:
        yield start, end - start
