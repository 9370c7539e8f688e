"""The lease rules: how much time a server grants, and when it may reclaim a fenced node.  Pure.

Hosts compare only durations, never clock readings.  The proof is in docs/internals/design.md#leases.
"""

import math

LENGTH = 4.0
"""Maximum lease length in seconds.

A new server relies on this value to wait out earlier leases, so changing it requires a new protocol extension.
"""

DRIFT = 0.01
"""Maximum fraction by which one host's clock may run faster than another's."""

GRACE = 0.2
"""Seconds that a node is given, after its lease expires, to invalidate the kernel's caches."""


def outlasted(length: float) -> float:
    """Return the seconds to wait until a lease of `length` seconds has expired on every host, including the grace."""
    return length * (1 + DRIFT) + GRACE


def lease_end(sent: float, granted: float) -> float:
    """Return the time at which a node's lease expires, on the node's own clock.

    sent: the time at which the node sent its request; the response may have been delayed arbitrarily
    granted: the seconds granted in the response
    """
    return sent + min(granted, LENGTH) / (1 + DRIFT)


class Grants:
    """The leases that one server has granted.  Times are in seconds on the server's clock.

    length: the longest lease that it grants, in seconds; at most LENGTH
    earlier_end: the time by which all leases from earlier servers have expired
    authority: the time at which the server's own lease expires
    """

    def __init__(self, length: float, earlier_end: float) -> None:
        self.length = length
        self.authority = -math.inf
        self._earlier_end = earlier_end
        self._granted: dict[int, float] = {}
        """Time of the last grant to each node."""
        self._revoked: set[int] = set()

    def confirmed(self, began: float) -> None:
        """Extend the server's own lease, because the quorum blocks showed no later leader and no doubt.

        began: the time at which the read of the blocks started
        """
        self.authority = max(self.authority, began + self.length)

    def grant(self, rid: int, now: float) -> float:
        """Grant a lease to a node, and return its length in seconds, or 0 if it is denied."""
        if rid in self._revoked or now >= self.authority:
            return 0.0
        self._granted[rid] = now
        return self.authority - now

    def has_lapsed(self, rid: int, now: float) -> bool:
        """Return True if the node held a lease from this server and has not renewed it in time."""
        return now > self._granted.get(rid, math.inf) + LENGTH

    def revoke(self, rid: int) -> float:
        """Stop granting leases to a node.  Return the time by which its leases from all servers have expired."""
        self._revoked.add(rid)
        return max(self._earlier_end, self._granted.get(rid, -math.inf) + outlasted(self.length))

    def forget(self, rid: int) -> None:
        """Forget the last grant to a node that has been reclaimed."""
        self._granted.pop(rid, None)
