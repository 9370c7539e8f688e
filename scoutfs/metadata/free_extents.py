"""B-trees of free extents, and moving extents between them (spec 04 §6.2, §6.4)."""

from collections.abc import Iterable, Iterator
from enum import Enum, auto
from itertools import chain
from typing import Any, NamedTuple, Protocol

from scoutfs.format.btree_columns import Parent
from scoutfs.format.extent import Extent, extent_order, free_extent, free_extent_keys
from scoutfs.format.keys import Key, Zone
from scoutfs.metadata.btree import NO_ROOT, Root, after
from scoutfs.metadata.btree_writer import BtreeWriter, ItemExists, NoItem
from scoutfs.metadata.extents import MappedExtent, NoExtent, carry_out, insertion, removal
from scoutfs.metadata.writer import BlockAllocator, BlockWriter, NoBlocks

MOVE_RESERVE = 50
"""Number of metadata blocks that `move_extents` leaves in the allocator for other changes."""

_LENGTH_MAX = 1 << 51
_BY_POSITION = Key(Zone.FREE_EXTENT_BLKNO, 0).sort_bytes, Key(Zone.FREE_EXTENT_BLKNO, Key.ONES.first).sort_bytes
"""First and last key of the position index."""


class AllocatorRoot(NamedTuple):
    """Root of a tree of free extents (`scoutfs.format.alloc.AllocRoot`); `total_len` is the total number of blocks."""

    total_len: int = 0
    flags: int = 0
    root: Root = NO_ROOT

    @classmethod
    def of(cls, parsed: Any) -> AllocatorRoot:
        """Convert a parsed `scoutfs.format.alloc.AllocRoot`."""
        return cls(parsed.total_len, parsed.flags, Root.of(parsed.root))

    def fields(self) -> dict[str, Any]:
        """Return the fields of a `scoutfs.format.alloc.AllocRoot`."""
        return {"total_len": min(self.total_len, Key.ONES.first), "flags": self.flags, "root": self.root.fields()}


NO_EXTENTS = AllocatorRoot()
"""Root of an empty tree."""


class BudgetedAllocator(BlockAllocator, Protocol):
    """Allocator with a known number of remaining blocks."""

    @property
    def remaining_avail(self) -> int:
        """Number of blocks that can be allocated."""

    @property
    def remaining_freed(self) -> int:
        """Number of blocks that can be freed."""

    def is_low(self, blocks: int) -> bool:
        """Return True if fewer than `blocks` can be allocated or freed."""


