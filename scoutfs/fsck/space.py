"""Block ownership: every block must have exactly one owner (spec 04 §14.5, spec 01 §10.7).

Metadata blocks are tracked in a bitmap. Data devices are too large for that, so only the start and end of each extent
are recorded. If the extents cover the device exactly once, every end coincides with the start of another extent, and
the two cancel out; see `reconcile`.
"""

from collections.abc import Iterator

from scoutfs.format.extent import Extent
from scoutfs.fsck.bitmap import Bitmap
from scoutfs.fsck.reconcile import Reconciliation

OWNERS_MAX = 200
"""Maximum number of shared blocks or ranges whose owners are identified. Any others are only counted."""


class MetadataSpace:
    """Tracker for the ownership of metadata blocks.

    Each structure claims the blocks that it refers to, and `shared_count` counts the duplicate claims. After
    `begin_details`, a second walk fills in `owners` for the first `OWNERS_MAX` shared blocks.
    """

    def __init__(self, total: int) -> None:
        self.total = total
        self.shared: set[int] = set()
        self.shared_count = 0
        self.owners: dict[int, list[str]] = {}
        self.free = Bitmap(total)
        """The blocks that are recorded as free in some list or tree."""
        self._claimed = Bitmap(total)

    def claim_free(self, start: int, length: int, owner: str) -> None:
        """Mark blocks as free, and claim them for the free list or tree `owner`."""
        self.free.add(start, length)
        self.claim(start, length, owner)

    def claim(self, start: int, length: int, owner: str) -> None:
        """Record `owner` as the owner of the blocks, whose numbers must be valid."""
        for again in self._claimed.add(start, length):
            if not self.owners:  # Otherwise this is a repeated walk, and the first one has counted the blocks.
                self.shared_count += again.length
            self.shared.update(range(again.start, again.last + 1)[: OWNERS_MAX - len(self.shared)])
        if length == 1:
            if start in self.owners:
                self.owners[start].append(owner)
            return
        for block in self.owners:
            if start <= block < start + length:
                self.owners[block].append(owner)

    def claim_softly(self, start: int, length: int = 1) -> None:
        """Claim blocks tentatively: they are not reported as leaked, and do not conflict with earlier claims."""
        self._claimed.add(start, length)

    def begin_details(self) -> None:
        """Reset all claims for a second walk, which finds the owners of shared blocks."""
        self.owners = {block: [] for block in self.shared}
        self._claimed = Bitmap(self.total)

    def unclaimed(self, first: int) -> Iterator[Extent]:
        """Yield the runs of unowned blocks, starting at block `first`."""
        return self._claimed.gaps(first)


class DataOwners:
    """Tracker for the ownership of the data blocks in the range [first, total).

    If `agrees` is False after a walk, a second walk finds the ranges that have no owner or several, and a third walk
    identifies the owners of the shared ranges.
    """

    def __init__(self, first: int, total: int) -> None:
        self._first = first
        self._total = total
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
        """True if all unowned and shared ranges were found; False if there were too many."""
        return self._ends.complete

    @property
    def agrees(self) -> bool:
        """True if each block has exactly one owner."""
        return self._ends.agrees

    def begin_ranges(self) -> None:
        """Prepare for the second walk, which finds the unowned and shared ranges."""
        self._ends.begin_details()
        self._expect()

    def begin_owners(self) -> None:
        """Prepare for the third walk, which identifies the owners of the shared ranges."""
        self._ranges = list(self._wrong_ranges())
        self.owners = {extent: [] for extent, count in self._ranges[:OWNERS_MAX] if count > 1}

    def wrong(self) -> list[tuple[Extent, int]]:
        """Return the unowned and shared ranges, each with its number of owners."""
        return self._ranges

    def _expect(self) -> None:
        self._ends.add(self._first, -1)
        self._ends.add(self._total, 1)

    def _wrong_ranges(self) -> Iterator[tuple[Extent, int]]:
        count = 1  # the number of owners of the blocks that start at `previous`
        previous = 0
        changes = sorted((int(str(place)), change) for place, change in self._ends.differences().items())
        for place, change in changes:
            if count != 1 and place > previous:
                yield Extent(previous, place - previous), count
            count += change
            previous = place
