"""Consistent view of the items under one set of roots: `fs_root` merged with all log trees (spec 04 §7.2, §7.3, §13).

The newest version of an item wins, and a deletion item hides all older versions.  The exception is extended attribute
totals, whose items are deltas that are summed across the trees.
"""

import struct
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import batched
from operator import itemgetter
from typing import NamedTuple

from scoutfs.format.block import FormatError, Ref
from scoutfs.format.btree import ItemFlag
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.hashes import bloom_bits
from scoutfs.format.keys import Key, Zone
from scoutfs.locks.ranges import LOCK_GROUP, bloom_key
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, NO_ROOT, Btree, CoveringLeaf, Root, after, before
from scoutfs.metadata.log_trees import LogTree, read_log_trees, read_merge_seq
from scoutfs.metadata.totals import DELTA_FIRST, DELTA_LAST, TreeKind, Versions, sum_deltas

_DELETION = int(ItemFlag.DELETION)


class Roots(NamedTuple):
    """Roots of the volume's B-trees as of one commit.

    The response to GET_ROOTS does not include `log_merge`.  Without it, totals may be wrong during a merge.
    """

    fs_root: Root
    logs_root: Root = NO_ROOT
    srch_root: Root = NO_ROOT
    log_merge: Root = NO_ROOT


class Batch(NamedTuple):
    """Consecutive items in ascending key order, stored as parallel sequences."""

    keys: Sequence[bytes]
    seqs: Sequence[int]
    values: Sequence[bytes]


