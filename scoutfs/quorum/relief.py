"""The relief of a leader whose storage is faulty, by a member whose storage works (spec 07 §10.4).  Pure.

A leader cannot tell its own fault from an outage of the array.  In an outage, stepping down would only do harm: no
successor could do more, and a leader with a hung write cannot record STOP, so it would be fenced.  The leader therefore
asks for relief in its quorum block.  Each follower that reads the request tests both devices, and offers relief in its
own block if they work.  Times are monotonic seconds.
"""

import math
from typing import NamedTuple

from scoutfs.quorum.leaders import Blocks, find_server
from scoutfs.quorum.senders import REFRESH
from scoutfs.quorum.timeouts import POLL_INTERVAL

NOTICE = REFRESH + POLL_INTERVAL
"""Time before its limit at which a leader asks, so that the followers have read its block by then."""

TEST_INTERVAL = 1.0
"""Minimum time between the starts of two storage tests."""


class Relief(NamedTuple):
    """A leader's search for a successor.  Immutable.

    is_wanted: True while our mark asks for relief
    offered_by: the slot of the last member that has offered it since then
    """

    is_wanted: bool = False
    offered_by: int | None = None

    def polled(self, before: Blocks, blocks: Blocks) -> Relief:
        """Return the state after a poll.  An offer stays on disk, so it counts only in a block that has changed."""
        for slot, block in blocks.items():
            is_new = before.get(slot) not in (None, block)
            if self.is_wanted and is_new and block is not None and block.own_mark.offers_relief:
                return self._replace(offered_by=slot)
        return self


class StorageTests:
    """The schedule and the results of a member's tests of both devices.

    A healthy cluster makes none.  A leader starts after an I/O error, and continues until a test passes.  The error
    alone proves nothing, because a bad sector is the same for all hosts.
    """

    def __init__(self) -> None:
        self._errors = 0  # number of I/O errors before the last test
        self._began = -math.inf  # start of the last test
        self._is_running = False
        self._failing_since = math.inf  # start of the first failed test since the last successful one

    def failing_for(self, now: float) -> float:
        """Return the time for which the tests have been failing, or 0."""
        return max(0.0, now - self._failing_since)

    def is_in_doubt(self, errors: int) -> bool:
        """Return True unless a test has passed since the last of `errors` I/O errors."""
        return errors != self._errors or self._failing_since < math.inf

    def begin(self, errors: int, now: float) -> bool:
        """Record the start of a test, or return False if it is too early for one."""
        if self._is_running or now < self._began + TEST_INTERVAL:
            return False
        self._errors = errors
        self._began = now
        self._is_running = True
        return True

    def end(self, *, works: bool) -> None:
        """Record the result of the running test."""
        self._is_running = False
        self._failing_since = math.inf if works else min(self._failing_since, self._began)


def leader_wants_relief(blocks: Blocks) -> bool:
    """Return True if the leader's block asks the followers to test their storage."""
    leader = find_server(blocks)
    block = None if leader is None else blocks[leader.slot]
    return block is not None and block.own_mark.wants_relief
