"""Snapshot of a damaged volume for offline readers, which treats an unreadable block as a *hole* in the key space.

Items in a hole are either missing or replaced by older versions from another tree.  A query raises DamagedBlock only
if its result would be wrong without the missing items.  `Damage` supplies any items that can be rebuilt from others.

A block is only considered damaged, rather than stale, if the roots have not changed since its reference was read.
"""

import errno
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from functools import cached_property, partial
from itertools import repeat
from typing import NamedTuple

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

_KEY = struct.Struct(">BQBQQB")
_BLOCK_COUNTS = struct.Struct("<32xQQ")
"""`online_blocks` and `offline_blocks` at the start of the value of an inode item."""
_MAX = 2**64 - 1
_INO_END = 9
"""Offset of the end of the inode number in a key's sort form."""
_TYPE_AT = 9
"""Offset of the type in a key's sort form."""
_HASH_END = 18
"""Offset of the end of the name hash in a key's sort form."""

_LOST = Leaf((), (), (), ())
"""Placeholder for a leaf that cannot be read; compared by identity."""
_UNSURE = Leaf((), (), (), ())
"""Placeholder for the key range of a damaged parent block whose salvaged leaves may be stale or incomplete."""
_EMPTY = Leaf((), (), (), ())
_FLAGS_AT = 8
"""Offset of the flags in the value of an extent."""


class Hole(NamedTuple):
    """Key range whose items cannot be read from one of the trees.

    in_logs: True if that tree is a log tree, so that another tree may have older versions of the items
    reason: message that names the device, the block and the damage
    is_searched: True if leaves found by scanning the device are used in place of the lost items
    """

    first: bytes
    last: bytes
    in_logs: bool
    reason: str
    is_searched: bool = False

    def overlaps(self, first: bytes, last: bytes) -> bool:
        """Return True if the hole overlaps the key range from `first` to `last` inclusive."""
        return self.first <= last and first <= self.last

    def __str__(self) -> str:
        first = _KEY.unpack(self.first)
        last = _KEY.unpack(self.last)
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
"""Callback for a damaged block, which receives a one-line message and a flag that is True if items were lost."""


class Damage:
    """Record of the damage that readers have encountered on a volume so far.

    read_super: reads the superblock
    report: called once for each damaged block; see `Report`
    rebuild: returns the lost items that can be derived from surviving ones; called when a query hits a hole
    """

    def __init__(
        self, read_super: Callable[[], SuperBlock], report: Report, rebuild: Callable[[DamagedSnapshot], Leaf]
    ) -> None:
        self.read_super = read_super
        self.report = report
        self.holes: list[Hole] = []
        self.logs_lost = ""
        """Reason why some log trees could not be found; empty if all of them are known."""
        self._rebuild = rebuild
        self._reasons: dict[Ref, str] = {}
        """Error message for each block that is known to be damaged."""
        self._rebuilt: tuple[Roots, Leaf] | None = None
        """Cached rebuilt items, with the roots that they belong to."""
        self._salvaged: tuple[Roots, Salvaged] | None = None
        """Cached result of the device scan, with the roots that it belongs to."""

    def read[T](
        self, ref: Ref, read: Callable[[], T], is_current: Callable[[], bool], *, is_first: bool = True
    ) -> T | str:
        """Call `read` and return its result, or return an error message if the block at `ref` is damaged.

        is_current: returns False if the roots have changed, in which case a StaleBlockError is passed on
        is_first: False when retrying after an I/O error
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
            # Distinguish a bad sector from an outage: it is bad if it fails both before and after a successful read
            # of the superblock.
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
        """Report a damaged bloom filter once.  No items are lost, because filters only avoid unnecessary reads."""
        if not self._reasons[ref].endswith(_FILTER):
            self._reasons[ref] += _FILTER
            self.report(self._reasons[ref], False)

    def lose_logs(self, reason: str) -> None:
        """Record that some log trees cannot be found, and report this once."""
        if not self.logs_lost:
            self.logs_lost = reason
            self.report(f"{reason}: changes since the last log merge may be lost", True)

    def salvaged(self, snapshot: DamagedSnapshot, used: set[int], holes: list[Hole]) -> Salvaged:
        """Return the leaves that lie within `holes`, scanning the device at most once for the roots of `snapshot`.

        used: block numbers that are reachable from the main tree and the log trees
        holes: key ranges of damaged parent blocks; they are recorded as holes unless the scan's result is exact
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
        """Record and report that the roots of all trees are lost."""
        self.logs_lost = reason
        text = "scanning the whole device for files; old and new states will be mixed, and deleted files may reappear"
        self.report(f"{reason}: {text}", True)

    def rebuilt(self, snapshot: DamagedSnapshot) -> Leaf:
        """Return the lost items that can be rebuilt from others.  The result is cached for the roots of `snapshot`."""
        if self._rebuilt is None or self._rebuilt[0] != snapshot.roots:
            self._rebuilt = snapshot.roots, self._rebuild(snapshot)
        return self._rebuilt[1]

    def has_rebuilt(self, roots: Roots) -> bool:
        """Return True if the rebuilt items for these roots have already been computed."""
        return self._rebuilt is not None and self._rebuilt[0] == roots


