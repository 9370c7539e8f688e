"""The rules by which a running server decides to fence nodes that may be alive.  Pure.

A node can be given a deadline under three rules:
See docs/internals/design.md#eviction.

* absent: it is disconnected, or has not recovered after a failover.
* silent: other nodes are waiting for it, and its host is not responding.
* stalled: other nodes are waiting for it, and it reports no progress.

A fault on the server's own host, or on all hosts, has the same symptoms.  So time is not counted against any node while
the leader is not allowed to fence, its own storage is failing, its large messages reach no other host, or it is paused.
Times are in seconds on a monotonic clock.
"""

import math
from collections import deque
from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

EVICT_TIMEOUT_DEFAULT_MS = 30_000
"""Default milliseconds that a node may keep others waiting without making progress."""

SILENCE_MARGIN = 1.0
"""Seconds that a host may stay silent beyond the heartbeat timeout, to allow for the gap between signs of life."""

PREDECESSOR_SILENCE = 0.25
"""Seconds of silence allowed to a previous leader whose host was already unreachable when this server started."""

INQUIRY = 1.0
"""Seconds that a node's timeout may run before the server asks for its progress.

The answer of a healthy node restarts the timeout before `SUSPICION`, so a long wait for a file lock causes no writes.
"""

SUSPICION = 1.5
"""Seconds that a node's timeout may run before the server starts testing its own storage."""

TEST_AGE_MAX = 2.0
"""Maximum age of a successful storage test, in seconds at a node's deadline, that still allows fencing the node."""

STEP_GAP_MAX = 2.5
"""Longest normal gap between calls of `Eviction.step`, in seconds, before scaling by `Limits.pace`.

A longer gap means that the server was paused.
"""

LAPSES_KEPT = 100
"""Number of lapses that the server remembers.  The time of older ones counts against the nodes."""

FULL_PACE_TIMEOUT = 4.0
"""Heartbeat timeout, in seconds, at and above which `Limits.pace` is 1."""

STORAGE_TIMEOUT_SHARE = 3
"""Ratio of the evict timeout to the leader's timeout for its own faults.

After that shorter timeout, a storage test counts as hung, and a leader with a faulty host resigns.
"""


class EvictionRule(Enum):
    """The rule under which a node is evicted."""

    ABSENT = "absent"
    SILENT = "silent"
    STALLED = "stalled"


class Limits(NamedTuple):
    """The current timeouts from the leader's mount options, in seconds."""

    evict_timeout: float = EVICT_TIMEOUT_DEFAULT_MS / 1000
    heartbeat_timeout: float = 10.0

    @property
    def pace(self) -> float:
        """Scale factor, at most 1, that shortens the monitoring intervals to suit a short heartbeat timeout."""
        return min(1.0, self.heartbeat_timeout / FULL_PACE_TIMEOUT)


class Absence(NamedTuple):
    """The start and length of the period in which a node must reconnect or recover its locks."""

    since: float
    timeout: float


class Observation(NamedTuple):
    """The server's current knowledge of one node.

    absence: None if the node is connected and has recovered its locks
    waits: everything that other nodes need from it; always empty for a node that cannot report progress
    heard: time of the last sign of life from its host; infinity if silence should not count against it
    progress: latest time at which its I/O is known to have worked
    is_predecessor: True for a previous leader whose host was unreachable when this server started, until it responds
    is_blocked: True if large messages to or from the node are lost; None unless it is on another, responsive host
    """

    absence: Absence | None = None
    waits: Collection[Hashable] = ()
    heard: float = math.inf
    progress: float = -math.inf
    is_predecessor: bool = False
    is_blocked: bool | None = None


@dataclass(slots=True)
class Decision:
    """The result of `Eviction.step`, valid until the next step.

    fence: the nodes to fence; never includes the leader's own node
    step_down: True if the fault is on the leader's own host, so another member should lead
    inquires: True if asking the nodes for their progress now can avert a storage test
    tests_storage: True if the caller should test the storage about once a second
    deadline: time at which the next timeout expires
    """

    fence: dict[int, EvictionRule] = field(default_factory=dict)
    step_down: bool = False
    inquires: bool = False
    tests_storage: bool = False
    deadline: float = math.inf


