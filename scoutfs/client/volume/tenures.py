"""Tenures, which limit how long a node keeps a lock that other nodes want (spec 05 §2.4).  Pure.

Moving a lock is expensive: the old holder writes a record or commits, and the new holder reads what has changed.  A
tenure is a multiple of the measured cost, so nodes that share files spend most of their time on useful work.
"""

from collections import OrderedDict

SHORTEST = 0.05
"""Minimum length of a tenure in seconds."""

LONGEST = 0.15
"""Maximum length of a tenure in seconds."""

COSTS = 8.0
"""Length of a tenure, as a multiple of the cost of a lock move."""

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
    """

    __slots__ = ("end", "granted", "is_busy", "paused_at")

    def __init__(self) -> None:
        self.granted: float | None = None
        self.paused_at: float | None = None
        self.end = 0.0
        self.is_busy = False


class Tenures:
    """Tenures of all of a node's locks.  All times are in seconds on the caller's clock.

    A tenure starts only when the first operation under a new grant has finished.  That operation is slow, because it
    has to read what other nodes have changed.
    """

    def __init__(self) -> None:
        self._tenures: OrderedDict[bytes, _Tenure] = OrderedDict()
        self._first_use = 0.0
        """Estimated seconds from a grant to the end of the first operation under it."""
        self._release = 0.0
        """Estimated seconds needed to release a write lock."""

    @property
    def cost(self) -> float:
        """Estimated cost of moving a lock, in seconds: one release plus the first use after a grant."""
        return self._first_use + self._release

    def requested(self, start: bytes, now: float) -> None:
        """Record that this node has requested the lock named `start` from the server."""
        known = self._tenures.get(start)
        if known is not None and known.paused_at is not None:
            known.is_busy = now - known.paused_at < self.cost / 2
            known.paused_at = None

    def granted(self, start: bytes, now: float) -> None:
        """Record that the lock named `start` was granted."""
        tenure = self._tenures.get(start)
        if tenure is None:
            tenure = self._tenures[start] = _Tenure()
            if len(self._tenures) > TENURES_MAX:
                self._tenures.popitem(last=False)
        else:
            self._tenures.move_to_end(start)
        tenure.granted = now
        tenure.end = now + LONGEST

    def used(self, start: bytes, now: float) -> None:
        """Record that an operation has finished using a lock.  The first use after a grant starts the tenure."""
        tenure = self._tenures.get(start)
        if tenure is not None and tenure.granted is not None:
            self._first_use = max(now - tenure.granted, self._first_use / 2)
            length = min(max(COSTS * self.cost, SHORTEST), LONGEST)
            tenure.granted = None
            tenure.end = now + length

    def released(self, took: float) -> None:
        """Record how many seconds it took to release a write lock.

        The estimate only decays gradually, because a release that needed no commit says little about the next one.
        """
        self._release = max(took, self._release / 2)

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
        return min(max(self.cost, PAUSE), LONGEST_PAUSE)

    def paused(self, start: bytes, now: float) -> None:
        """Record that a lock is released before its tenure ends."""
        tenure = self._tenures.get(start)
        if tenure is not None:
            tenure.paused_at = now
