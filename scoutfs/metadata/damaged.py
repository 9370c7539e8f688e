"""Snapshot of a damaged volume for offline readers: an unreadable block is a hole in the items, not an error.

Items in a hole are missing, or come from another tree in an older version.  A query raises DamagedBlock only if its
result would be wrong without the missing items.  `Damage` gets the items that can be rebuilt from others.

A block counts as damaged only if the roots have not changed since the reference to the block was read.
"""

from __future__ import annotations

import errno
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from functools import cached_property, partial
from itertools import repeat
from typing import NamedTuple, TypeVar

from scoutfs.format.block import NO_REF, Ref
from scoutfs.format.btree import ItemFlag
from scoutfs.format.btree_columns import Leaf, Parent
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.blocks import BlockReader, DamagedBlock, StaleBlockError
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, Btree, CoveringLeaf, Root, TreeItem, after, before
from scoutfs.metadata.log_trees import LogTree, parse_log_trees
from scoutfs.metadata.salvage import FoundTree, Salvaged, layers, salvage
from scoutfs.metadata.snapshot import Batch, Cursor, Cursors, Roots, Snapshot
from scoutfs.storage.device import DeviceError, DeviceTooSmall

_T = TypeVar("_T")
_KEY = struct.Struct(">BQBQQB")
_BLOCK_COUNTS = struct.Struct("<32xQQ")
"""`online_blocks` and `offline_blocks` at the start of the value of an inode item."""
_MAX = 2**64 - 1
_INO_END, _TYPE_AT, _HASH_END = 9, 9, 18
"""Offsets in the sort form of a key: end of the inode number, type, end of the name hash."""

_LOST = Leaf((), (), (), ())
"""Stands for a leaf that cannot be read; compared by identity."""
_UNSURE = Leaf((), (), (), ())
"""Marks the range of a damaged parent if the leaves that a search has found may be older ones, or not all."""
_EMPTY = Leaf((), (), (), ())
_FLAGS_AT = 8
"""Offset of the flags in the value of an extent."""


class Hole(NamedTuple):
    """Range of keys whose items cannot be read from one tree.

    in_logs: the tree is a log tree, so older versions of the items may be in another tree
    reason: device, block, and the damage
    is_searched: leaves from a search of the device stand in for the items
    """

    first: bytes
    last: bytes
    in_logs: bool
    reason: str
    is_searched: bool = False

    def overlaps(self, first: bytes, last: bytes) -> bool:
        """Return True if the hole has keys from `first` to `last`."""
        return self.first <= last and first <= self.last

    def __str__(self) -> str:
        first, last = _KEY.unpack(self.first), _KEY.unpack(self.last)
        if last[0] < Zone.FS:
            place = "the indexes"
        else:
            start = first[1] if first[0] == Zone.FS else 1
            end = last[1] if last[0] == Zone.FS else _MAX
            place = f"inodes {start} to {end}" if end != _MAX else f"inodes from {start} on"
        if self.is_searched:
            return f"{self.reason}: the items recovered by scanning may be stale or incomplete in {place}"
        if self.in_logs:
            return f"{self.reason}: changes since the last log merge are lost in {place}"
        return f"{self.reason}: items are lost in {place}"


Report = Callable[[str, bool], None]
"""Callback for a damaged block: a line of text, and True if items are lost."""


