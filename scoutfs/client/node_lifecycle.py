"""Lifecycle of a node: the steps by which it leaves, or is replaced after a fence (docs/design.md#rejoining).  Pure.

`Lifecycle.step` names what the node has to do now.  The shell runs that step until it completes, until `deadline`, or
until an event changes `step`.  It reports the first two cases with `step_ended`.

    SERVE --fenced--> STOP_WRITERS ... REGISTER ... STOP_SERVING --> REPLACED
      |                    |
      +---end requested----+--> WITHDRAW ... REMOVE_KEY --> ENDED
                                      +--forced--> ABANDON --> ENDED
"""

from __future__ import annotations

import math
from enum import Enum, auto
from itertools import pairwise

VOTE_TIMEOUT = 15.0
"""Seconds for which a fenced member waits to be reclaimed.  The others may need its vote to elect a leader."""
PAUSE_MIN, PAUSE_MAX = 2.0, 120.0
"""Bounds in seconds of the pause before a rejoin after repeated fences.  It doubles with each fence."""
STEADY = 600.0
"""Seconds that a node must have run for that pause to be reset."""
RETRY_INTERVAL = 1.0
"""Seconds between two attempts to register the successor."""
STEP_TIMEOUT = 5.0
"""Seconds after which a leaving node skips a cleanup that hung storage or a blocked request could delay forever."""


class Departure(Enum):
    """Reasons for which a node leaves."""

    UNMOUNTED = "the directory was detached by another process"
    ASKED = "a signal was received, or the mount did not become ready in time"
    FORCED = "the unmount was forced: no further writes"


class Step(Enum):
    """Things that a node does between its start and its end."""

    SERVE = auto()
    """Answer requests until an event arrives."""
    STAY_FENCED = auto()
    """Fail all requests until the node is unmounted (`on_fence=stay`)."""

    STOP_WRITERS = auto()
    """Wait until the member process has exited and the reservation key is removed."""
    AWAIT_IO = auto()
    """Wait for the I/O in flight.  Devices identify hosts, so the successor's key would admit a delayed write."""
    AWAIT_LOCK_HOLDERS = auto()
    """Wait until programs have given up their lost file locks."""
    DROP_CACHES = auto()
    """Invalidate the kernel's caches, and retire the inodes of open files."""
    AWAIT_RECLAIM = auto()
    """Wait until the leader has reclaimed the node."""
    PAUSE = auto()
    """Wait until the deadline, so that a host that fails repeatedly does not keep disturbing the cluster."""
    RECHECK_LOCK_HOLDERS = auto()
    """Repeat AWAIT_LOCK_HOLDERS: Linux grants local file locks even while the node is fenced."""
    REGISTER = auto()
    """Open the devices again and register a new rid.  Fails if the devices or the volume refuse that."""
    BACK_OFF = auto()
    """Wait until the deadline after REGISTER has failed."""
    AWAIT_COMMANDS = auto()
    """Wait until no umount command is connected: it would mistake the end of its socket for the end of the process."""
    STOP_SERVING = auto()
    """Answer the requests that were already read, and leave all others to the successor."""
    REPLACED = auto()
    """Final state: the successor takes over the mount."""

    WITHDRAW = auto()
    """Undo REGISTER, if it has succeeded."""
    RELEASE_CONTROL = auto()
    """Close the node's own descriptor of `.scoutfs`, which would keep the mount alive."""
    DETACH = auto()
    """Unmount the directory.  Linux writes back mapped pages."""
    SAY_FAREWELL = auto()
    """Commit, and sign off at the server.  Fails if the node was fenced."""
    STOP_MEMBER = auto()
    """Stop the server and the agent.  Fails if the member could not record its end."""
    CONFIRM_END = auto()
    """Record the end on the device if no server has answered the farewell.  Fails in that case."""
    REMOVE_KEY = auto()
    """Remove the reservation key, after the last write."""
    ABANDON = auto()
    """Stop without another write or message."""
    ENDED = auto()
    """Final state: the mount process exits."""


_REJOINING = (
    Step.STOP_WRITERS,
    Step.AWAIT_IO,
    # Before DROP_CACHES: Linux does not report the close of a retired file, so its lock would never be released.
    Step.AWAIT_LOCK_HOLDERS,
    Step.DROP_CACHES,
    Step.AWAIT_RECLAIM,
    Step.PAUSE,
    Step.RECHECK_LOCK_HOLDERS,
    Step.REGISTER,
    Step.AWAIT_COMMANDS,
    Step.STOP_SERVING,
    Step.REPLACED,
)
_LEAVING = (
    Step.WITHDRAW,
    Step.RELEASE_CONTROL,
    Step.DETACH,
    Step.SAY_FAREWELL,
    Step.STOP_MEMBER,
    Step.CONFIRM_END,
    Step.REMOVE_KEY,
    Step.ENDED,
)
_AFTER = {
    **dict(pairwise(_REJOINING)),
    **dict(pairwise(_LEAVING)),
    Step.BACK_OFF: Step.RECHECK_LOCK_HOLDERS,
    Step.ABANDON: Step.ENDED,
}
"""Successor of each step that has completed or timed out."""
_AFTER_FAILURE = {Step.REGISTER: Step.BACK_OFF, Step.SAY_FAREWELL: Step.CONFIRM_END}
"""Exceptions to `_AFTER` for steps that have failed."""
_ORDERLY = (Step.DETACH, Step.SAY_FAREWELL, Step.STOP_MEMBER, Step.CONFIRM_END, Step.REMOVE_KEY)
"""Steps that a forced unmount cuts short."""


