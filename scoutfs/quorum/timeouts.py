"""Timeouts of the election agent (spec 02 §0, §4.1).  All times are in seconds."""

from __future__ import annotations

from random import Random

ELECTION_TIMEOUT_MIN_MS = 250
ELECTION_TIMEOUT_VAR_MS = 100
HEARTBEAT_INTERVAL = 0.1
HEARTBEAT_TIMEOUT_DEFAULT = 10.0
HEARTBEAT_JITTER_MS = 150
POLL_INTERVAL = 1.0
"""Interval at which a leader polls the blocks of the other slots."""
LEASE = 1.0
"""Time after a heartbeat during which leaders and their followers decline vote requests of greater terms."""
REPEAT_DELAY_MAX = 5.0
"""Maximum pause between two vote requests of an isolated candidate."""

RETRY_INTERVAL = 0.1
"""Pause before a failed block update is repeated; a successor waits only briefly for the STOP of a leader."""

LEAVE_TIMEOUT = 5.0
"""Time for which a member that leaves repeats a failed block update."""

LIFE_INTERVAL = 0.5
"""Interval at which a member without heartbeats writes its block, so that every poll of a leader finds a write."""

RETURN_TIME = 15.0
"""Time after its own isolation in which a new leader waits for members that are alive, but still out of reach."""

HAND_OVER_TIME = 1.5
"""Time for which the other members leave the election to the successor that a leader has named."""

STOP_TIMEOUT = 10.0
"""Limit for stopping the server and for recording ELECT; after that a device probably hangs: the leader steps down."""

RESIGNATION_BACK_OFF = 5.0
"""Extra time before a leader campaigns again that resigned because a majority could not reach it."""

QUICK_FAILURE = 5.0
"""A server that fails within this time of its start doubles the delay of our next campaign."""

BOOT_TIMEOUTS = 3
"""Heartbeat timeouts that a member waits after a crash for the recorded leader, whose host may be booting too."""

_DOUBLINGS_MAX = 8


class Timeouts:
    """Random timeouts of one agent.

    heartbeat_timeout: may be changed at any time; applies from the next timeout
    back_off: after a failure of our server, wait longer before the next campaign: half a second, doubled after each
        quick one, at most REPEAT_DELAY_MAX
    """

    def __init__(self, heartbeat_timeout: float, random: Random, *, jitter: bool, back_off: bool) -> None:
        self.heartbeat_timeout = heartbeat_timeout
        self._random = random
        self._jitter = jitter
        self._back_off = back_off
        self._failures = 0
        self._started = 0.0
        self._waiting_since = float("inf")

    @property
    def storage(self) -> float:
        """Time for which I/O of a leader may hang: enough for a path failover, even with a short heartbeat timeout."""
        return max(STOP_TIMEOUT, self.heartbeat_timeout)

    def elected(self) -> None:
        """Note the election; ELECT is not recorded yet."""
        self._waiting_since = float("inf")

    def server_started(self, now: float) -> None:
        """Note the start of our server."""
        self._started, self._waiting_since = now, float("inf")

    def server_ended(self, now: float, *, failed: bool) -> None:
        """Note that our server is down; `failed` is False if it was asked to stop."""
        quickly = failed and now - self._started < QUICK_FAILURE
        self._failures = self._failures + 1 if quickly else int(failed)

    def is_stuck(self, waits: bool, now: float) -> bool:
        """Return True if our server `waits` for its start or end for too long; call this regularly while leading."""
        self._waiting_since = min(self._waiting_since, now) if waits else float("inf")
        return now > self._waiting_since + STOP_TIMEOUT

    def election(self, now: float) -> float:
        """Return the expiry of a new random election timeout: 250 to 349 ms after `now`, later after failures."""
        return now + (self._draw() + self._back_off_delay())

    def heartbeat(self, now: float) -> float:
        """Return the expiry of the heartbeat timeout, with jitter so that followers do not expire together (W14)."""
        jitter = self._random.randrange(HEARTBEAT_JITTER_MS) / 1000 if self._jitter else 0.0
        return now + (self.heartbeat_timeout + jitter + self._back_off_delay())

    def repeated_election(self, repeats: int, now: float) -> float:
        """Return the time until which a candidate waits for votes.

        The wait is an election timeout, doubled for each repeated request up to REPEAT_DELAY_MAX.
        """
        delay = self._draw()
        return now + min(delay * (1 << min(repeats, _DOUBLINGS_MAX)), max(delay, REPEAT_DELAY_MAX))

    def _draw(self) -> float:
        return (ELECTION_TIMEOUT_MIN_MS + self._random.randrange(ELECTION_TIMEOUT_VAR_MS)) / 1000

    def _back_off_delay(self) -> float:
        if not self._failures or not self._back_off:
            return 0.0
        return min(0.25 * (1 << min(self._failures, _DOUBLINGS_MAX)), REPEAT_DELAY_MAX)