class Damage:
    """Damage of a volume, as far as its readers have met it.

    read_super: reads the super block
    report: called once for each damaged block, see `Report`
    rebuild: returns the items that can be derived from others; called when a query meets a hole
    """

    def __init__(
        self, read_super: Callable[[], SuperBlock], report: Report, rebuild: Callable[[DamagedSnapshot], Leaf]
    ) -> None:
        self.read_super, self.report = read_super, report
        self.holes: list[Hole] = []
        self.logs_lost = ""
        """Reason why log trees are missing, empty if all are known."""
        self._rebuild = rebuild
        self._reasons: dict[Ref, str] = {}
        self._rebuilt: tuple[Roots, Leaf] | None = None
        self._salvaged: tuple[Roots, Salvaged] | None = None

    def read(
        self, ref: Ref, read: Callable[[], _T], is_current: Callable[[], bool], *, is_first: bool = True
    ) -> _T | str:
        """Return the result of `read`, or the reason why the block at `ref` is damaged.

        is_current: returns False if the roots have changed: then StaleBlockError is raised
        is_first: False for the second attempt after an I/O error
        """
        reason = self._reasons.get(ref)
        if reason is not None:
            return reason
        try:
            return read()
        except StaleBlockError as error:
            if not is_current():
                raise
            reason = str(error)
        except DamagedBlock as error:
            reason = str(error)
        except DeviceError as error:
            if error.errno != errno.EIO or isinstance(error, DeviceTooSmall):
                raise
            # A sector is bad if it fails before and after a read of the super block; otherwise the device was down.
            self.read_super()
            if is_first:
                return self.read(ref, read, is_current, is_first=False)
            reason = str(error)
        self._reasons[ref] = reason
        return reason

    def add(self, hole: Hole) -> None:
        """Record a hole, and report it once."""
        if hole not in self.holes:
            self.holes.append(hole)
            self.report(str(hole), True)

    def lose_filter(self, ref: Ref) -> None:
        """Report a damaged bloom filter once.  Nothing is lost: filters only save reads."""
        if not self._reasons[ref].endswith(_FILTER):
            self._reasons[ref] += _FILTER
            self.report(self._reasons[ref], False)

    def lose_logs(self, reason: str) -> None:
        """Record that log trees are missing."""
        if not self.logs_lost:
            self.logs_lost = reason
            self.report(f"{reason}: changes since the last log merge may be lost", True)

    def salvaged(self, snapshot: DamagedSnapshot, used: set[int], holes: list[Hole]) -> Salvaged:
        """Return the leaves that are in `holes`, from one search of the device for the roots of `snapshot`.

        used: blocks of the trees of files that can be reached
        holes: ranges of damaged parents; they are recorded unless the search is exact
        """
        if self._salvaged is None or self._salvaged[0] != snapshot.roots:
            found = salvage(snapshot.blocks, self.read_super(), used, {ref.blkno for ref in self._reasons})
            leaves = [leaf for leaf in found.leaves if any(h.first <= leaf.first <= leaf.last <= h.last for h in holes)]
            for hole in holes:
                if found.is_exact:
                    self.report(f"{hole.reason}: a scan of the device found all blocks below it", False)
                else:
                    self.add(hole)
            self._salvaged = snapshot.roots, found._replace(leaves=leaves)
        return self._salvaged[1]

    def lose_roots(self, reason: str) -> None:
        """Record that the roots of all trees are missing."""
        self.logs_lost = reason
        text = "scanning the whole device for files; recently deleted files may reappear"
        self.report(f"{reason}: {text}", True)

    def rebuilt(self, snapshot: DamagedSnapshot) -> Leaf:
        """Return the rebuilt items for the roots of `snapshot`."""
        if self._rebuilt is None or self._rebuilt[0] != snapshot.roots:
            self._rebuilt = snapshot.roots, self._rebuild(snapshot)
        return self._rebuilt[1]

    def has_rebuilt(self, roots: Roots) -> bool:
        """Return True if `rebuilt` has the result for these roots already."""
        return self._rebuilt is not None and self._rebuilt[0] == roots


_FILTER = ": nothing is lost without this filter, reading is only slower"


class _Needs(Enum):
    """Items that a query cannot do without."""

    ALL = auto()
    SOME = auto()
    """The caller looks up missing items one by one, or shows those that it gets."""
    MAIN = auto()
    """Items of the main tree; older versions are accepted."""
    NAME = auto()
    """The name that is looked up: if it is not found, it may be in the hole."""
    BLOCKS = auto()
    """As many extents as the inode has blocks, because missing ones would read as zeros."""


class _Query(Cursors):
    """Cursors with the needs of their query; `rebuilds` is True if a hole adds the tree of rebuilt items."""

    needs = _Needs.ALL
    rebuilds = False


