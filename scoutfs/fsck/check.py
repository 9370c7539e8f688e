"""The full check of a volume, which runs all individual checks in order."""

import errno
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import Inode
from scoutfs.format.block import (
    DATA_START_BLKNO,
    LARGE_BLOCK_SIZE,
    META_START_BLKNO,
    SMALL_BLOCK_SIZE,
    BlockHeader,
    Ref,
)
from scoutfs.format.btree import BlockItem
from scoutfs.format.extent import Extent
from scoutfs.format.keys import InodeIndexType, Key, Zone
from scoutfs.format.superblock import SuperBlock
from scoutfs.fsck import forest, logs, quorum, quota, superblock
from scoutfs.fsck.allocators import FreeSpaceChecker
from scoutfs.fsck.bitmap import Bitmap
from scoutfs.fsck.blocks import Blocks, VolumeChanged
from scoutfs.fsck.inodes import InodeItems
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.links import Links
from scoutfs.fsck.report import Report
from scoutfs.fsck.space import OWNERS_MAX, DataOwners, MetadataSpace
from scoutfs.fsck.srch import SearchFiles
from scoutfs.fsck.text import blocks_text
from scoutfs.fsck.tree import Walker
from scoutfs.metadata.blocks import BlockReader, DamagedBlock, StaleBlockError
from scoutfs.metadata.btree import Root
from scoutfs.metadata.snapshot import Roots, Snapshot
from scoutfs.storage.device import Device, DeviceError
from scoutfs.storage.super_writes import read_whole

ATTEMPTS_MAX = 5
"""Maximum number of attempts if the volume changes during the check."""

_LOOKUP_CACHE_BYTES = 8 << 20

_LEAKED_PARENTS_MAX = 4096
"""Maximum length of a run of unowned blocks that is searched for parent blocks leaked by the kernel module."""


@dataclass(frozen=True)
class Progress:
    """Progress of a check.

    walk: number of the current pass, starting at 1
    blocks: metadata blocks read in this pass
    expected: upper bound of `blocks`
    """

    walk: int
    blocks: int
    expected: int


@dataclass(frozen=True)
class Evidence:
    """The state of the metadata blocks as found by a check, which a repair relies on.

    total: number of blocks
    used: blocks that some structure refers to, including the blocks that make up the free lists and free extent trees
    free: blocks that are recorded as free
    lost: number of unreadable blocks outside the free space structures; their descendants are in neither set
    knows_free: True if all records of free metadata blocks, and of blocks being freed, were readable
    unfinished: inodes left over from failed creates
    logged: free blocks in which a repair has found intent logs.  In `used`, they would make their lists look old.
    """

    total: int
    used: Bitmap
    free: Bitmap
    lost: int
    knows_free: bool
    unfinished: Collection[int] = ()
    logged: set[int] = field(default_factory=set)

    def unaccounted(self) -> Iterator[Extent]:
        """Yield the runs of blocks that are neither used nor recorded as free."""
        for gap in self.free.gaps(META_START_BLKNO):
            yield from self.used.gaps(gap.start, gap.last + 1)


@dataclass(frozen=True)
class Outcome:
    """Result of a check.

    report: findings
    summary: counts of the inodes and blocks that were checked
    attempts: more than 1 if the volume changed during the check
    super_block: superblock that was checked, None if it is damaged
    evidence: the state of the metadata blocks; None if there is no usable superblock
    is_replayed: True if the findings include the intent logs; see `check_replayed`
    """

    report: Report
    summary: Mapping[str, int]
    attempts: int = 1
    super_block: SuperBlock | None = None
    evidence: Evidence | None = None
    is_replayed: bool = False


def check_volume(
    meta: Device,
    data: Device | None,
    *,
    progress: Callable[[Progress], None] = lambda progress: None,
) -> Outcome:
    """Check the committed state of a volume, without its intent logs.

    meta: metadata device
    data: data device, None if it is not available
    progress: called after each block

    A mounted volume is checked as of a single superblock. If blocks of that version are reused in the meantime, the
    check restarts. Raises ScoutfsError if there is no volume, or if the volume changes faster than it can be checked.
    """
    stale: set[Ref] = set()
    for attempt in range(1, ATTEMPTS_MAX + 1):
        report = Report()
        super_block = superblock.read(meta, report)
        if super_block is None:
            return Outcome(report, frozendict(), attempt)
        try:
            check = _Check(meta, data, super_block, report, progress, stale)
            summary = check.run()
            return Outcome(report, summary, attempt, super_block, check.evidence)
        except VolumeChanged as changed:
            stale.add(changed.ref)
    text = f"the volume is in use and changes faster than it can be checked ({ATTEMPTS_MAX} attempts)"
    raise ScoutfsError(f"{meta.path}: {text}: unmount it, or check a snapshot of its devices", errno.EBUSY)


