"""Ownership of blocks: each block has exactly one owner (spec 04 §14.5, spec 01 §10.7).

A bitmap covers the metadata blocks. Data devices are too large for that: only the start and the end of each extent are
recorded. If the extents cover the device exactly once, each end is the start of another extent, and the two cancel out;
see `reconcile`.
"""

from __future__ import annotations

from collections.abc import Iterator

from scoutfs.format.extent import Extent
from scoutfs.fsck.bitmap import Bitmap
from scoutfs.fsck.reconcile import Reconciliation

OWNERS_MAX = 200
"""Maximum number of blocks or ranges whose owners are searched; more are only counted."""


class MetadataSpace:
    """Owners of the blocks of the metadata device.

    Each structure claims the blocks that it refers to; `shared_count` counts repeated claims. After `begin_details`, a
    second walk finds the `owners` of the first of these blocks.
    """

    def __init__(self, total: int) -> None:
        self.total = total
        self.shared: set[int] = set()
        self.shared_count = 0
        self.owners: dict[int, list[str]] = {}
        self.free = Bitmap(total)
        """Blocks that a list or tree of free blocks contains."""
        self._claimed = Bitmap(total)

    def claim_free(self, start: int, length: int, owner: str) -> None:
        """Record free blocks, which belong to the list or tree `owner`."""
        self.free.add(start, length)
        self.claim(start, length, owner)

    def claim(self, start: int, length: int, owner: str) -> None:
        """Record `owner` as the owner of the blocks, whose numbers must be valid."""
        for again in self._claimed.add(start, length):
            self.shared_count += 0 if self.owners else again.length
            self.shared.update(range(again.start, again.last + 1)[: OWNERS_MAX - len(self.shared)])
        if length == 1:
            if start in self.owners:
                self.owners[start].append(owner)
            return
        for block in self.owners:
            if start <= block < start + length:
                self.owners[block].append(owner)

    def claim_softly(self, start: int, length: int = 1) -> None:
        """Record a possible owner: it prevents a leak report, but does not conflict with other owners."""
        self._claimed.add(start, length)

    def begin_details(self) -> None:
        """Reset all claims for a second walk, which finds the owners of shared blocks."""
        self.owners = {block: [] for block in self.shared}
        self._claimed = Bitmap(self.total)

    def unclaimed(self, first: int) -> Iterator[Extent]:
        """Yield the runs of blocks without an owner from block `first` on."""
        return self._claimed.gaps(first)


class DataOwners:
    """Owners of the blocks `first` to `total` - 1 of the data device.

    If `agrees` is False after a walk, a second walk finds the ranges with no owner or several owners, and a third walk
    finds these owners.
    """

    def __init__(self, first: int, total: int) -> None:
        self._first, self._total = first, total
        self._ends = Reconciliation()
        self._ranges: list[tuple[Extent, int]] = []
        self.owners: dict[Extent, list[str]] = {}
        self._expect()

    def claim(self, extent: Extent, owner: str) -> None:
        """Record `owner` as the owner of `extent`, which must lie on the device."""
        self._ends.add(extent.start, 1)
        self._ends.add(extent.start + extent.length, -1)
        for wanted, owners in self.owners.items():
            if extent.start <= wanted.last and wanted.start <= extent.last:
                owners.append(owner)

    @property
    def complete(self) -> bool:
        """True if all wrong ranges were found."""
        return self._ends.complete

    @property
    def agrees(self) -> bool:
        """True if each block has exactly one owner."""
        return self._ends.agrees

    def begin_ranges(self) -> None:
        """Begin the walk that finds the wrong ranges."""
        self._ends.begin_details()
        self._expect()

    def begin_owners(self) -> None:
        """Begin the walk that finds the owners of the wrong ranges."""
        self._ranges = list(self._wrong_ranges())
        self.owners = {extent: [] for extent, count in self._ranges[:OWNERS_MAX] if count > 1}

    def wrong(self) -> list[tuple[Extent, int]]:
        """Return the ranges with no owner or several owners, with the number of owners."""
        return self._ranges

    def _expect(self) -> None:
        self._ends.add(self._first, -1)
        self._ends.add(self._total, 1)

    def _wrong_ranges(self) -> Iterator[tuple[Extent, int]]:
        count, previous = 1, 0
        for place, change in sorted((int(str(place)), change) for place, change in self._ends.differences().items()):
            if count != 1 and place > previous:
                yield Extent(previous, place - previous), count
            count, previous = count + change, place