class DamagedSnapshot(Snapshot):
    """Items under `roots`, as far as they can be read or rebuilt.

    get_roots: fetches the current roots, to tell damaged blocks from stale ones
    """

    def __init__(self, blocks: BlockReader, roots: Roots, damage: Damage, get_roots: Callable[[], Roots]) -> None:
        super().__init__(blocks, roots)
        self.damage = damage
        self._get_roots = get_roots
        self._complete: dict[int, bool] = {}

    @cached_property
    def log_trees(self) -> tuple[LogTree, ...]:
        """All readable log trees, sorted by rid and nr."""
        btree = _DamagedTree(self, self.roots.logs_root, self.damage.lose_logs)
        found: list[LogTree] = []
        for item in btree.items():
            try:
                found += parse_log_trees(self.blocks.device.path, [item])
            except DamagedBlock as error:
                self.damage.lose_logs(str(error))
        return tuple(found)

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value of the item with `key`, None if there is none.

        Raises DamagedBlock if no version is known, and one may be in a hole.
        """
        if key[0] != Zone.FS:
            found = next(self.batches(key, key), None)
            return None if found is None else found.values[0]
        newest, in_hole = self._newest(key)
        if newest is None and in_hole:
            newest = _item(self.damage.rebuilt(self), key)
            if newest is None:
                raise self._error(key, key)
        return None if newest is None or newest.flags & ItemFlag.DELETION else newest.value

    def survives(self, key: bytes) -> bool:
        """Return True if a version of the item with `key` can be read."""
        return self._newest(key)[0] is not None

    def surviving(self, first: bytes, last: bytes) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in batches, without those in holes and without rebuilt ones."""
        trees = super().trees_with(first, last)
        query = _Query(Cursor(btree, tree) for tree, btree in trees)
        query.needs = _Needs.SOME
        return self._ascending(query, first, last)

    def is_doubtful(self, first: bytes, last: bytes) -> bool:
        """Return True if items from `first` to `last` may be missing or outdated, by the holes met so far."""
        if not any(hole.overlaps(first, last) for hole in self.damage.holes):
            return False
        trees = super().trees_with(first, last)
        return any(_is_hole(found.leaf) for _, btree in trees for found in btree.leaves(first, last))

    def is_current(self) -> bool:
        """Return False if the roots have changed."""
        return self._get_roots() == self.roots

    # -- trees ---------------------------------------------------------------------------------------------------------

    @cached_property
    def _trees(self) -> list[tuple[LogTree | None, Btree]]:
        """All trees in order of priority, with the leaves that were found without their parents."""
        trees = super()._trees
        used: set[int] = set()
        holes = [hole for tree, btree in trees for hole in self._lost_parents(btree.root, tree is not None, used)]
        if self.damage.logs_lost:
            holes.append(Hole(FIRST_KEY, LAST_KEY, True, self.damage.logs_lost, True))
        if holes:
            found = self.damage.salvaged(self, used, holes)
            btrees: list[Btree] = [FoundTree(self.blocks, leaves) for leaves in layers(found.leaves)]
            if not found.is_exact:
                # No bloom filter limits the found leaves, so none may limit the doubt.
                btrees += [_OneLeaf(self, _UNSURE, hole.first, hole.last) for hole in holes]
            trees += [(LogTree(0, 0, btree.root, NO_REF, b"", False, 0), btree) for btree in btrees]
        return trees

    def _lost_parents(self, root: Root, in_logs: bool, used: set[int]) -> Iterator[Hole]:
        """Yield the ranges of the damaged parents of a tree; add the blocks that can be reached to `used`."""
        pending = [(root.ref, root.height - 1, FIRST_KEY, LAST_KEY)] if root.height else []
        while pending:
            ref, level, first, last = pending.pop()
            used.add(ref.blkno)
            if not level:
                continue
            block = self.damage.read(ref, partial(self.blocks.btree_block, ref, level), self.is_current)
            if isinstance(block, Parent):
                starts = [first, *map(after, block.keys[:-1])]
                pending += zip(block.refs, repeat(level - 1), starts, block.keys)
            else:
                yield Hole(first, last, in_logs, str(block), True)

    def _btree(self, root: Root, tree: LogTree | None = None) -> Btree:
        return _DamagedTree(self, root, None, in_logs=tree is not None)

    def trees_with(self, first: bytes, last: bytes) -> list[tuple[LogTree | None, Btree]]:
        found = super().trees_with(first, last)
        if first[0] == last[0] == Zone.FS and self.damage.has_rebuilt(self.roots):
            return [*found, (None, self._rebuilt())]
        return found

    def _may_hold(self, tree: LogTree, bits: Sequence[int]) -> bool:
        found = self.damage.read(tree.bloom_ref, lambda: tree.may_hold(self.blocks, bits), self.is_current)
        if isinstance(found, str):
            self.damage.lose_filter(tree.bloom_ref)
            return True
        return found

    def _rebuilt(self) -> Btree:
        return _OneLeaf(self, self.damage.rebuilt(self))

    def _newest(self, key: bytes) -> tuple[TreeItem | None, bool]:
        """Return the newest known version of an item, and True if another one may be in a hole."""
        newest, in_hole = None, False
        for _, btree in self.trees_with(key, key):
            leaf = btree.leaf(key).leaf
            in_hole = in_hole or _is_hole(leaf)
            item = _item(leaf, key)
            if item is not None and (newest is None or item.seq > newest.seq):
                newest = item
        return newest, in_hole

    # -- queries -------------------------------------------------------------------------------------------------------

    def _cursors(self, first: bytes, last: bytes) -> Cursors:
        query = _Query(super()._cursors(first, last))
        query.needs = _needs(first, last)
        query.rebuilds = not self.damage.has_rebuilt(self.roots)
        return query

    def _merged(self, cursors: Cursors, ranges: list[CoveringLeaf], first: bytes, last: bytes) -> Batch:
        assert isinstance(cursors, _Query)
        needs = cursors.needs
        lost = [cursor for cursor, found in zip(cursors, ranges) if found.leaf is _LOST]
        if not any(_is_hole(found.leaf) for found in ranges) or (needs is _Needs.ALL and not lost):
            return super()._merged(cursors, ranges, first, last)
        if needs is _Needs.ALL:
            raise self._error(first, last)
        if cursors.rebuilds:
            cursors.rebuilds = False
            cursors.append(Cursor(self._rebuilt(), None))
            ranges.append(cursors[-1].at(first))
        ino = _KEY.unpack(first)[1]
        if needs is _Needs.MAIN and any(cursor.tree is None for cursor in lost) and not self._is_rebuilt(ino):
            raise self._error(first, last)
        if needs is _Needs.BLOCKS:
            self._check_blocks(first, last)
        batch = super()._merged(cursors, ranges, first, last)
        if needs is _Needs.NAME and lost and not batch.keys:
            raise self._error(first, last)
        return batch

    def _is_rebuilt(self, ino: int) -> bool:
        return _item(self.damage.rebuilt(self), _KEY.pack(Zone.FS, ino, FsType.INODE, 0, 0, 0)) is not None

    def _check_blocks(self, first: bytes, last: bytes) -> None:
        """Raise DamagedBlock unless the extents of an inode that count have as many blocks as the inode.

        An inode does not count its preallocated blocks (spec 06 §5.2).
        """
        ino = _KEY.unpack(first)[1]
        known = self._complete.get(ino)
        if known is None:
            value = self.lookup(_KEY.pack(Zone.FS, ino, FsType.INODE, 0, 0, 0)) or bytes(_BLOCK_COUNTS.size)
            first, last = (_KEY.pack(Zone.FS, ino, FsType.DATA_EXTENT, n, n, n & 255) for n in (0, _MAX))
            outdated = self.damage.rebuilt(self)
            blocks = sum(
                _KEY.unpack(key)[4]
                for batch in self.surviving(first, last)
                for key, extent in zip(batch.keys, batch.values)
                if extent[_FLAGS_AT : _FLAGS_AT + 1] != bytes([ExtentFlag.UNWRITTEN]) and _item(outdated, key) is None
            )
            known = self._complete[ino] = blocks == sum(_BLOCK_COUNTS.unpack_from(value))
        if not known:
            reason = self._error(first, last)
            raise DamagedBlock(f"inode {ino} has lost extents, or its blocks have since been freed: {reason}")

    def _error(self, first: bytes, last: bytes) -> DamagedBlock:
        """Return the error for items from `first` to `last` that are in a known hole."""
        reason = next((hole.reason for hole in self.damage.holes if hole.overlaps(first, last)), self.damage.logs_lost)
        return DamagedBlock(reason)


