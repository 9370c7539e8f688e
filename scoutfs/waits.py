"""Long waits of a node and its server, for the log and for `.scoutfs/waiting`.  Pure.

Nothing registers a wait here.  The tables that exist anyway, such as those of I/O in flight and of unanswered requests,
are sampled once a second, so a short wait costs nothing.
"""

from collections.abc import Hashable, Iterable

Waits = dict[str, float]
"""Seconds waited so far, by a phrase that can follow "waiting for".  All users can read it, so it names no file."""

LONG_WAIT = 10.0
"""Seconds after which a wait is reported."""
SAMPLE_INTERVAL = 1.0
"""Seconds between two samples of the waits."""
NAMED_MAX = 12
"""Maximum number of waits that one line names."""

_PREFIX = "still waiting for "


def long_waits(waits: Waits) -> Waits:
    """Return the waits that have lasted `LONG_WAIT`."""
    return {what: seconds for what, seconds in waits.items() if seconds >= LONG_WAIT}


def waits_text(waits: Waits) -> str:
    """Return one line that names the long waits in the given order; empty if there are none."""
    named = [f"{what} ({seconds:.0f} s)" for what, seconds in long_waits(waits).items()]
    if len(named) > NAMED_MAX:
        named[NAMED_MAX:] = [f"{len(named) - NAMED_MAX} more"]
    return _PREFIX + ", for ".join(named) if named else ""


def shows_outage(waiting: str) -> bool:
    """Return True if the text of `.scoutfs/waiting` has more than long waits, which also occur on a working node."""
    return bool(waiting) and not waiting.startswith(_PREFIX)


class Stopwatch:
    """Timer for waits whose start is not recorded.  It counts from the first sample that has them."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, Hashable], float] = {}

    def sample(self, current: Iterable[tuple[str, Hashable]], now: float) -> Waits:
        """Return the longest wait for each phrase.

        current: each wait's phrase, and a value that tells it from earlier waits with that phrase
        """
        self._since = {wait: self._since.get(wait, now) for wait in current}
        waits: Waits = {}
        for (what, _), since in self._since.items():
            waits[what] = max(waits.get(what, 0.0), now - since)
        return waits


class NewWaits:
    """Filter that passes each long wait once.  Overlapping waits with the same phrase count as one."""

    def __init__(self) -> None:
        self._last_seen: dict[str, float] = {}

    def sample(self, waits: Waits, now: float) -> Waits:
        """Return the long waits that have not been returned before."""
        current = long_waits(waits)
        known = {what: seen for what, seen in self._last_seen.items() if now - seen < LONG_WAIT}
        self._last_seen = known | dict.fromkeys(current, now)
        return {what: seconds for what, seconds in current.items() if what not in known}
