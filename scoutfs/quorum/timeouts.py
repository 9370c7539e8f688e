"""Timeouts of the election agent (spec 02 §0, §4.1).  Times are in seconds unless the name ends in `_MS`."""

from random import Random

ELECTION_TIMEOUT_MIN_MS = 250
ELECTION_TIMEOUT_VAR_MS = 100
HEARTBEAT_INTERVAL = 0.1
HEARTBEAT_TIMEOUT_DEFAULT_MS = 10_000
"""Default of the mount option `quorum_heartbeat_timeout_ms`: the silence after which a follower starts an election."""
HEARTBEAT_JITTER_MS = 150
POLL_INTERVAL = 1.0
"""Interval at which a leader polls the blocks of the other slots."""
LEASE = 1.0
"""Time after a heartbeat during which the leader and its followers decline vote requests for higher terms."""
REPEAT_DELAY_MAX = 5.0
"""Maximum pause between an isolated candidate's vote requests."""

RETRY_INTERVAL = 0.1
"""Pause before retrying a failed block update.  It is short because a successor waits only briefly for our STOP."""

LEAVE_TIMEOUT = 5.0
"""Time for which a departing member keeps retrying a failed block update."""

LIFE_INTERVAL = 0.5
"""Interval at which a member that is missing heartbeats writes its block, so that each leader poll sees a change."""

RETURN_TIME = 15.0
"""Time that a new leader waits, after being isolated itself, for members that are alive but still unreachable."""

HAND_OVER_TIME = 1.5
"""Time for which the other members hold off, so that the leader's named successor can win the election."""

STOP_TIMEOUT = 10.0
"""Time limit for stopping the server or recording ELECT.  After it, the leader assumes a hung device and resigns."""

RESIGNATION_BACK_OFF = 5.0
"""Extra delay before campaigning again after resigning because a majority could not reach our server."""

QUICK_FAILURE = 5.0
"""Run time below which a server failure counts as quick.  Each quick failure doubles our campaign back-off."""

BOOT_TIMEOUTS = 3
"""Number of heartbeat timeouts that a member waits for the leader after a crash.

The extra time allows for the leader's host to be rebooting too.
"""

_DOUBLINGS_MAX = 8


class Timeouts:
    """The randomized timeouts of one agent.

    After our server fails, they include a back-off, so that other members campaign first.  It starts at half a second
    and doubles with each quick failure, up to REPEAT_DELAY_MAX.

    heartbeat_timeout: may be changed at any time; takes effect the next time the timer is started
    """

    def __init__(self, heartbeat_timeout: float, random: Random) -> None:
        self.heartbeat_timeout = heartbeat_timeout
        self._random = random
        self._failures = 0  # consecutive server failures, which set the back-off
        self._started = 0.0  # time at which our server last started
        self._waiting_since = float("inf")  # time at which `is_stuck` first saw the current wait

    @property
    def storage(self) -> float:
        """Time limit for a leader's hung I/O: enough for a path failover, even with a short heartbeat timeout."""
        return max(STOP_TIMEOUT, self.heartbeat_timeout)

    def elected(self) -> None:
        """Reset the `is_stuck` timer after winning an election, before ELECT is recorded."""
        self._waiting_since = float("inf")

    def server_started(self, now: float) -> None:
        """Record the time at which our server started, and reset the `is_stuck` timer."""
        self._started = now
        self._waiting_since = float("inf")

    def server_ended(self, now: float, *, failed: bool) -> None:
        """Update the back-off after our server has gone down.  `failed` is False if it was asked to stop."""
        quickly = failed and now - self._started < QUICK_FAILURE
        self._failures = self._failures + 1 if quickly else int(failed)

    def is_stuck(self, waits: bool, now: float) -> bool:
        """Return True if `waits` has been true for more than STOP_TIMEOUT.  Call this regularly while leading.

        waits: True while we are waiting for ELECT to be written or for our server to stop
        """
        self._waiting_since = min(self._waiting_since, now) if waits else float("inf")
        return now > self._waiting_since + STOP_TIMEOUT

    def election(self, now: float) -> float:
        """Return a new random election deadline: 250 to 349 ms after `now`, plus any back-off."""
        return now + (self._draw() + self._back_off_delay())

    def heartbeat(self, now: float) -> float:
        """Return a new heartbeat deadline, with jitter so that followers do not all time out together."""
        jitter = self._random.randrange(HEARTBEAT_JITTER_MS) / 1000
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
        if not self._failures:
            return 0.0
        return min(0.25 * (1 << min(self._failures, _DOUBLINGS_MAX)), REPEAT_DELAY_MAX)