class Eviction:
    """The eviction state machine of one server.  Call `step` several times a second.

    own_rid: rid of the leader's own node
    """

    def __init__(self, own_rid: int | None, now: float) -> None:
        self._own_rid = own_rid
        self._stepped = now
        """Time of the last step."""
        self._doubted = -math.inf
        """Last time at which the fault may have been the server's own.  No timeout starts earlier than this."""
        self._lapses: deque[tuple[float, float]] = deque(maxlen=LAPSES_KEPT)
        """Start and end of each period in which the server was paused, or was not allowed to fence."""
        self._waits: dict[tuple[int, Hashable], float] = {}
        """Time at which each wait was first seen, by (rid, what is awaited)."""
        self._test_began: float | None = None
        """Start time of the storage test in progress, if any."""
        self._tested = -math.inf
        """Start time of the last successful storage test."""
        self._failing_since: float | None = None
        """Start time of the first test that failed or hung since the last successful one, if any."""
        self._reaching = now
        """Last time at which this host's own network did not appear to be dropping large messages."""

    def test_began(self, now: float) -> None:
        """Record the start of a test write to both devices.  Only one test runs at a time."""
        self._test_began = now

    def test_ended(self, now: float, *, works: bool) -> None:
        """Record the result of the storage test in progress."""
        assert self._test_began is not None
        if self._failing_since is not None or not works:
            self._doubted = now
        if works:
            self._tested = self._test_began
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = self._test_began
        self._test_began = None

    def suspects_own_storage(self, now: float) -> bool:
        """Return True if the last storage test failed or the current one is overdue."""
        is_overdue = self._test_began is not None and now - self._test_began >= SUSPICION
        return is_overdue or self._failing_since is not None

    def step(self, now: float, mounts: Mapping[int, Observation], limits: Limits, *, may_fence: bool) -> Decision:
        """Decide which nodes to fence.  `mounts` maps rid to observation for all nodes not yet fenced or dead."""
        timeout = limits.evict_timeout / STORAGE_TIMEOUT_SHARE
        if self._failing_since is None and self._test_began is not None and now - self._test_began >= timeout:
            self._failing_since = self._test_began
        blocked = [node.is_blocked for node in mounts.values() if node.is_blocked is not None]
        is_cut = len(blocked) > 1 and all(blocked)  # several other nodes, all unreachable: the fault is ours
        if not is_cut:
            self._reaching = now
        lapsed = self._stepped + (STEP_GAP_MAX * limits.pace if may_fence else 0.0)
        if lapsed < now:
            continues = self._lapses and self._lapses[-1][1] == lapsed
            self._lapses.append((self._lapses.pop()[0] if continues else lapsed, now))
        self._stepped = now
        if is_cut or self._failing_since is not None:
            self._doubted = now
        self._waits = {(rid, wait): self._waits.get((rid, wait), now) for rid in mounts for wait in mounts[rid].waits}
        # After a storage failure, keep testing: only a successful test clears it.
        decision = Decision(tests_storage=self._failing_since is not None, step_down=now - self._reaching >= timeout)
        is_sick = self._failing_since is not None and now - self._failing_since >= timeout
        is_sure = may_fence and self._doubted < now
        for rid, node in mounts.items():
            for rule, (start, length) in self._timeouts(rid, node, limits).items():
                deadline = self._expiry(max(start, self._doubted), length)
                if node.waits and now >= start + INQUIRY:
                    decision.inquires = True
                if now >= start + min(length, SUSPICION):
                    decision.tests_storage = True
                patience = length if rule is EvictionRule.ABSENT else timeout
                if (is_sick or rid == self._own_rid) and now >= self._expiry(start, patience):
                    decision.step_down = True
                if now < deadline:
                    decision.deadline = min(decision.deadline, deadline)
                elif is_sure and rid != self._own_rid and self._tested >= deadline - TEST_AGE_MAX:
                    decision.fence.setdefault(rid, rule)
        return decision

    def _expiry(self, start: float, length: float) -> float:
        """Return the time at which a timeout expires.

        Its first lapse starts it anew, because all hosts may need time to get over a common fault.  Later ones only
        suspend it, or a cluster whose hosts keep stalling would never fence a dead node.
        """
        lapses = [(begin, end) for begin, end in self._lapses if end > start]
        return length + (lapses[0][1] + sum(end - begin for begin, end in lapses[1:]) if lapses else start)

    def _timeouts(self, rid: int, node: Observation, limits: Limits) -> dict[EvictionRule, tuple[float, float]]:
        """Return {rule: (start, length)} for the timeouts that currently apply to a node."""
        timeouts: dict[EvictionRule, tuple[float, float]] = {}
        if node.absence is not None:
            timeouts[EvictionRule.ABSENT] = node.absence
        if node.waits:
            silence = limits.heartbeat_timeout + SILENCE_MARGIN
            if rid != self._own_rid:
                timeouts[EvictionRule.SILENT] = node.heard, PREDECESSOR_SILENCE if node.is_predecessor else silence
            awaited = min(self._waits[rid, wait] for wait in node.waits)
            timeouts[EvictionRule.STALLED] = max(awaited, node.progress), limits.evict_timeout
        return timeouts