class Batches(ABC):
    """Interface for reading items in batches or one by one."""

    @abstractmethod
    def batches(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in ascending, non-empty batches."""

    @abstractmethod
    def batches_reversed(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in non-empty batches, last batch first.  Each batch is ascending."""

    def items(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) from `first` to `last` in ascending order, keeping only one leaf per tree in memory."""
        for batch in self.batches(first, last):
            yield from zip(batch.keys, batch.values)

    def items_reversed(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) from `last` down to `first`, keeping only one leaf per tree in memory."""
        for batch in self.batches_reversed(first, last):
            yield from zip(reversed(batch.keys), reversed(batch.values))


class Snapshot(Batches):
    """Read-only view of a volume's items as of the commit that `roots` describes.

    Every method raises StaleBlockError if a block has since been reused.  The caller must then discard everything that
    it has read and start again from newer roots, as `Forest` does.  Methods may also raise DamagedBlock or DeviceError.
    """

    def __init__(self, blocks: BlockReader, roots: Roots) -> None:
        self.blocks = blocks
        self.roots = roots
        self._trees_of_groups: dict[int, list[tuple[LogTree | None, Btree]]] = {}
        """Cache of the trees that may have items in each inode group, according to their bloom filters."""

    @cached_property
    def log_trees(self) -> tuple[LogTree, ...]:
        """All log trees, sorted by rid and nr."""
        return read_log_trees(self.blocks, self.roots.logs_root)

    @cached_property
    def merge_seq(self) -> int:
        """Seq of the log merge in progress, or 0 if there is none."""
        return read_merge_seq(self.blocks, self.roots.log_merge)

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value of the item with `key`, or None if it does not exist.

        Log trees whose bloom filters exclude the key are not read.
        """
        if DELTA_FIRST <= key <= DELTA_LAST:
            batch = next(self.batches(key, key), None)
            return None if batch is None else batch.values[0]
        newest = None
        for _, btree in self.trees_with(key, key):
            item = btree.lookup(key)
            if item is not None and (newest is None or item.seq > newest.seq):
                newest = item
        return None if newest is None or newest.flags & ItemFlag.DELETION else newest.value

    def next(self, key: bytes, last: bytes = LAST_KEY) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the first item from `key` to `last` inclusive, or None if there is none."""
        batch = next(self.batches(key, last), None)
        return None if batch is None else (batch.keys[0], batch.values[0])

    def previous(self, key: bytes, first: bytes = FIRST_KEY) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the last item from `first` to `key` inclusive, or None if there is none."""
        batch = next(self.batches_reversed(first, key), None)
        return None if batch is None else (batch.keys[-1], batch.values[-1])

    def batches(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in ascending, non-empty batches."""
        return self._ascending(self._cursors(first, last), first, last)

    def batches_reversed(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in non-empty batches, last batch first.  Each batch is ascending."""
        return self._descending(self._cursors(first, last), first, last)

    def end_of_leaves(self, first: bytes, last: bytes) -> bytes:
        """Return the highest key, at most `last`, up to which a read from `first` needs only one leaf of each tree."""
        return min(last, *(cursor.at(first).last for cursor in self._cursors(first, last)))

    def _cursors(self, first: bytes, last: bytes) -> Cursors:
        """Return cursors for the trees that may have items from `first` to `last`."""
        return Cursors(Cursor(btree, tree) for tree, btree in self.trees_with(first, last))

    def _ascending(self, cursors: Cursors, first: bytes, last: bytes) -> Iterator[Batch]:
        while first <= last:
            end = _end_of_kind(first, last)
            ranges = [cursor.at(first) for cursor in cursors]
            end = min(end, *(found.last for found in ranges))
            batch = self._merged(cursors, ranges, first, end)
            if batch.keys:
                yield batch
            if end == LAST_KEY:
                return
            first = after(end)

    def _descending(self, cursors: Cursors, first: bytes, last: bytes) -> Iterator[Batch]:
        while first <= last:
            start = _start_of_kind(first, last)
            ranges = [cursor.at(last) for cursor in cursors]
            start = max(start, *(found.first for found in ranges))
            batch = self._merged(cursors, ranges, start, last)
            if batch.keys:
                yield batch
            if start == FIRST_KEY:
                return
            last = before(start)

    @cached_property
    def _trees(self) -> list[tuple[LogTree | None, Btree]]:
        """(Log tree, B-tree) pairs for all trees, in order of priority.  The main tree has None as its log tree."""
        return self._rooted_trees()

    def _rooted_trees(self) -> list[tuple[LogTree | None, Btree]]:
        """Return the main tree and the log trees."""
        logs = ((tree, self._btree(tree.item_root, tree)) for tree in self.log_trees if tree.item_root.ref.blkno)
        return [(None, self._btree(self.roots.fs_root)), *logs]

    def _btree(self, root: Root, tree: LogTree | None = None) -> Btree:
        """Return the B-tree under `root`, which belongs to the log tree `tree`, or to the main tree if that is None."""
        return Btree(self.blocks, root)

    def trees_with(self, first: bytes, last: bytes) -> list[tuple[LogTree | None, Btree]]:
        """Return the trees that may have items from `first` to `last`, in order of priority."""
        if len(self._trees) == 1:
            return self._trees
        if first[0] != Zone.FS:
            return self._trees_under(bloom_key(Key.from_sort_bytes(first), Key.from_sort_bytes(last)))
        group = int.from_bytes(first[:9], "big") // LOCK_GROUP
        if group != int.from_bytes(last[:9], "big") // LOCK_GROUP:
            return self._trees
        found = self._trees_of_groups.get(group)
        if found is None:
            if len(self._trees_of_groups) >= _GROUPS_KEPT:
                self._trees_of_groups.clear()
            found = self._trees_under(Key(Zone.FS, int.from_bytes(first[1:9], "big") & -LOCK_GROUP).build())
            self._trees_of_groups[group] = found
        return found

    def _trees_under(self, start: bytes | None) -> list[tuple[LogTree | None, Btree]]:
        """Return the trees whose bloom filters do not exclude items under a lock; `start` is from `bloom_key`."""
        if start is None:
            return self._trees
        bits = bloom_bits(start)
        return [(tree, btree) for tree, btree in self._trees if tree is None or self._may_hold(tree, bits)]

    def _may_hold(self, tree: LogTree, bits: Sequence[int]) -> bool:
        """Return True unless the bloom filter proves that `tree` has no items for the lock with these hash bits."""
        return tree.may_hold(self.blocks, bits)

    def _merged(self, cursors: Cursors, ranges: list[CoveringLeaf], first: bytes, last: bytes) -> Batch:
        spans = []
        for cursor, found in zip(cursors, ranges):
            start, end = found.leaf.span(first, last)
            if start < end:
                spans.append((cursor, found.leaf, start, end))
        if not spans:
            return _NOTHING
        if DELTA_FIRST <= first <= DELTA_LAST:
            return self._totals(spans)
        if len(spans) == 1:
            _, leaf, start, end = spans[0]
            return _without_deletions(leaf, start, end)
        return _newest(spans)

    def _totals(self, spans: list[tuple[Cursor, Leaf, int, int]]) -> Batch:
        versions: Versions = {}
        for cursor, leaf, start, end in spans:
            kind = self._kind(cursor.tree)
            for i in range(start, end):
                if not leaf.flags[i] & _DELETION:
                    versions.setdefault(leaf.keys[i], []).append((kind, leaf.seqs[i], leaf.values[i]))
        return Batch(*sum_deltas(self.blocks, versions))

    def _kind(self, tree: LogTree | None) -> TreeKind:
        if tree is None:
            return TreeKind.FS
        # If no merge is in progress, `merge_seq` is 0, so no log tree counts as a partly merged input.
        is_input = tree.finalized and tree.finalize_seq < self.merge_seq
        return TreeKind.INPUT if is_input else TreeKind.LOG


class Cursor:
    """Cursor into one tree, which caches the last leaf that it visited.  `tree` is None for the main tree."""

    def __init__(self, btree: Btree, tree: LogTree | None) -> None:
        self.tree = tree
        self._btree = btree
        self._found: CoveringLeaf | None = None

    def at(self, key: bytes) -> CoveringLeaf:
        """Return the leaf that covers `key`."""
        found = self._found
        if found is None or not found.first <= key <= found.last:
            found = self._btree.leaf(key)
            self._found = found
        return found


class Cursors(list[Cursor]):
    """Cursors of one query, one per tree, in order of priority."""


_NOTHING = Batch((), (), ())

_GROUPS_KEPT = 4096
"""Maximum number of inode groups whose matching trees are cached."""


def _without_deletions(leaf: Leaf, start: int, end: int) -> Batch:
    if not any(leaf.flags[start:end]):
        return Batch(leaf.keys[start:end], leaf.seqs[start:end], leaf.values[start:end])
    live = [i for i in range(start, end) if not leaf.flags[i] & _DELETION]
    return Batch([leaf.keys[i] for i in live], [leaf.seqs[i] for i in live], [leaf.values[i] for i in live])


def _newest(spans: list[tuple[Cursor, Leaf, int, int]]) -> Batch:
    """Merge items from several trees, keeping each key's newest version.  If seqs are equal, the first tree wins."""
    newest: dict[bytes, tuple[bytes, int, bytes, int]] = {}
    for _, leaf, start, end in spans:
        columns = (leaf.keys, leaf.seqs, leaf.values, leaf.flags)
        for row in zip(*(column[start:end] for column in columns)):
            known = newest.get(row[0])
            if known is None or row[1] > known[1]:
                newest[row[0]] = row
    rows = sorted((row for row in newest.values() if not row[3] & _DELETION), key=itemgetter(0))
    if not rows:
        return _NOTHING
    keys, seqs, values, _ = zip(*rows)
    return Batch(keys, seqs, values)


def _end_of_kind(first: bytes, last: bytes) -> bytes:
    """Return `last`, lowered if necessary so that the range from `first` does not mix delta items with other items."""
    if first < DELTA_FIRST:
        return min(last, before(DELTA_FIRST))
    return min(last, DELTA_LAST) if first <= DELTA_LAST else last


def _start_of_kind(first: bytes, last: bytes) -> bytes:
    """Return `first`, raised if necessary so that the range up to `last` does not mix delta items with other items."""
    if last > DELTA_LAST:
        return max(first, after(DELTA_LAST))
    return max(first, DELTA_FIRST) if last >= DELTA_FIRST else first


_ROOTS = struct.Struct("<" + 3 * "QQB7x")
"""Equivalent of `scoutfs.format.payloads.NetRoots` that is several times faster."""

ROOTS_SIZE = _ROOTS.size
"""Size of the response to GET_ROOTS: 72 bytes."""


def build_roots(roots: Roots) -> bytes:
    """Encode the response to GET_ROOTS, which does not include `log_merge`."""
    return _ROOTS.pack(*(field for root in roots[:3] for field in (*root.ref, root.height)))


def parse_roots(payload: bytes) -> Roots:
    """Decode the response to GET_ROOTS.  Raises FormatError unless it is exactly 72 bytes long."""
    if len(payload) != ROOTS_SIZE:
        raise FormatError(f"roots of {len(payload)} bytes, expected {ROOTS_SIZE}")
    roots = batched(_ROOTS.unpack(payload), 3, strict=True)
    return Roots(*(Root(Ref(blkno, seq), height) for blkno, seq, height in roots))
