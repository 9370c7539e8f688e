"""The order in which files that were released unfinished may continue (spec 08 §4.2).  Pure.

A write needs its whole file online.  If the files that are being written do not fit together, one has to go offline,
and its recall would at once take back the space that it has freed.  So it is *held*: its requests for space wait until
one of its *rivals*, the files that it has made room for, is finished.
"""

from collections.abc import Collection

from scoutfs.api import SpacePlan

HOLD_MAX = 30.0
"""Seconds after which the next file may continue even though no rival is finished, since one may stay open forever."""


class Holds:
    """The held files, oldest first, and their rivals, by inode number.  Times are monotonic seconds."""

    def __init__(self) -> None:
        self.held: tuple[int, ...] = ()
        self.rivals = set[int]()
        self._moved_at = 0.0

    @property
    def room(self) -> int:
        """Number of further files that can be held."""
        return SpacePlan.held_max() - len(self.held)

    def add(self, victims: Collection[int], waiting: Collection[int], now: float) -> None:
        """Hold the files `victims` in favor of the others among `waiting`."""
        if not self.held:
            self._moved_at = now
        self.held = tuple(dict.fromkeys((*self.held, *victims)))
        self.rivals = self.rivals.union(waiting).difference(self.held)

    def advance(self, finished: Collection[int], now: float) -> None:
        """Let one held file continue for each rival among `finished`.  It becomes a rival of the others."""
        count = len(self.rivals.intersection(finished))
        self.rivals.difference_update(finished)
        if not self.rivals or now - self._moved_at >= HOLD_MAX:
            count = max(count, 1)
        if count:
            self._moved_at = now
            self.rivals.update(self.held[:count])
            self.held = self.held[count:]
        if not self.held:
            self.rivals.clear()