class FreeExtents:
    """Mutable tree of free extents, indexed both by position and by size.

    Adjacent extents are always merged.  A change that fails is rolled back.  Every method may raise errors from
    `BtreeWriter`.
    """

    def __init__(self, writer: BlockWriter, allocator: BlockAllocator, root: AllocatorRoot = NO_EXTENTS) -> None:
        self.tree = BtreeWriter(writer, allocator, root.root)
        self.total_len = root.total_len
        self.flags = root.flags

    @property
    def root(self) -> AllocatorRoot:
        """Current root of the tree."""
        return AllocatorRoot(self.total_len, self.flags, self.tree.root)

    def find(self, block: int) -> MappedExtent | None:
        """Return the extent that contains a block, or else the next extent, or None if there is neither."""
        return self._next(Key(Zone.FREE_EXTENT_BLKNO, block, 0, 1))

    def find_by_order(self, extent: Extent) -> MappedExtent | None:
        """Return the first extent at or after `extent` in the size index.

        The index is sorted by descending size class, and then by position.
        """
        return self._next_by_size(free_extent_keys(extent)[1])

    def largest(self) -> MappedExtent | None:
        """Return the lowest extent in the largest size class (order), or None if the tree is empty."""
        found = self._next_by_size(Key(Zone.FREE_EXTENT_ORDER))
        if found is None and self.total_len:
            self.report_damage(f"a tree is empty, its root says {self.total_len} blocks")
            self.total_len = 0
        return found

    def extents(self) -> Iterator[Extent]:
        """Yield all extents, sorted by position.  The tree must not be changed during the iteration."""
        for item in self.tree.items(*_BY_POSITION):
            yield free_extent(Key.from_sort_bytes(item.key))

    def count(self, limit: int) -> int:
        """Return the number of extents, or `limit` if there are more.  Reads only the leaves needed for that."""
        count = 0
        for found in self.tree.leaves(*_BY_POSITION):
            start, end = found.leaf.span(found.first, found.last)
            count += end - start
            if count >= limit:
                return limit
        return count

    def blocks_of_change(self) -> int:
        """Return the maximum number of metadata blocks that changing one extent can allocate or free.

        The general bound is so high that a small volume could never move any extents, so a small tree gets a tighter
        bound.  Changing an extent copies at most all of the tree's blocks, and splits or joins a few more for its two
        insertions and up to four deletions.
        """
        root = self.tree.root
        most = blocks_of_change(root.height)
        if root.height != 2:
            return most
        top = self.tree.writer.btree_block(root.ref, 1)
        assert isinstance(top, Parent)
        return min(most, 1 + len(top.refs) + 4 * (1 + root.height))

    def insert(self, extent: Extent) -> None:
        """Add a range of free blocks.  Raises InvalidExtent if any of them are already free."""
        wanted = MappedExtent(extent.start, extent.length)
        carry_out(insertion(self.find, wanted), self._remove, self._insert)

    def add(self, extent: Extent, *others: FreeExtents) -> int:
        """Add a range of free blocks, tolerating double frees.  Return the number of leading blocks processed.

        On a damaged volume, two files may share blocks, which are then freed twice.  The first such overlap is reported
        and skipped, and the caller must call again for the rest of the range.

        others: additional trees whose blocks also count as already free
        """
        end = extent.start + extent.length
        neighbours = [tree.find(extent.start) for tree in (self, *others)]
        found = min((each for each in neighbours if each is not None and each.start < end), default=None)
        if found is None:
            self.insert(extent)
            return extent.length
        if found.start > extent.start:
            self.insert(Extent(extent.start, found.start - extent.start))
        start = max(found.start, extent.start)
        end = min(found.end, end)
        self.report_damage(f"blocks {start}+{end - start} were freed twice")
        return end - extent.start

    def add_all(self, extents: list[Extent], *others: FreeExtents) -> None:
        """Add ranges of free blocks like `add`, and empty the list.  After an error, it holds those that remain."""
        extents[:] = _joined(extents)
        while extents:
            start, length = extents[-1]
            done = self.add(Extent(start, length), *others)
            if done < length:
                extents[-1] = Extent(start + done, length - done)
            else:
                extents.pop()

    def remove(self, extent: Extent) -> None:
        """Remove a range of blocks.  Raises NoExtent or InvalidExtent unless a single extent contains it."""
        carry_out(removal(self.find, extent.start, extent.length), self._remove, self._insert)

    def remove_all(self, extents: list[Extent]) -> None:
        """Remove ranges of blocks like `remove`, with no more metadata blocks than if adjacent ranges were one.

        Shortening the only extent of a tree empties the tree for a moment, and so costs a new root block each time.
        """
        for extent in _joined(extents):
            self.remove(extent)

    def allocate(self, count: int) -> Extent:
        """Allocate up to `count` blocks from the start of one of the largest extents.  Raises NoExtent if empty."""
        found = self.largest()
        if found is None:
            raise NoExtent("no free extent is left")
        extent = Extent(found.start, min(found.length, count))
        self.remove(extent)
        return extent

    def report_damage(self, text: str) -> None:
        """Report corruption that was found and worked around in the tree of free extents."""
        self.tree.writer.report_damage("free extents", text)

    def _next_by_size(self, key: Key) -> MappedExtent | None:
        """Return the next extent in the size index.

        Stale entries that are missing from the position index are deleted.
        """
        while (found := self._next(key)) is not None:
            if self.find(found.start) == found:
                return found
            self.report_damage(f"extent {found.start}+{found.length} is in only one index")
            self.tree.delete(free_extent_keys(Extent(found.start, found.length))[1].sort_bytes)
        return None

    def _next(self, key: Key) -> MappedExtent | None:
        first = key.sort_bytes
        last = Key(key.zone, Key.ONES.first, Key.ONES.type, Key.ONES.second, Key.ONES.third, Key.ONES.fourth).sort_bytes
        while first <= last and (item := self.tree.next(first, last)) is not None:
            extent = free_extent(Key.from_sort_bytes(item.key))
            is_valid = not item.value and extent.length and extent.last <= Key.ONES.first
            if is_valid and (key.zone == Zone.FREE_EXTENT_BLKNO or item.key == free_extent_keys(extent)[1].sort_bytes):
                return MappedExtent(*extent)
            self.report_damage(f"item {Key.from_sort_bytes(item.key)} is not a valid free extent")
            first = after(item.key)
        return None

    def _insert(self, extent: MappedExtent) -> None:
        place, size = (key.sort_bytes for key in free_extent_keys(Extent(extent.start, extent.length)))
        self.tree.insert(place, b"")
        try:
            self.tree.insert(size, b"")
        except ItemExists:
            self.report_damage(f"extent {extent.start}+{extent.length} was in only one index")
        except Exception:
            self.tree.delete(place)
            raise
        self.total_len += extent.length

    def _remove(self, extent: MappedExtent) -> None:
        place, size = (key.sort_bytes for key in free_extent_keys(Extent(extent.start, extent.length)))
        self.tree.delete(place)
        try:
            self.tree.delete(size)
        except NoItem:
            self.report_damage(f"extent {extent.start}+{extent.length} is in only one index")
        except Exception:
            self.tree.insert(place, b"")
            raise
        if extent.length > self.total_len:
            self.report_damage("has more free blocks than its root says")
        self.total_len = max(0, self.total_len - extent.length)


