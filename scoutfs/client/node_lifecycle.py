"""Lifecycle of a node: the steps by which it leaves, or is replaced after a fence.  Pure.

`Lifecycle.step` is the step that the node has to run now.  The I/O shell runs the step until it completes, `deadline`
passes, or an event changes `step`.  After a completion or a timeout, the shell calls `step_ended`.
See docs/internals/design.md#rejoining.

    SERVE --fenced--> STOP_WRITERS ... REGISTER ... AWAIT_COMMANDS --> REPLACED
      |                    |
      +---end requested----+--> WITHDRAW ... REMOVE_KEY --> ENDED
                                      +--forced--> ABANDON --> ENDED
"""

import math
from enum import Enum, auto
from itertools import pairwise

VOTE_TIMEOUT = 15.0
"""Seconds that a fenced member waits to be reclaimed.

The wait is limited because the other members may need this member's vote to elect a leader.
"""
VACATE_TIMEOUT = 3.0
"""Seconds after which a fenced member returns to the quorum even if its file access cannot return yet."""
PAUSE_MIN, PAUSE_MAX = 2.0, 120.0
"""Shortest and longest pause in seconds before rejoining after repeated fences.  Each fence doubles the pause."""
STEADY = 600.0
"""Uptime in seconds after which a node counts as stable, so that it rejoins without a pause after its next fence."""
RETRY_INTERVAL = 1.0
"""Seconds between attempts to register the successor node."""
STEP_TIMEOUT = 5.0
"""Timeout in seconds for the cleanup steps of a leaving node, which hung storage or a request could block forever."""


class Departure(Enum):
    """Reason why a node is leaving the cluster."""

    UNMOUNTED = "the directory was detached by another process"
    ASKED = "a signal was received, or the mount did not become ready in time"
    FORCED = "the unmount was forced: no further writes"


class Step(Enum):
    """Step in the lifecycle of a node."""

    SERVE = auto()
    """Serve requests until the node is fenced or asked to leave."""
    STAY_FENCED = auto()
    """Fail all requests until the node is unmounted (`on_fence=stay`)."""

    STOP_WRITERS = auto()
    """Wait until the member process has exited and the reservation key is removed."""
    AWAIT_IO = auto()
    """Wait for all I/O in flight to complete.

    Reservation keys apply to a whole host, so a delayed write would succeed once the successor has registered its key.
    """
    VACATE = auto()
    """Wait until programs have released their lost file locks, and the kernel has dropped its caches.

    That work continues after a timeout, and the successor gets no request until it is done.
    """
    AWAIT_RECLAIM = auto()
    """Wait until the leader has reclaimed the node."""
    PAUSE = auto()
    """Wait until the deadline, so that a host that fails repeatedly does not keep disturbing the cluster."""
    REGISTER = auto()
    """Reopen the devices and register a new rid.  Fails if the devices or the volume reject the registration."""
    BACK_OFF = auto()
    """Wait before retrying a failed REGISTER."""
    AWAIT_COMMANDS = auto()
    """Wait until no umount command is connected to the node's socket.

    Such a command would take the closing of the socket to mean that the mount process has exited.
    """
    REPLACED = auto()
    """Final state: the successor starts."""

    WITHDRAW = auto()
    """Undo the successor's registration, if REGISTER has succeeded or is still in progress."""
    RELEASE_CONTROL = auto()
    """Close the node's own descriptor of `.scoutfs`, which would keep the mount alive."""
    DETACH = auto()
    """Unmount the filesystem, which makes Linux write back dirty memory-mapped pages."""
    SAY_FAREWELL = auto()
    """Commit, and send the farewell to the server.  Fails if the node was fenced."""
    STOP_MEMBER = auto()
    """Stop the server and the agent.  Fails if the member could not record its shutdown on disk."""
    CONFIRM_END = auto()
    """Confirm this node dead on disk if no server acknowledged the farewell.  The step then counts as failed."""
    REMOVE_KEY = auto()
    """Remove the reservation key, now that the node has finished writing."""
    ABANDON = auto()
    """Stop immediately, without writing or sending anything more."""
    ENDED = auto()
    """Final state: the mount process exits."""


_REJOINING = (
    Step.STOP_WRITERS,
    Step.AWAIT_IO,
    Step.VACATE,
    Step.AWAIT_RECLAIM,
    Step.PAUSE,
    Step.REGISTER,
    Step.AWAIT_COMMANDS,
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
    Step.BACK_OFF: Step.REGISTER,
    Step.ABANDON: Step.ENDED,
}
"""Map from each step to the step that follows once it has completed or timed out."""
_AFTER_FAILURE = {Step.REGISTER: Step.BACK_OFF, Step.SAY_FAREWELL: Step.CONFIRM_END}
"""Map from a failed step to the next step, where that differs from `_AFTER`."""
_ORDERLY = (Step.DETACH, Step.SAY_FAREWELL, Step.STOP_MEMBER, Step.CONFIRM_END, Step.REMOVE_KEY)
"""Steps of an orderly shutdown, which a forced unmount interrupts or skips."""


class Lifecycle:
    """State machine for the lifecycle of one node.  All times are in seconds on the same monotonic clock.

    rejoins: False for `on_fence=stay`
    earlier_fences: number of earlier nodes of this mount, all of which were fenced
    last_pause: `pause` of the previous node
    now: time at which the node starts
    """

    def __init__(self, *, rejoins: bool, earlier_fences: int, last_pause: float, now: float) -> None:
        self.step = Step.SERVE
        self.deadline = math.inf
        """Time at which the current step times out."""
        self.departure: Departure | None = None
        """Reason for leaving, or None if the node has not been asked to leave.  Only FORCED overrides a reason."""
        self.is_clean = False
        """True once the node has left cleanly, so that no leader has to fence or reclaim it."""
        self.pause = last_pause
        """Minimum seconds between a fence and the rejoin; recalculated when the node is fenced."""
        self.successor_must_leave = False
        """True if a request to leave arrived too late for this node, and must be passed on to its successor."""
        self._rejoins = rejoins
        self._earlier_fences = earlier_fences
        self._started_at = now
        self._fenced_at = math.inf
        self._wants_slot = False
        """True if the node was a member when it was fenced, or was to become one again."""
        self._has_failed = False
        """True if one of the `_ORDERLY` steps has failed."""

    @property
    def is_leaving(self) -> bool:
        """True once the node has started to leave the cluster."""
        return self.step in _LEAVING or self.step is Step.ABANDON

    @property
    def is_over(self) -> bool:
        """True once the node has reached a final state, REPLACED or ENDED."""
        return self.step in (Step.REPLACED, Step.ENDED)

    def fenced(self, now: float, *, wants_slot: bool) -> None:
        """Handle the fencing of this node.  Has no effect on a leaving node, whose SAY_FAREWELL step fails instead."""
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
        """Handle a request to leave the cluster, caused by an unmount or a signal."""
        if self.step is Step.REPLACED:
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
            case Step.VACATE if self._wants_slot:
                self.deadline = now + VACATE_TIMEOUT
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
    """Return the minimum number of seconds to wait between a fence and the rejoin.

    last: pause before the fenced node started
    fences: number of fences of this mount, including this one
    lifetime: seconds for which the fenced node ran
    """
    if fences == 1 or lifetime >= STEADY:
        return 0.0
    return min(max(2 * last, PAUSE_MIN), PAUSE_MAX)
