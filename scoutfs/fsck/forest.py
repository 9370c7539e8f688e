"""The current filesystem items, merged from the main tree and all log trees (spec 04 §7.2, §13)."""

import heapq
from collections.abc import Callable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple

from scoutfs.format.btree import BlockItem, ItemFlag
from scoutfs.format.dirent import NAME_MAX
from scoutfs.format.inode import InodeV1, inode_size
from scoutfs.format.keys import ORPHAN_TYPE, QUOTA_RULE_TYPE, FsType, InodeIndexType, Key, Zone
from scoutfs.format.quota import QuotaRule
from scoutfs.format.xattr import XattrTotl
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.logs import CheckedLogTree
from scoutfs.fsck.report import Report
from scoutfs.fsck.text import key_text
from scoutfs.fsck.tree import FOREIGN, TreeRules, Walker
from scoutfs.locks.ranges import LockRange, lock_of

_DIRENT_SIZE = 32
_PART_MAX = 896
_MASK = 2**64 - 1
_DELETION = int(ItemFlag.DELETION)
_TOTALS_ZONE = int(Zone.XATTR_TOTL)
_V2_ZONES = (Zone.QUOTA, Zone.XATTR_INDX)


class StoredTotal(NamedTuple):
    """The stored sum and count of the .totl. attributes that share a name, both modulo 2^64."""

    total: int
    number: int


_Version = tuple[Key, int, BlockItem]
"""One tree's version of an item: its key, the tree's order, and the item.

The order is 0 for the main tree, and the 1-based position for a log tree.
"""


def check_items(
    walker: Walker,
    report: Report,
    fs_root: Any,
    trees: list[CheckedLogTree],
    *,
    fmt_vers: int,
    seq: int,
    merge_seq: int,
    take: Callable[[BlockItem], None],
    take_total: Callable[[Key, StoredTotal], None],
) -> None:
    """Walk the main tree and all log trees in parallel, and pass the current version of each item to a callback.

    fs_root: root of the main tree
    trees: the log trees
    seq: the superblock's seq
    merge_seq: the seq of the merge in progress, or 0 if there is none
    take: called with each item
    take_total: called with each total instead of `take`
    """
    problem_of = problems(fmt_vers)
    sources = [_of_volume(walker, report, fs_root, TreeRules("fs_root", problem_of), seq)]
    sources += [
        _of_log(walker, report, tree, TreeRules(tree.name, problem_of, deletions=True), order)
        for order, tree in enumerate(trees, 1)
    ]
    for key, group in groupby(heapq.merge(*sources), key=itemgetter(0)):
        versions = list(group)
        if key.zone == _TOTALS_ZONE:
            take_total(key, _sum(versions, trees, merge_seq))
            continue
        _, first_order, winner = versions[0]
        if len(versions) > 1:
            if not first_order:
                _check_newer(versions, trees, merge_seq, report)
            # If several versions have the same seq, the first one wins, which is the one that max() returns.
            winner = max((item for _, _, item in versions), key=lambda item: item.seq)
        # An unreadable range may have held a newer version or a tombstone.
        if walker.lost and any(start <= key <= end for start, end in walker.lost):
            continue
        if not winner.flags & _DELETION:
            take(winner)


def _of_volume(walker: Walker, report: Report, root: Any, tree: TreeRules, seq: int) -> Iterator[_Version]:
    for item in walker.items(root, tree):
        if item.seq > seq:
            report.add(Kind.ITEM_SEQ, tree.name, key=key_text(item.key), seq=item.seq, limit=seq)
        yield item.key, 0, item


def _of_log(walker: Walker, report: Report, log: CheckedLogTree, tree: TreeRules, order: int) -> Iterator[_Version]:
    limit = log.parsed.max_item_seq
    lock: LockRange | None = None
    for item in walker.items(log.parsed.item_root, tree):
        if item.seq > limit:
            report.add(Kind.ITEM_SEQ, tree.name, key=key_text(item.key), seq=item.seq, limit=limit)
        if lock is None or item.key > lock.end:
            lock = lock_of(item.key)
            if lock is not None and log.bloom_lacks(lock.start):
                report.add(Kind.BLOOM_MISSING, tree.name, lock=f"the lock that starts at {lock.start}")
        yield item.key, order, item