class _DamagedTree(Btree):
    """Tree with `_LOST` in place of leaves that cannot be read.

    lose: callback for the reason, instead of recording a hole
    """

    def __init__(
        self, snapshot: DamagedSnapshot, root: Root, lose: Callable[[str], None] | None, *, in_logs: bool = False
    ) -> None:
        super().__init__(snapshot.blocks, root)
        self._snapshot, self._lose, self._in_logs = snapshot, lose, in_logs
        self._is_damaged = False

    def leaf(self, key: bytes) -> CoveringLeaf:
        """Return the leaf that covers `key`; the range of a damaged parent block is one leaf."""
        if not self._is_damaged:
            try:
                return super().leaf(key)
            except (StaleBlockError, DamagedBlock, DeviceError):
                # do not read the damaged block again for every key
                self._is_damaged = True
        return self._leaf_or_hole(key)

    def _leaf_or_hole(self, key: bytes) -> CoveringLeaf:
        ref, height = self.root
        first, last = FIRST_KEY, LAST_KEY
        reason = f"{self.blocks.name(ref)}: tree height is {height}"
        for level in range(height - 1, -1, -1):
            read = partial(self.blocks.btree_block, ref, level)
            block = self._snapshot.damage.read(ref, read, self._snapshot.is_current)
            if isinstance(block, Leaf):
                return CoveringLeaf(block, first, last)
            if isinstance(block, str):
                reason = block
                if level and self._lose is None:
                    # The leaves of the search are trees of their own.
                    return CoveringLeaf(_EMPTY, first, last)
                break
            index = bisect_left(block.keys, key)
            if index:
                first = max(first, after(block.keys[index - 1]))
            if index == len(block.keys):
                reason = f"{self.blocks.name(ref)}: no child for keys from {Key.from_sort_bytes(first)} on"
                break
            last = min(last, block.keys[index])
            ref = block.refs[index]
        if self._lose is not None:
            self._lose(reason)
        else:
            self._snapshot.damage.add(Hole(first, last, self._in_logs, reason))
        return CoveringLeaf(_LOST, first, last)


