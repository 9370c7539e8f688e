"""Times for which a fenced mount waits before it rejoins (docs/design.md#rejoining).  Pure."""

from __future__ import annotations

VOTE_TIMEOUT = 15.0
"""Seconds for which a member waits to be reclaimed: the others may lack its vote to elect a leader."""
PAUSE_MIN, PAUSE_MAX = 2.0, 120.0
"""Seconds before a mount rejoins that was fenced again; doubled with each further fence."""
STEADY = 600.0
"""Seconds after which a life is long enough to reset that pause."""


def next_pause(last: float, fences: int, lifetime: float) -> float:
    """Return the seconds from the end of a life until the mount may rejoin.

    last: the pause before that life
    fences: number of lives that have ended, with this one
    """
    return min(max(2 * last, PAUSE_MIN), PAUSE_MAX) if fences > 1 and lifetime < STEADY else 0.0
