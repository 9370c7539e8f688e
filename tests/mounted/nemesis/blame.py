"""Times in which a host may be fenced, or may fail requests.  Pure."""

import math
from collections import defaultdict

GRACE = 3.0
"""Seconds that a fence or an error may arrive after the end of its cause, because it was on its way."""


class Excuses:
    """Periods for each host, in seconds."""

    def __init__(self) -> None:
        self._periods: defaultdict[int, list[tuple[float, float]]] = defaultdict(list)

    def begin(self, host: int, now: float) -> None:
        """Begin a period, unless one is open."""
        if not self.covers(host, math.inf):
            self._periods[host].append((now, math.inf))

    def end(self, host: int, now: float) -> None:
        """End the open period, if there is one."""
        if self.covers(host, math.inf):
            self._periods[host][-1] = (self._periods[host][-1][0], now + GRACE)

    def covers(self, host: int, time: float) -> bool:
        """Return True if `time` is in a period of the host."""
        return any(start <= time <= end for start, end in reversed(self._periods[host]))
