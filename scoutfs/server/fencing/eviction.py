"""Decision of a serving server to fence mounts that may be alive (docs/design.md#eviction).  Pure.

Three rules give a mount a deadline:

* absent: it has no connection, or has not recovered after a failover.
* silent: other mounts wait for it, and its host does not answer.
* stalled: other mounts wait for it, and it does not report progress.

A fault of the server's own host, or of all hosts, looks the same.  So no time counts in which the leader may not fence,
its own storage fails, large messages reach no other host, or it does not run.  Times are seconds of one monotonic
clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

EVICT_TIMEOUT_DEFAULT_MS = 30_000
"""Milliseconds for which other mounts wait for a mount without progress."""

SILENCE_MARGIN = 1.0
"""Seconds that a host may be silent beyond the heartbeat timeout: its signs of life are that far apart."""

PREDECESSOR_SILENCE = 0.25
"""Seconds of silence for a previous leader whose host was lost when the server started."""

SUSPICION = 1.5
"""Seconds after which a running timeout makes the server test its storage."""

TEST_AGE_MAX = 2.0
"""Seconds before a deadline in which a successful test of the storage must have begun, or later."""

STEP_GAP_MAX = 2.5
"""Seconds between two steps above which the server itself was paused; see `Limits.pace`."""

FULL_PACE_TIMEOUT = 4.0
"""Shortest heartbeat timeout with which `Limits.pace` is 1."""

STORAGE_TIMEOUT_SHARE = 3
"""A test of the storage hangs, and a sick leader steps down, after this fraction of the evict timeout."""


class EvictionRule(Enum):
    """Rule whose deadline has passed."""

    ABSENT = "absent"
    SILENT = "silent"
    STALLED = "stalled"


class Limits(NamedTuple):
    """Present values of the mount options of the leader, in seconds."""

    evict_timeout: float = EVICT_TIMEOUT_DEFAULT_MS / 1000
    heartbeat_timeout: float = 10.0

    @property
    def pace(self) -> float:
        """Factor for the intervals that have to fit into the silence of a host several times."""
        return min(1.0, self.heartbeat_timeout / FULL_PACE_TIMEOUT)


class Absence(NamedTuple):
    """Start of the time in which a mount has to connect or to recover, and its length."""

    since: float
    timeout: float


class Observation(NamedTuple):
    """Knowledge of the server about a mount.

    absence: None for a mount that is connected and has recovered
    waits: everything that other mounts need from it; always empty for a mount that cannot report progress
    heard: last sign of life of its host, infinity if silence means nothing
    progress: last time up to which its I/O is known to have worked
    is_predecessor: True for a previous leader whose host was lost when the server started, until it answers
    is_blocked: True if large messages to or from the mount get lost; None unless it is on another host that answers
    """

    absence: Absence | None = None
    waits: Collection[Hashable] = ()
    heard: float = math.inf
    progress: float = -math.inf
    is_predecessor: bool = False
    is_blocked: bool | None = None


@dataclass(slots=True)
class Decision:
    """Result of a step; it holds until the next one.

    fence: mounts to fence, never the leader's own
    step_down: True if another member has to lead, because the fault is on the host of this one
    tests_storage: True if the storage has to be tested about once a second
    deadline: next time at which a timeout ends
    """

    fence: dict[int, EvictionRule] = field(default_factory=dict)
    step_down: bool = False
    tests_storage: bool = False
    deadline: float = math.inf


class Eviction:
    """State of the decision for one server.  Call `step` several times a second.

    own_rid: mount of the leader
    """

    def __init__(self, own_rid: int | None, now: float) -> None:
        self._own_rid = own_rid
        self._stepped = now
        self._doubted = -math.inf
        """Last time that does not count against any mount."""
        self._waits: dict[tuple[int, Hashable], float] = {}
        self._test_began: float | None = None
        self._tested = -math.inf
        """Start of the last successful test."""
        self._failing_since: float | None = None
        self._reaching = now
        """Last time at which the network of this host was not the likely cause of lost messages."""

    def test_began(self, now: float) -> None:
        """Note the start of a test that writes to both devices; only one runs at a time."""
        self._test_began = now

    def test_ended(self, now: float, *, works: bool) -> None:
        """Note the result of the test."""
        assert self._test_began is not None
        if self._failing_since is not None or not works:
            self._doubted = now
        if works:
            self._tested, self._failing_since = self._test_began, None
        elif self._failing_since is None:
            self._failing_since = self._test_began
        self._test_began = None

    def suspects_own_storage(self, now: float) -> bool:
        """Return True if the last test of the storage has failed, or the present one is overdue."""
        is_overdue = self._test_began is not None and now - self._test_began >= SUSPICION
        return is_overdue or self._failing_since is not None

    def step(self, now: float, mounts: Mapping[int, Observation], limits: Limits, *, may_fence: bool) -> Decision:
        """Return the decision for the mounts, by rid, that are neither fenced nor known to be dead."""
        timeout = limits.evict_timeout / STORAGE_TIMEOUT_SHARE
        if self._failing_since is None and self._test_began is not None and now - self._test_began >= timeout:
            self._failing_since = self._test_began
        blocked = [mount.is_blocked for mount in mounts.values() if mount.is_blocked is not None]
        is_cut = len(blocked) > 1 and all(blocked)
        if not is_cut:
            self._reaching = now
        was_paused, self._stepped = now - self._stepped > STEP_GAP_MAX * limits.pace, now
        if not may_fence or is_cut or self._failing_since is not None or was_paused:
            self._doubted = now
        known = {} if was_paused else self._waits
        self._waits = {(rid, wait): known.get((rid, wait), now) for rid in mounts for wait in mounts[rid].waits}
        # a failure is forgotten only after a successful test
        decision = Decision(tests_storage=self._failing_since is not None, step_down=now - self._reaching >= timeout)
        is_sick = self._failing_since is not None and now - self._failing_since >= timeout
        for rid, mount in mounts.items():
            for rule, (start, length) in self._timeouts(rid, mount, limits).items():
                deadline = max(start, self._doubted) + length
                if now >= start + min(length, SUSPICION):
                    decision.tests_storage = True
                if (is_sick or rid == self._own_rid) and now >= start + (
                    length if rule is EvictionRule.ABSENT else timeout
                ):
                    decision.step_down = True
                if now < deadline:
                    decision.deadline = min(decision.deadline, deadline)
                elif rid != self._own_rid and self._doubted < now and self._tested >= deadline - TEST_AGE_MAX:
                    decision.fence.setdefault(rid, rule)
        return decision

    def _timeouts(self, rid: int, mount: Observation, limits: Limits) -> dict[EvictionRule, tuple[float, float]]:
        """Return start and length of the timeouts that run for a mount."""
        timeouts: dict[EvictionRule, tuple[float, float]] = {}
        if mount.absence is not None:
            timeouts[EvictionRule.ABSENT] = mount.absence
        if mount.waits:
            silence = limits.heartbeat_timeout + SILENCE_MARGIN
            if rid != self._own_rid:
                timeouts[EvictionRule.SILENT] = mount.heard, PREDECESSOR_SILENCE if mount.is_predecessor else silence
            awaited = min(self._waits[rid, wait] for wait in mount.waits)
            timeouts[EvictionRule.STALLED] = max(awaited, mount.progress), limits.evict_timeout
        return timeouts
