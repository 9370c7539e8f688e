"""Tenures, which limit how long a node keeps a lock that other nodes want (spec 05 §2.4).  Pure.

Moving a lock is expensive: the old holder writes a record or commits, and the new holder reads what has changed.  A
tenure is a multiple of the measured cost, so nodes that share files spend most of their time on useful work.  Each lock
has its own cost: a long commit for one must not delay the cheap moves of another.
"""

from collections import OrderedDict

SHORTEST = 0.05
"""Minimum length of a tenure in seconds."""

LONGEST = 0.15
"""Maximum length of a tenure in seconds."""

COSTS = 8.0
"""Length of a tenure, as a multiple of the cost of a lock move."""

FIRST_RELEASE = LONGEST / COSTS
"""Assumed seconds for the first release of a lock.  That may take a commit, so its tenure is the longest."""

PAUSE = 0.003
"""Idle time in seconds after which a revoked lock is released early, before its tenure ends.

A lock that is already idle when it is revoked is usually released immediately; see `Tenures.has_stopped`.
"""

LONGEST_PAUSE = 0.03
"""Maximum idle time in seconds before an early release.

A lock gets a longer idle time than `PAUSE` if its last early release was premature.
"""

TENURES_MAX = 1024
"""Maximum number of locks whose last tenure is remembered."""


class _Tenure:
    """Timing of a node's current or most recent tenure of one lock.

    granted: time of the grant, or None once an operation has finished using the lock
    end: time at which the tenure ends
    paused_at: time at which the lock was released early, or None if it was not
    is_busy: True if the node needed the lock again right after the last early release
    is_awaited: True if an operation was waiting for the grant; otherwise the time until the first use is no cost
    first_use: estimated seconds from a grant to the end of the first operation under it
    release: estimated seconds needed to release the lock
    """

    __slots__ = ("end", "first_use", "granted", "is_awaited", "is_busy", "paused_at", "release")

    def __init__(self) -> None:
        self.granted: float | None = None
        self.paused_at: float | None = None
        self.end = 0.0
        self.is_busy = self.is_awaited = False
        self.first_use = 0.0
        self.release = FIRST_RELEASE

    @property
    def cost(self) -> float:
        """Estimated cost of moving the lock, in seconds."""
        return self.first_use + self.release


def _estimate(previous: float, took: float) -> float:
    """Return the next estimate of a duration.

    It only decays gradually, because a move that needed no commit says little about the next one.  The bound makes it
    recover from a stall within a few moves.
    """
    return max(min(took, LONGEST), previous / 2)


class Tenures:
    """Tenures of all of a node's locks.  All times are in seconds on the caller's clock.

    A tenure starts only when the first operation under a new grant has finished.  That operation is slow, because it
    has to read what other nodes have changed.
    """

    def __init__(self) -> None:
        self._tenures: OrderedDict[bytes, _Tenure] = OrderedDict()

    def requested(self, start: bytes, now: float) -> None:
        """Record that this node has requested the lock named `start` from the server."""
        known = self._tenures.get(start)
        if known is not None and known.paused_at is not None:
            known.is_busy = now - known.paused_at < known.cost / 2
            known.paused_at = None

    def granted(self, start: bytes, now: float, *, is_awaited: bool = True) -> None:
        """Record that the lock named `start` was granted."""
        tenure = self._tenures.get(start)
        if tenure is None:
            tenure = self._tenures[start] = _Tenure()
            if len(self._tenures) > TENURES_MAX:
                self._tenures.popitem(last=False)
        else:
            self._tenures.move_to_end(start)
        tenure.granted = now
        tenure.is_awaited = is_awaited
        tenure.end = now + LONGEST

    def used(self, start: bytes, now: float) -> None:
        """Record that an operation has finished using a lock.  The first use after a grant starts the tenure."""
        tenure = self._tenures.get(start)
        if tenure is not None and tenure.granted is not None:
            if tenure.is_awaited:
                tenure.first_use = _estimate(tenure.first_use, now - tenure.granted)
            length = min(max(COSTS * tenure.cost, SHORTEST), LONGEST)
            tenure.granted = None
            tenure.end = now + length

    def released(self, start: bytes, took: float) -> None:
        """Record how many seconds it took to release a lock."""
        if (tenure := self._tenures.get(start)) is not None:
            tenure.release = _estimate(tenure.release, took)

    def end(self, start: bytes) -> float:
        """Return the time at which a lock's tenure ends, or 0 if it is unknown."""
        tenure = self._tenures.get(start)
        return 0.0 if tenure is None else tenure.end

    def has_stopped(self, start: bytes) -> bool:
        """Return True if a lock that is idle when it is revoked can be released immediately.

        That is the case unless the lock has not been used since its grant, or its last early release was premature.
        """
        tenure = self._tenures.get(start)
        return tenure is None or (tenure.granted is None and not tenure.is_busy)

    def pause(self, start: bytes) -> float:
        """Return how many seconds a revoked lock must be idle before it is released ahead of the end of its tenure."""
        tenure = self._tenures.get(start)
        if tenure is None or not tenure.is_busy:
            return PAUSE
        return min(max(tenure.cost, PAUSE), LONGEST_PAUSE)

    def paused(self, start: bytes, now: float) -> None:
        """Record that a lock is released before its tenure ends."""
        tenure = self._tenures.get(start)
        if tenure is not None:
            tenure.paused_at = now
