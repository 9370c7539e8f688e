"""Rule of leases: the time that a server grants, and when it may reclaim a fenced mount.  Pure.

No times are compared between hosts, only durations.  docs/design.md#leases has the proof.
"""

from __future__ import annotations

import math

LENGTH = 4.0
"""Seconds of the longest lease.  A change needs a new extension: a server waits for the leases of earlier ones."""

DRIFT = 0.01
"""Fraction by which the clock of one host may be faster than that of another."""

GRACE = 0.2
"""Seconds after the end of a lease in which its mount invalidates the caches of the kernel."""


def outlasted(length: float) -> float:
    """Return the seconds after which a lease of `length` has ended by the clock of any host."""
    return length * (1 + DRIFT) + GRACE


def lease_end(sent: float, granted: float) -> float:
    """Return the end of the lease of a mount, on its own clock.

    sent: time at which it has sent the request; the response may have been delayed for any time
    granted: seconds in the response
    """
    return sent + min(granted, LENGTH) / (1 + DRIFT)


class Grants:
    """Leases that one server has granted.  Times are seconds of its clock.

    length: seconds of its longest lease, at most LENGTH
    earlier_end: time by which the leases of all earlier servers have ended
    authority: end of the lease of the server itself
    """

    def __init__(self, length: float, earlier_end: float) -> None:
        self.length, self.authority = length, -math.inf
        self._earlier_end = earlier_end
        self._granted: dict[int, float] = {}
        """Time of the last grant to each mount."""
        self._revoked: set[int] = set()

    def confirmed(self, began: float) -> None:
        """Extend the authority: a read of the blocks that `began` at this time has shown no later leader or doubt."""
        self.authority = max(self.authority, began + self.length)

    def grant(self, rid: int, now: float) -> float:
        """Return the seconds that a mount gets for a request, 0 for none."""
        if rid in self._revoked or now >= self.authority:
            return 0.0
        self._granted[rid] = now
        return self.authority - now

    def has_lapsed(self, rid: int, now: float) -> bool:
        """Return True if a mount had a lease of this server, and has not renewed it in time."""
        return now > self._granted.get(rid, math.inf) + LENGTH

    def revoke(self, rid: int) -> float:
        """Grant nothing to a mount any more; return the time at which its leases from all servers have ended."""
        self._revoked.add(rid)
        return max(self._earlier_end, self._granted.get(rid, -math.inf) + outlasted(self.length))

    def forget(self, rid: int) -> None:
        """Drop the record of a mount that was reclaimed."""
        self._granted.pop(rid, None)