class _OneLeaf(Btree):
    """Tree of one leaf in memory, which covers the keys from `first` to `last`."""

    def __init__(self, snapshot: DamagedSnapshot, leaf: Leaf, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> None:
        super().__init__(snapshot.blocks, Root())
        self._leaf = CoveringLeaf(leaf, first, last)

    def leaf(self, key: bytes) -> CoveringLeaf:
        """Return the leaf, or an empty one for keys outside of it."""
        if key < self._leaf.first:
            return CoveringLeaf(_EMPTY, FIRST_KEY, before(self._leaf.first))
        return self._leaf if key <= self._leaf.last else CoveringLeaf(_EMPTY, after(self._leaf.last), LAST_KEY)


def _needs(first: bytes, last: bytes) -> _Needs:
    """Return the needs of a query for the items from `first` to `last`."""
    if first[0] != Zone.FS or last[0] != Zone.FS:
        return _Needs.ALL
    if first[:_INO_END] != last[:_INO_END]:
        return _Needs.SOME
    if first[_TYPE_AT] != last[_TYPE_AT]:
        return _Needs.ALL
    if first[_TYPE_AT] == FsType.XATTR:
        return _Needs.MAIN
    if first[_TYPE_AT] == FsType.DATA_EXTENT:
        return _Needs.BLOCKS
    is_name = first[_TYPE_AT] == FsType.DIRENT and first[:_HASH_END] == last[:_HASH_END]
    return _Needs.NAME if is_name else _Needs.SOME


def _is_hole(leaf: Leaf) -> bool:
    return leaf is _LOST or leaf is _UNSURE


def _item(leaf: Leaf, key: bytes) -> TreeItem | None:
    index = bisect_left(leaf.keys, key)
    if index == len(leaf.keys) or leaf.keys[index] != key:
        return None
    return TreeItem(key, leaf.seqs[index], leaf.flags[index], leaf.values[index])