_FILTER = ": nothing is lost without this filter, reading is only slower"


class _Needs(Enum):
    """Requirement that a query must meet in order to return a correct result despite a hole."""

    ALL = auto()
    """Every item in the range is required."""
    SOME = auto()
    """A partial result is acceptable, because the caller looks up missing items individually or only lists items."""
    MAIN = auto()
    """The main tree's items are required, but newer versions in log trees may be missing."""
    NAME = auto()
    """The requested directory entry must be found, because a missing entry may have been lost in the hole."""
    BLOCKS = auto()
    """The extents must add up to the inode's block count, because missing extents would read as zeros."""


class _Query(Cursors):
    """Cursors of a query on a damaged volume, with the items that the query requires (`needs`).

    If `rebuilds` is True, reconstructed items are added to the result when the query reaches an unreadable key range.
    """

    needs = _Needs.ALL
    rebuilds = False


class DamagedSnapshot(Snapshot):
    """Snapshot that returns whichever items under `roots` can still be read or rebuilt.

    get_roots: fetches the current roots, in order to distinguish damaged blocks from stale ones
    """

    def __init__(self, blocks: BlockReader, roots: Roots, damage: Damage, get_roots: Callable[[], Roots]) -> None:
        super().__init__(blocks, roots)
        self.damage = damage
        self._get_roots = get_roots
        self._complete: dict[int, bool] = {}
        """For each inode checked so far, True if its surviving extents add up to its block count."""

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
        """Return the value of the item with `key`, or None if it does not exist.

        Raises DamagedBlock if no version of the item is found but one might be in a hole.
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

    def version(self, key: bytes) -> TreeItem | None:
        """Return the newest readable version of the item with `key`, which may be a deletion item."""
        return self._newest(key)[0]

    def surviving(self, first: bytes, last: bytes) -> Iterator[Batch]:
        """Yield batches of the readable items from `first` to `last`, skipping holes and excluding rebuilt items."""
        trees = super().trees_with(first, last)
        query = _Query(Cursor(btree, tree) for tree, btree in trees)
        query.needs = _Needs.SOME
        return self._ascending(query, first, last)

    def is_doubtful(self, first: bytes, last: bytes) -> bool:
        """Return True if the holes found so far may have made items from `first` to `last` missing or outdated."""
        if not any(hole.overlaps(first, last) for hole in self.damage.holes):
            return False
        trees = super().trees_with(first, last)
        return any(_is_hole(found.leaf) for _, btree in trees for found in btree.leaves(first, last))

    def is_current(self) -> bool:
        """Return True if this snapshot's roots are still the volume's current roots."""
        return self._get_roots() == self.roots

    # -- trees ---------------------------------------------------------------------------------------------------------

    @cached_property
    def _trees(self) -> list[tuple[LogTree | None, Btree]]:
        """All trees in order of priority, followed by trees made of the leaves found below damaged parents."""
        # The inherited property would cache this incomplete list, and keep it if a read below raises NotCached.
        trees = self._rooted_trees()
        used: set[int] = set()
        holes = [hole for tree, btree in trees for hole in self._lost_parents(btree.root, tree is not None, used)]
        if self.damage.logs_lost:
            holes.append(Hole(FIRST_KEY, LAST_KEY, True, self.damage.logs_lost, True))
        if holes:
            found = self.damage.salvaged(self, used, holes)
            btrees: list[Btree] = [FoundTree(self.blocks, leaves) for leaves in layers(found.leaves)]
            if not found.is_exact:
                # The salvaged leaves have no bloom filter, so these placeholders must not be filtered out either.
                btrees += [_OneLeaf(self, _UNSURE, hole.first, hole.last) for hole in holes]
            trees += [(LogTree(0, 0, btree.root, NO_REF, b"", False, 0), btree) for btree in btrees]
        return trees

    def _lost_parents(self, root: Root, in_logs: bool, used: set[int]) -> Iterator[Hole]:
        """Yield a hole for each damaged parent block in a tree, and add all reachable block numbers to `used`."""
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
        """Return the newest readable version of an item, and a flag that is True if another version may be lost."""
        newest = None
        in_hole = False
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
        """Raise DamagedBlock unless an inode's surviving extents add up to the block count in the inode.

        Preallocated extents are excluded, because an inode does not count them (spec 06 §5.2).
        """
        ino = _KEY.unpack(first)[1]
        known = self._complete.get(ino)
        if known is None:
            value = self.lookup(_KEY.pack(Zone.FS, ino, FsType.INODE, 0, 0, 0)) or bytes(_BLOCK_COUNTS.size)
            first = _KEY.pack(Zone.FS, ino, FsType.DATA_EXTENT, 0, 0, 0)
            last = _KEY.pack(Zone.FS, ino, FsType.DATA_EXTENT, _MAX, _MAX, 255)
            outdated = self.damage.rebuilt(self)
            blocks = sum(
                _KEY.unpack(key)[4]
                for batch in self.surviving(first, last)
                for key, extent in zip(batch.keys, batch.values)
                if extent[_FLAGS_AT : _FLAGS_AT + 1] != bytes([ExtentFlag.UNWRITTEN]) and _item(outdated, key) is None
            )
            known = blocks == sum(_BLOCK_COUNTS.unpack_from(value))
            self._complete[ino] = known
        if not known:
            reason = self._error(first, last)
            raise DamagedBlock(f"inode {ino} has lost extents, or its blocks have since been freed: {reason}")

    def _error(self, first: bytes, last: bytes) -> DamagedBlock:
        """Return the exception for a query from `first` to `last` that has hit a known hole."""
        reason = next((hole.reason for hole in self.damage.holes if hole.overlaps(first, last)), self.damage.logs_lost)
        return DamagedBlock(reason)


class _DamagedTree(Btree):
    """B-tree that returns the placeholder `_LOST` for leaves that cannot be read.

    lose: if given, receives the error message instead of a hole being recorded
    """

    def __init__(
        self, snapshot: DamagedSnapshot, root: Root, lose: Callable[[str], None] | None, *, in_logs: bool = False
    ) -> None:
        super().__init__(snapshot.blocks, root)
        self._snapshot = snapshot
        self._lose = lose
        self._in_logs = in_logs
        self._is_damaged = False

    def leaf(self, key: bytes) -> CoveringLeaf:
        """Return the leaf that covers `key`.  The whole range of a damaged parent block is treated as one leaf."""
        if not self._is_damaged:
            try:
                return super().leaf(key)
            except StaleBlockError, DamagedBlock, DeviceError:
                # Use the slower walk from now on.  It remembers damaged blocks instead of rereading them for every key.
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
                    # This is not a hole: the leaves that the device scan found below this parent form separate trees.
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
    """In-memory tree that consists of a single leaf covering the keys from `first` to `last`."""

    def __init__(self, snapshot: DamagedSnapshot, leaf: Leaf, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> None:
        super().__init__(snapshot.blocks, Root())
        self._leaf = CoveringLeaf(leaf, first, last)

    def leaf(self, key: bytes) -> CoveringLeaf:
        """Return the single leaf, or an empty leaf if `key` is outside its range."""
        if key < self._leaf.first:
            return CoveringLeaf(_EMPTY, FIRST_KEY, before(self._leaf.first))
        return self._leaf if key <= self._leaf.last else CoveringLeaf(_EMPTY, after(self._leaf.last), LAST_KEY)


def _needs(first: bytes, last: bytes) -> _Needs:
    """Determine from its key range which items a query needs in order to return a correct result."""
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
