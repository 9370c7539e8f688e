"""Tenures: how long a mount keeps a lock that other mounts request (spec 05 §2.4).  Pure.

To move a lock, a mount commits its changes, and the next one fetches roots and reads the changed blocks.  All
limits are multiples of what that takes, so that mounts that use the same files spend most of their time working.
"""

from __future__ import annotations

from collections import OrderedDict

SHORTEST, LONGEST = 0.05, 0.15
"""Limits for a tenure in seconds."""

COSTS = 8.0
"""Length of a tenure, as a multiple of the cost of a lock move."""

PAUSE = 0.003
"""Seconds without a use after which a lock that was in use at the request is released before its tenure ends."""

LONGEST_PAUSE = 0.03
"""Upper limit for this time, in seconds, if the lock was needed again right after such a release."""

TENURES_MAX = 1024
"""Maximum number of locks whose last tenure is remembered."""


class _Tenure:
    """Tenure of a lock.

    granted: time of the grant, None once an operation has used the lock since
    end: end of the tenure
    paused_at: time of a release before the end, None if there was none
    is_busy: the lock was needed again right after such a release
    """

    __slots__ = ("end", "granted", "is_busy", "paused_at")

    def __init__(self) -> None:
        self.granted: float | None = None
        self.paused_at: float | None = None
        self.end = 0.0
        self.is_busy = False


class Tenures:
    """Tenures of the locks of a mount.  All times are seconds of the caller's clock.

    A tenure begins when the first operation under a new grant has ended.  That operation is slow, since it reads what
    other mounts have changed.
    """

    def __init__(self) -> None:
        self._tenures: OrderedDict[bytes, _Tenure] = OrderedDict()
        self._first_use = self._release = 0.0

    @property
    def cost(self) -> float:
        """Duration of a lock move: of a release, and of the first use after a grant."""
        return self._first_use + self._release

    def requested(self, start: bytes, now: float) -> None:
        """Record a request for the lock with the name `start`."""
        known = self._tenures.get(start)
        if known is not None and known.paused_at is not None:
            known.is_busy = now - known.paused_at < self.cost / 2
            known.paused_at = None

    def granted(self, start: bytes, now: float) -> None:
        """Record a grant."""
        tenure = self._tenures.get(start)
        if tenure is None:
            tenure = self._tenures[start] = _Tenure()
            if len(self._tenures) > TENURES_MAX:
                self._tenures.popitem(last=False)
        else:
            self._tenures.move_to_end(start)
        tenure.granted, tenure.end = now, now + LONGEST

    def used(self, start: bytes, now: float) -> None:
        """Record the end of a use; only the first one after a grant counts."""
        tenure = self._tenures.get(start)
        if tenure is not None and tenure.granted is not None:
            self._first_use = max(now - tenure.granted, self._first_use / 2)
            tenure.granted, tenure.end = None, now + min(max(COSTS * self.cost, SHORTEST), LONGEST)

    def released(self, took: float) -> None:
        """Record how long it took to release a lock for writing.

        A release without a commit takes no time, and says little about the next one.
        """
        self._release = max(took, self._release / 2)

    def end(self, start: bytes) -> float:
        """Return the end of the tenure of a lock, 0 if it is not known."""
        tenure = self._tenures.get(start)
        return 0.0 if tenure is None else tenure.end

    def has_stopped(self, start: bytes) -> bool:
        """Return True if a lock that is unused when it is requested back is released without a pause.

        It is, unless the first use is still to come, or the last release before the end of a tenure was too early.
        """
        tenure = self._tenures.get(start)
        return tenure is None or (tenure.granted is None and not tenure.is_busy)

    def pause(self, start: bytes) -> float:
        """Return the time in seconds without a use after which a lock is released before its tenure ends."""
        tenure = self._tenures.get(start)
        return PAUSE if tenure is None or not tenure.is_busy else min(max(self.cost, PAUSE), LONGEST_PAUSE)

    def paused(self, start: bytes, now: float) -> None:
        """Record that a lock is released before its tenure ends."""
        tenure = self._tenures.get(start)
        if tenure is not None:
            tenure.paused_at = now