def _check_newer(versions: list[_Version], trees: list[CheckedLogTree], merge_seq: int, report: Report) -> None:
    """Check that unmerged items are newer than the main tree's version, because a merge does not compare seqs."""
    _, _, in_volume = versions[0]
    for key, order, item in versions[1:]:
        tree = trees[order - 1]
        if item.seq <= in_volume.seq and not (tree.finalized and tree.parsed.finalize_seq < merge_seq):
            report.add(Kind.ITEM_OUTDATED, tree.name, key=key_text(key), seq=item.seq, newer=in_volume.seq)


def _sum(versions: list[_Version], trees: list[CheckedLogTree], merge_seq: int) -> StoredTotal:
    """Compute a total from its value in the main tree and the deltas in the log trees."""
    volume = StoredTotal(0, 0)  # from the main tree
    merging = StoredTotal(0, 0)  # from the log trees that are being merged
    other = StoredTotal(0, 0)  # from all other log trees
    volume_seq = 0
    merging_seq = 0
    for _, order, item in versions:
        parsed = XattrTotl.parse(item.value) if item.value else XattrTotl.parse(bytes(XattrTotl.sizeof()))
        if order == 0:
            volume = StoredTotal(parsed.total, parsed.count)
            volume_seq = item.seq
            continue
        tree = trees[order - 1]
        if tree.finalized and tree.parsed.finalize_seq < merge_seq:
            merging = StoredTotal(merging.total + parsed.total, merging.number + parsed.count)
            merging_seq = max(merging_seq, item.seq)
        else:
            other = StoredTotal(other.total + parsed.total, other.number + parsed.count)
    # Deltas that the merge has already applied to the main tree must not be counted twice (spec 04 §13).
    is_unmerged = merging_seq > volume_seq if volume_seq else merging.number > 0
    if not is_unmerged:
        merging = StoredTotal(0, 0)
    return StoredTotal(
        (volume.total + merging.total + other.total) & _MASK, (volume.number + merging.number + other.number) & _MASK
    )


def problems(fmt_vers: int) -> Callable[[BlockItem], str | None]:
    """Return the item validator (`TreeRules.problem_of`) for the main tree and the log trees."""
    types: dict[tuple[int, int], tuple[int, int]] = {
        (Zone.INODE_INDEX, InodeIndexType.META_SEQ): (0, 0),
        (Zone.INODE_INDEX, InodeIndexType.DATA_SEQ): (0, 0),
        (Zone.ORPHAN, ORPHAN_TYPE): (0, 0),
        (Zone.QUOTA, QUOTA_RULE_TYPE): (QuotaRule.sizeof(), QuotaRule.sizeof()),
        (Zone.XATTR_TOTL, 0): (XattrTotl.sizeof(), XattrTotl.sizeof()),
        (Zone.XATTR_INDX, 0): (0, 0),
        (Zone.FS, FsType.INODE): (InodeV1.sizeof(), inode_size(fmt_vers)),
        (Zone.FS, FsType.XATTR): (1, _PART_MAX),
        (Zone.FS, FsType.DIRENT): (_DIRENT_SIZE + 1, _DIRENT_SIZE + NAME_MAX),
        (Zone.FS, FsType.READDIR): (_DIRENT_SIZE + 1, _DIRENT_SIZE + NAME_MAX),
        (Zone.FS, FsType.LINK_BACKREF): (_DIRENT_SIZE + 1, _DIRENT_SIZE + NAME_MAX),
        (Zone.FS, FsType.SYMLINK): (1, _PART_MAX),
        (Zone.FS, FsType.DATA_EXTENT): (16, 16),
    }
    types = {
        (int(zone), int(kind)): sizes for (zone, kind), sizes in types.items() if fmt_vers >= 2 or zone not in _V2_ZONES
    }
    inode = (int(Zone.FS), int(FsType.INODE))

    def problem_of(item: BlockItem) -> str | None:
        kind = (item.key.zone, item.key.type)
        sizes = types.get(kind)
        if sizes is None:
            return FOREIGN
        size = len(item.value)
        if item.flags & _DELETION or sizes[0] <= size <= sizes[1]:
            if kind == inode and size not in (0, *sizes):
                return f"{size} bytes, expected {sizes[0]} or {sizes[1]}"
            return None
        expected = f"{sizes[0]}" if sizes[0] == sizes[1] else f"{sizes[0]} to {sizes[1]}"
        return f"{size} bytes, expected {expected}"

    return problem_of
