"""Mapping between catalog objects and points in time.

Objects are ordered by their numbers.  Timestamps are only labels, and come from clocks that may be wrong.
"""

import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from typing import NamedTuple

from scoutfs.archive.catalog import catalog, rows
from scoutfs.archive.catalog.rows import CatalogHeader, CatalogRow, DamagedCatalog
from scoutfs.archive.targets.targets import DamagedObject, NoSuchObject, Target

_HEADER_SIZE = 8192
"""Number of bytes to fetch for a header.  This is enough for all but the longest."""
_GZIP = 16 + zlib.MAX_WBITS


class CatalogNumber(NamedTuple):
    """The moment just after a catalog object was written.  It distinguishes objects written in the same second."""

    number: int

    def __str__(self) -> str:
        return f"catalog:{self.number}"


Moment = float | CatalogNumber | None
"""Point in the catalog's history: seconds since 1970, an object number, or None for the latest state."""


class Timeline:
    """Snapshot of a target's catalog listing, taken at `now` (seconds since 1970).  Raises TargetError."""

    def __init__(self, target: Target, now: float) -> None:
        self.target = target
        self.now = int(now)
        self._stored_times = {number: int(each.time) for number, each in catalog.objects(target).items()}
        self.numbers = sorted(self._stored_times)
        self.header = lru_cache(maxsize=64)(self._header)
        """Cached function that returns an object's header, or None if the object is damaged."""

    def last_at(self, at: Moment) -> int:
        """Return the number of the newest object that existed at a moment, or 0 if there was none."""
        if at is None:
            count = len(self.numbers)
        elif isinstance(at, CatalogNumber):
            count = bisect_right(self.numbers, at.number)
        else:
            count = bisect_right(self.numbers, at, key=self.time_of)
        return self.numbers[count - 1] if count else 0

    def headers_back(self, last: int) -> Iterator[CatalogHeader]:
        """Yield the readable headers from object `last` back to the first."""
        positions = reversed(range(bisect_right(self.numbers, last)))
        return filter(None, (self.header(self.numbers[position]) for position in positions))

    def time_of(self, number: int) -> int:
        """Return the time of a catalog object, in seconds since 1970.

        A timestamp that is out of order is replaced by a time between those of the neighboring objects.
        """
        later = (self.numbers[position] for position in range(bisect_right(self.numbers, number), len(self.numbers)))
        before = next(map(self._claimed_time, self.headers_back(number - 1)), 0)
        after = next(map(self._claimed_time, filter(None, map(self.header, later))), self.now)
        header = self.header(number)
        if header is None:
            return before  # the earliest possibility, so that a restore which may need the object reports it
        claimed = self._claimed_time(header)
        if before > after or before <= claimed <= after:
            return claimed
        stored = self._stored_times.get(number, 0)
        return stored if before <= stored <= after else (before + after + 1) // 2

    def _claimed_time(self, header: CatalogHeader) -> int:
        """Return the timestamp in a catalog header.

        Version 0.2.0 wrote no timestamps, so fall back on the object's modification time on the target.  That time is
        capped, because mirroring the target can make it later.
        """
        return header.time or min(self._stored_times.get(header.number, 0), self._first_header_time)

    @cached_property
    def _first_header_time(self) -> int:
        """Upper bound for the times of objects from version 0.2.0, taken from the first headers that have a time."""

        def time_until(number: int) -> int:
            return next(self.headers_back(number), CatalogHeader()).time

        first = bisect_left(self.numbers, True, key=lambda number: time_until(number) > 0)
        return max(map(time_until, self.numbers[first : first + 2]), default=self.now)

    def _header(self, number: int) -> CatalogHeader | None:
        # The header is a gzip member of its own, with a checksum, so the rows need not be fetched.
        with suppress(NoSuchObject, DamagedObject, DamagedCatalog, zlib.error):
            start = b"".join(self.target.get(rows.object_name(number), 0, _HEADER_SIZE))
            member = zlib.decompressobj(_GZIP)
            member.decompress(start)
            if member.eof:
                without_rows = start[: len(start) - len(member.unused_data)] + rows.build_lines([CatalogRow()])
                return rows.parse_object(number, without_rows)[0]
        with suppress(DamagedCatalog):
            return catalog.read(self.target, number)[0]
        return None