class Lifecycle:
    """State machine of one node.  All times are in seconds of one monotonic clock.

    rejoins: False for `on_fence=stay`
    earlier_fences: number of earlier nodes of this mount, all of which were fenced
    last_pause: `pause` of the previous node
    now: start of the node
    """

    def __init__(self, *, rejoins: bool, earlier_fences: int, last_pause: float, now: float) -> None:
        self.step = Step.SERVE
        self.deadline = math.inf
        """Time at which the shell has to end the current step."""
        self.departure: Departure | None = None
        """Reason for leaving; None until the end is requested.  Only FORCED replaces an earlier reason."""
        self.is_clean = False
        """True once the node has left in such a way that no leader has to fence or reclaim it."""
        self.pause = last_pause
        """Minimum time from the fence to the rejoin.  It is updated at the fence."""
        self.successor_must_leave = False
        """True if the end was requested too late for this node, so the request has to be passed on."""
        self._rejoins = rejoins
        self._earlier_fences = earlier_fences
        self._started_at = now
        self._fenced_at = math.inf
        self._wants_slot = False
        """True if the node was a member at the fence."""
        self._has_failed = False
        """True if one of the `_ORDERLY` steps has failed."""

    @property
    def is_leaving(self) -> bool:
        """True from the first step of leaving on."""
        return self.step in _LEAVING or self.step is Step.ABANDON

    @property
    def is_over(self) -> bool:
        """True in the final states."""
        return self.step in (Step.REPLACED, Step.ENDED)

    def fenced(self, now: float, *, wants_slot: bool) -> None:
        """Handle the loss of the node's membership.  A node that is leaving notices that in SAY_FAREWELL instead."""
        if self.step is not Step.SERVE:
            return
        if not self._rejoins:
            self._enter(Step.STAY_FENCED, now)
            return
        self._fenced_at = now
        self._wants_slot = wants_slot
        self.pause = next_pause(self.pause, self._earlier_fences + 1, now - self._started_at)
        self._enter(_REJOINING[0], now)

    def end_requested(self, departure: Departure, now: float) -> None:
        """Handle an unmount or a signal."""
        if self.step in (Step.STOP_SERVING, Step.REPLACED):
            self.successor_must_leave = True
            return
        if self.departure is None or departure is Departure.FORCED:
            self.departure = departure
        if not self.is_leaving:
            self._enter(_LEAVING[0], now)
        elif self.step in _ORDERLY and departure is Departure.FORCED:
            self._enter(Step.ENDED if self.is_clean else Step.ABANDON, now)

    def step_ended(self, now: float, *, has_failed: bool = False) -> None:
        """Advance after the current step has completed, failed, or reached its deadline."""
        step = self.step
        assert step in _AFTER, "only an event ends SERVE and STAY_FENCED, and nothing ends a final state"
        if has_failed and step in _ORDERLY:
            self._has_failed = True
        if step is Step.CONFIRM_END:
            self.is_clean = not self._has_failed
        following = _AFTER_FAILURE.get(step, _AFTER[step]) if has_failed else _AFTER[step]
        if following in _ORDERLY and self.departure is Departure.FORCED:
            following = Step.ABANDON
        self._enter(following, now)

    def _enter(self, step: Step, now: float) -> None:
        self.step = step
        match step:
            case Step.AWAIT_RECLAIM if self._wants_slot:
                self.deadline = now + VOTE_TIMEOUT
            case Step.PAUSE:
                self.deadline = self._fenced_at + self.pause
            case Step.BACK_OFF:
                self.deadline = now + RETRY_INTERVAL
            case Step.WITHDRAW | Step.RELEASE_CONTROL:
                self.deadline = now + STEP_TIMEOUT
            case _:
                self.deadline = math.inf
        assert self.is_leaving == (self.departure is not None)


def next_pause(last: float, fences: int, lifetime: float) -> float:
    """Return the minimum seconds from a fence to the rejoin.

    last: pause before the fenced node started
    fences: number of fences of this mount, including this one
    lifetime: seconds for which the fenced node ran
    """
    if fences == 1 or lifetime >= STEADY:
        return 0.0
    return min(max(2 * last, PAUSE_MIN), PAUSE_MAX)
