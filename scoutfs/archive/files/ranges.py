"""Choice of the range to recall for a reader, with a read-ahead that grows while it is sequential (spec 08 §9).  Pure.

The archiver sees only the reads that have to wait.  A *run* is a series of ranges in which the reader waited for each
at the end of the one before.
"""

from collections.abc import Iterable

from scoutfs.api import BlockedCall
from scoutfs.archive.targets.packs import PIECE_SIZE
from scoutfs.archive.targets.read_ahead import REQUEST_SIZE, REQUESTS_MAX, WHOLE_MAX

UNIT = PIECE_SIZE
"""Alignment of all ranges.  A checksum covers no less, and it bounds the number of extents."""
NEAR = 128 << 10
"""Distance from the end of the online data within which a wait counts as sequential, rather than as a seek."""
HEADER = 7 * PIECE_SIZE
"""Length up to which a run may be a look at a header.  file(1) reads this much at each end of a file."""
AHEAD_MAX = 256 * PIECE_SIZE
IN_FLIGHT_MAX = REQUESTS_MAX * REQUEST_SIZE


class RecallRange:
    """Byte range from `start` to `end` of a file of `size` bytes, for a reader that is waiting at `offset`.

    run: length of the run that this range continues
    """

    def __init__(self, offset: int, run: int, size: int) -> None:
        self.start = offset - offset % UNIT if size > WHOLE_MAX else 0
        self.origin = self.start - run
        """Offset at which the run began, apart from any online data that it has skipped."""
        self.reader = self.start
        """Start of the furthest unit that the reader is known to have reached."""
        self._size = size
        self.end = self._wanted_end() if size > WHOLE_MAX else WHOLE_MAX
        self.is_abandoned = False
        """True if the file was closed before the range was complete."""
        self.is_least = False
        """True for the result of `least`."""
        self._is_cut = False

    @classmethod
    def least(cls, offset: int, size: int) -> RecallRange:
        """Return the range from `offset` to the end of its unit, for when the data around it is bad or does not fit."""
        found = cls(offset, 0, size)
        found.start = found.origin = offset
        found.end = offset - offset % UNIT + UNIT
        found.is_least = True
        return found

    def follow(self, calls: Iterable[BlockedCall], position: int) -> None:
        """Adjust `end` to the calls that are waiting for the file, after reading the copy up to `position`."""
        for call in calls:
            if not call.is_read_only or not self.origin <= call.offset < position + IN_FLIGHT_MAX:
                # Give way, but first stage what has already been requested from the target.
                self.end = min(self.end, position - position % UNIT + IN_FLIGHT_MAX)
                self._is_cut = True
            elif call.offset < position + UNIT and call.offset % UNIT < NEAR and not self._is_cut:
                self.reader = max(self.reader, call.offset - call.offset % UNIT)
                self.end = max(self.end, self._wanted_end())

    def _wanted_end(self) -> int:
        run = self.reader - self.origin
        if not run:
            return self.reader + UNIT
        if run < HEADER and self._size > 2 * HEADER:
            # Elsewhere than at the start of a file, a second unit often just means that one read crossed a boundary.
            return self.origin + (min(2 * run + UNIT, HEADER) if self.origin else HEADER)
        if run < 2 * HEADER:
            return self.origin + 2 * HEADER
        return self.reader + min(4 * run, AHEAD_MAX)