def _joined(extents: list[Extent]) -> list[Extent]:
    """Merge adjacent extents, and return the result in descending order."""
    joined: list[Extent] = []
    for extent in sorted(extents, reverse=True):
        if joined and extent.last + 1 == joined[-1].start:
            extent = Extent(extent.start, extent.length + joined.pop().length)
        joined.append(extent)
    return joined


def blocks_of_change(height: int) -> int:
    """Return the maximum number of blocks that changing one extent can allocate or free in a tree of this height."""
    return (1 + height) * 15


class Stop(Enum):
    """Reason why `move_extents` stopped."""

    DONE = auto()
    BUDGET = auto()
    """This commit's budget is used up; the caller should continue in the next commit."""
    LOW = auto()
    """The allocator has too few blocks left."""
    EMPTY = auto()
    """The source has no extents left."""


class Moved(NamedTuple):
    """Result of `move_extents`: the number of blocks moved, and the reason why it stopped."""

    blocks: int
    stop: Stop


class Zones(NamedTuple):
    """Zones of the data device from which a client should preferably get its blocks.  Bit n of a mask is zone n.

    blocks: size of a zone in 4 KiB blocks, or 0 if zones are not used
    exclusive: mask of the zones that only this client uses, which are the first choice
    vacant: mask of the zones that no client uses, which are the second choice
    """

    blocks: int = 0
    exclusive: int = 0
    vacant: int = 0


NO_ZONES = Zones()
"""No preference for any zone."""


def move_extents(
    target: FreeExtents,
    source: FreeExtents,
    total: int,
    allocator: BudgetedAllocator,
    *,
    zones: Zones = NO_ZONES,
    budget: int = 0,
    limit: int | None = None,
    parts: Iterable[Extent] = (),
) -> Moved:
    """Move up to `total` free blocks from `source` to `target`.

    Raises NoBlocks if the allocator is too low to move anything, and passes on errors from the trees.  Extents that
    were moved before an error are not moved back, so the caller must still store both roots.

    allocator: allocator for the blocks of both trees
    zones: preferred zones of the data device
    budget: maximum number of metadata blocks to allocate or free, or 0 for no limit
    limit: maximum number of extents to move; `budget` does not bound that, because one block holds hundreds of them
    parts: block ranges of `source` to move first, in the given order
    """
    masks = [mask for mask in (zones.exclusive, zones.vacant) if mask] if zones.blocks else []
    preferred = chain(parts, *(_in_zones(source, mask, zones.blocks) for mask in masks))
    avail = allocator.remaining_avail
    freed = allocator.remaining_freed
    moved = 0
    count = 0
    while moved < total:
        found = next(preferred, None) or source.largest()
        if found is None:
            return Moved(moved, Stop.EMPTY)
        part = Extent(found.start, min(found.length, total - moved))
        needed = source.blocks_of_change() + target.blocks_of_change()
        used = max(avail - allocator.remaining_avail, freed - allocator.remaining_freed)
        if count == limit or (budget and used + needed > budget):
            return Moved(moved, Stop.BUDGET)
        if allocator.is_low(MOVE_RESERVE + needed):
            if not moved:
                raise NoBlocks("too few free metadata blocks are left to move free extents")
            return Moved(moved, Stop.LOW)
        source.remove(part)
        try:
            done = target.add(part)
        except Exception:
            source.insert(part)
            raise
        if done < part.length:
            source.insert(Extent(part.start + done, part.length - done))
        moved += done
        count += 1
    return Moved(moved, Stop.DONE)


def _in_zones(extents: FreeExtents, mask: int, zone_blocks: int) -> Iterator[Extent]:
    """Yield ranges of free blocks that start in one of the zones in `mask`, from the largest extents first.

    A range may extend past the end of its zone.  The caller must remove each range from `extents` before it asks for
    the next one.  The search then resumes where it stopped, so that it passes each zone only once for each size class.
    """
    length = _LENGTH_MAX
    zone = 0
    while True:
        found_zone = _first_bit(mask, zone)
        if found_zone is None:
            length //= 8
            zone = 0
            found_zone = _first_bit(mask, 0)
            if not length or found_zone is None:
                return
        found = extents.find_by_order(Extent(found_zone * zone_blocks, length))
        if found is None:
            return
        first = _first_bit(mask, found.start // zone_blocks)
        if first is not None and first <= (found.end - 1) // zone_blocks:
            start = max(first * zone_blocks, found.start)
            yield Extent(start, found.end - start)
        else:
            zone = (found.end - 1) // zone_blocks + 1
            length = 8 ** extent_order(found.length)


def _first_bit(mask: int, start: int) -> int | None:
    """Return the index of the lowest set bit at or above `start`, or None if there is none."""
    rest = mask >> start
    if not rest:
        return None
    lowest_bit = rest & -rest
    return start + lowest_bit.bit_length() - 1