class _Check:
    """One attempt to check a volume, as of a single superblock."""

    def __init__(
        self,
        meta: Device,
        data: Device | None,
        super_block: SuperBlock,
        report: Report,
        progress: Callable[[Progress], None],
        stale: Collection[Ref],
    ) -> None:
        self._meta = meta
        self._data = data
        self._super = super_block
        self._report = report
        self._progress = progress
        self._walk_number = 1
        self._raw = super_block.raw
        self._fmt_vers = super_block.fmt_vers
        # A corrupt superblock may claim more blocks than the devices have.
        total = min(super_block.total_meta_blocks, max(meta.size // LARGE_BLOCK_SIZE, META_START_BLKNO))
        self._data_total = super_block.total_data_blocks
        if data is not None:
            self._data_total = min(self._data_total, data.size // SMALL_BLOCK_SIZE)
        self._data_total = max(self._data_total, DATA_START_BLKNO)
        self._metadata = MetadataSpace(max(total, META_START_BLKNO))
        self._space = DataOwners(DATA_START_BLKNO, self._data_total)
        self._links = Links()
        self._blocks = Blocks(
            meta,
            super_block.fsid,
            self._metadata,
            report,
            changed=self._changed,
            stale=stale,
            progress=self._read_blocks,
        )
        self._walker = Walker(self._blocks)
        self._free = FreeSpaceChecker(self._blocks, self._walker, self._space, self._data_total)
        self._inode: InodeItems | None = None  # the inode whose items the walk is currently visiting
        self._files_lost = 0  # number of unusable blocks that may hide filesystem items
        self._used_lost = 0  # number of unusable blocks outside the free space structures
        self._knows_merge = True  # False if part of the log merge tree is unreadable
        self._deltas = 0  # sum of `inode_count_delta` over all log trees
        self._unfinished: set[int] = set()
        roots = Roots(Root.of(self._raw.fs_root), Root.of(self._raw.logs_root))
        self._snapshot = Snapshot(BlockReader(meta, super_block.fsid, cache_bytes=_LOOKUP_CACHE_BYTES), roots)
        self._expected = self._metadata.total - sum(root.total_len for root in self._raw.meta_alloc)

    def run(self) -> Mapping[str, int]:
        """Run all checks, and return the counts for the summary."""
        self._check_small_blocks()
        self._walk()
        lost = self._blocks.lost
        self._conclude()
        summary = {
            "inodes": self._links.inode_count,
            "metadata_blocks_read": self._blocks.count,
            "metadata_blocks": self._metadata.total,
            "data_blocks": self._data_total,
            "blocks_lost": lost,
        }
        self._details(lost)
        return frozendict(summary)

    @property
    def evidence(self) -> Evidence:
        """The state of the metadata blocks as found by this check."""
        lost = self._used_lost + (self._blocks.gone is not None)
        knows_free = self._knows_merge and self._free.knows_metadata and self._blocks.gone is None
        return Evidence(
            self._metadata.total, self._blocks.visited, self._metadata.free, lost, knows_free, self._unfinished
        )

    def _check_small_blocks(self) -> None:
        report = self._report
        where = f"superblock of {self._meta.path}"
        superblock.check(self._meta, self._super, is_meta=True, report=report)
        superblock.check_totals(self._super, where, self._meta, self._data, report)
        superblock.check_counters(self._super, report)
        superblock.check_options(self._super, report)
        quorum.check_config(self._super.quorum_config, report)
        quorum.check_blocks(self._meta, self._super.fsid, self._super.quorum_config, report)
        if self._data is None:
            report.add(Kind.DEVICE_UNCHECKED, "data device")
            return
        other = superblock.read(self._data, report)
        if other is not None:
            where = f"superblock of {self._data.path}"
            superblock.check(self._data, other, is_meta=False, report=report)
            superblock.check_pair(self._meta, self._super, other, where, report)
            superblock.check_totals(other, where, self._meta, self._data, report)

    def _walk(self) -> None:
        """Follow every reference. Used blocks come first, so that a corrupt free list cannot hide them."""
        raw = self._raw
        walker = self._walker
        blocks = self._blocks
        mounted = logs.mounted_clients(walker, raw.mounted_clients, blocks)
        lost = blocks.lost
        merge = logs.merge(walker, raw.log_merge, mounted, raw.seq, blocks)
        self._knows_merge = blocks.lost == lost
        trees = logs.log_trees(walker, raw.logs_root, mounted, raw.seq, blocks)
        self._deltas = sum(tree.parsed.inode_count_delta for tree in trees)
        self._files_lost = blocks.lost - lost
        lost = blocks.lost
        files = SearchFiles(blocks, walker, self._links.search_entry)
        compactions = files.tree(raw.srch_root, mounted)
        for tree in trees:
            files.file(tree.parsed.srch_file, f"{tree.name}, search file")
        for compaction in compactions:
            files.claim_output(compaction)
        self._links.srch_is_whole = blocks.lost == lost
        lost = blocks.lost
        walker.lost.clear()
        forest.check_items(
            walker,
            self._report,
            raw.fs_root,
            trees,
            fmt_vers=self._fmt_vers,
            seq=raw.seq,
            merge_seq=merge.seq,
            take=self._take,
            take_total=self._links.total,
        )
        self._end_inode()
        self._files_lost += blocks.lost - lost
        if self._walk_number == 1:
            self._used_lost = blocks.lost
        self._walk_free_space(trees, merge, compactions)

    def _walk_free_space(self, trees: list[logs.CheckedLogTree], merge: logs.Merge, compactions: list[Any]) -> None:
        raw = self._raw
        free = self._free
        for name in ("server_meta_avail", "server_meta_freed"):
            for index, head in enumerate(raw[name]):
                free.list(head, f"{name}[{index}]")
        for tree in trees:
            free.list(tree.parsed.meta_avail, f"{tree.name}, meta_avail")
            free.list(tree.parsed.meta_freed, f"{tree.name}, meta_freed")
            free.data_tree(tree.parsed.data_avail, f"{tree.name}, data_avail")
            free.data_tree(tree.parsed.data_freed, f"{tree.name}, data_freed")
        for compaction in compactions:
            free.list(compaction.meta_avail, f"search compaction {compaction.id:#x}, meta_avail")
            free.list(compaction.meta_freed, f"search compaction {compaction.id:#x}, meta_freed")
        for request in merge.requests:
            free.list(request.meta_avail, f"merge request {request.seq}, meta_avail")
            free.list(request.meta_freed, f"merge request {request.seq}, meta_freed")
        free.data_tree(raw.data_alloc, "data_alloc")
        for index, root in enumerate(raw.meta_alloc):
            free.metadata_tree(root, f"meta_alloc[{index}]")
        for completion in merge.completions:
            self._completion(completion)
        for freeing in merge.freeing:
            logs.claim_freeing(freeing, self._blocks)

    def _completion(self, completion: Any) -> None:
        """Claim the blocks of a completed merge request.

        Until the result is spliced in, the main tree still refers to the blocks that the merge replaced and freed.
        """
        name = f"merge completion {completion.seq}"
        if completion.meta_avail.ref.blkno or completion.meta_freed.ref.blkno:
            self._free.list(completion.meta_avail, f"{name}, meta_avail")
            self._free.list(completion.meta_freed, f"{name}, meta_freed", softly=True)
            logs.claim_completion(completion, self._blocks)

    def _take(self, item: BlockItem) -> None:
        key = item.key
        if key.zone == Zone.FS:
            if self._inode is None or self._inode.ino != key.first:
                self._end_inode()
                self._inode = InodeItems(
                    key.first,
                    self._report,
                    self._links,
                    self._space,
                    data_total=self._data_total,
                    fmt_vers=self._fmt_vers,
                )
            self._note_lost(self._inode)
            self._inode.take(item)
        elif key.zone == Zone.QUOTA:
            quota.check_rule(item, self._report)
        else:
            self._links.item(item)

    def _end_inode(self) -> None:
        if self._inode is not None:
            self._note_lost(self._inode)
            self._inode.finish(self._is_indexed)
            if self._inode.is_unfinished:
                self._unfinished.add(self._inode.ino)
            self._inode = None

    def _is_indexed(self, inode: Inode) -> bool:
        key = Key(Zone.INODE_INDEX, 0, InodeIndexType.META_SEQ, inode.meta_seq, inode.ino)
        try:
            return self._snapshot.lookup(key.sort_bytes) is not None
        except StaleBlockError, DamagedBlock, DeviceError:
            return True

    def _note_lost(self, inode: InodeItems) -> None:
        """Mark the inode as incomplete if any of its items are unreadable.

        Also discard the walker's unreadable key ranges that precede this inode, since they are no longer needed.
        """
        if not self._walker.lost:
            return
        first = Key(Zone.FS, inode.ino)
        following = Key(Zone.FS, inode.ino + 1)
        self._walker.lost = [(start, end) for start, end in self._walker.lost if end >= first]
        inode.is_incomplete |= any(start < following for start, _ in self._walker.lost)

    def _conclude(self) -> None:
        """Run the volume-wide checks that need a complete walk, such as the inode count and directory cycles."""
        links = self._links
        report = self._report
        raw = self._raw
        if self._files_lost:
            report.add(Kind.FILES_UNCHECKED, "files", what="entries, inodes, indexes, totals and search files")
            return
        if not links.srch_is_whole:
            report.add(Kind.FILES_UNCHECKED, "files", what="attributes and search files")
        if not links.has_root:
            report.add(Kind.ROOT_MISSING, "inode 1")
        if links.greatest_ino >= raw.next_ino:
            report.add(Kind.NEXT_INO_LOW, "superblock", next_ino=raw.next_ino, ino=links.greatest_ino)
        stored = (raw.inode_count + self._deltas) % 2**64
        if stored != links.inode_count:
            report.add(Kind.INODE_COUNT, "superblock", stored=stored, found=links.inode_count)
        links.report_directories(report)

    def _details(self, lost: int) -> None:
        """Report leaked blocks, and the details of any mismatches, which take up to two more metadata passes."""
        files = not self._files_lost and not self._links.agree
        halves = not self._free.halves.agrees
        data = not self._space.agrees
        shared = self._metadata.shared_count
        self._report_unclaimed(lost)
        if not (files or halves or shared or data):
            return
        if data:
            self._space.begin_ranges()
        if halves:
            self._free.halves.begin_details()
        self._walk_again(files=files)
        if files:
            self._links.report_all(self._report)
        if halves:
            self._free.report_halves()
        for block, owners in sorted(self._metadata.owners.items()):
            self._report.add(Kind.BLOCK_SHARED, "metadata", blkno=block, owners=" and ".join(owners))
        if len(self._metadata.owners) == OWNERS_MAX:
            self._report.count(Kind.BLOCK_SHARED, self._metadata.shared_count - OWNERS_MAX)
        if data:
            self._report_data(lost)

    def _walk_again(self, *, files: bool) -> None:
        self._walk_number += 1
        self._metadata.begin_details()
        self._blocks.begin_walk()
        self._links.begin_walk(details=files)
        self._report.muted = True
        self._walk()
        self._report.muted = False

    def _report_data(self, lost: int) -> None:
        self._space.begin_owners()
        if not self._space.complete:
            self._report.add(Kind.DATA_UNACCOUNTED, "data")
            return
        if self._space.owners:
            self._walk_again(files=False)
        for extent, owners in self._space.owners.items():
            text = blocks_text(extent, "belong")
            self._report.add(Kind.DATA_SHARED, "data", what=text, owners=" and ".join(owners))
        leaked = [extent for extent, count in self._space.wrong() if count < 1]
        if leaked and lost:
            self._report.add(Kind.SPACE_UNCHECKED, "data", device="data")
            return
        for extent in leaked:
            self._report.add(Kind.DATA_LEAKED, "data", what=blocks_text(extent))

    def _report_unclaimed(self, lost: int) -> None:
        leaked: list[Extent] = []
        for extent in self._metadata.unclaimed(META_START_BLKNO):
            if lost:
                self._report.add(Kind.SPACE_UNCHECKED, "metadata", device="metadata")
                return
            if extent.length > _LEAKED_PARENTS_MAX:
                leaked.append(extent)
                continue
            for block in range(extent.start, extent.start + extent.length):
                if self._blocks.is_old_parent(block):
                    self._report.add(Kind.BLOCK_LEAKED_PARENT, "metadata", what=blocks_text(Extent(block, 1)))
                elif leaked and leaked[-1].last + 1 == block:
                    leaked[-1] = Extent(leaked[-1].start, leaked[-1].length + 1)
                else:
                    leaked.append(Extent(block, 1))
        if leaked and self._blocks.gone is not None and self._changed():
            # These blocks are probably not leaked: they were being freed, and were reused after this check began.
            raise VolumeChanged(self._blocks.gone)
        for extent in leaked:
            self._report.add(Kind.BLOCK_LEAKED, "metadata", what=blocks_text(extent))

    def _changed(self) -> bool:
        """Return True if the superblock on disk has changed since the check began."""
        fresh = read_whole(self._meta)
        # A replay in memory and the server's next commit give their superblocks the same write counter.
        header = BlockHeader.parse(fresh[: BlockHeader.sizeof()])
        return (header.seq, header.crc) != (self._raw.hdr.seq, self._raw.hdr.crc)

    def _read_blocks(self, count: int) -> None:
        self._progress(Progress(self._walk_number, count, self._expected))
