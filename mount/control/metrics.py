"""Numbers about a running mount for monitoring: the contents of `.scoutfs/metrics`, described in scoutfs(5)."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict
from typing import Any, Protocol

import trio

from scoutfs.mount.control.health import ClusterHealth
from scoutfs.mount.fuse.free_space import SpaceNow

ANSWER_TIMEOUT = 1.0
"""Maximum seconds for which a reader waits for the free space; then the last known numbers are shown."""


class Commits(Protocol):
    """Commits of a mount that writes.

    commits: their number
    commit_secs: the sum of their durations
    committed_at: time of the last one, or of the start of the mount, on trio's clock
    """

    @property
    def commits(self) -> int: ...
    @property
    def commit_secs(self) -> float: ...
    @property
    def committed_at(self) -> float: ...


class Errors(Protocol):
    """Numbers of failed requests."""

    @property
    def unexpected_count(self) -> int: ...
    @property
    def damage_count(self) -> int: ...


class Inflight(Protocol):
    """Blocked requests, the longest first."""

    def blocked(self, now: float, /) -> list[float]: ...


class Requests(Protocol):
    """Requests of the kernel, see `scoutfs.mount.session.dispatch`."""

    @property
    def errors(self) -> Errors: ...
    @property
    def inflight(self) -> Inflight: ...
    @property
    def latencies(self) -> Callable[[], dict[str, Any]]: ...


class Writing(Protocol):
    """State of a mount that writes.

    metrics: returns groups of further numbers
    """

    @property
    def commits(self) -> Commits: ...
    def metrics(self) -> Mapping[str, Mapping[str, int]]: ...


class MountMetrics:
    """Numbers about a mount.

    statfs: returns the free space
    counters: returns the counters of the original by name
    writing: None for a mount that writes nothing
    health: None for a mount without a cluster
    fenced: returns the numbers about the fences of this mount
    """

    def __init__(
        self,
        statfs: Callable[[], Awaitable[SpaceNow]],
        requests: Requests,
        counters: Callable[[], Mapping[str, int]],
        writing: Writing | None,
        health: ClusterHealth | None = None,
        fenced: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        self._health, self._fenced = health, fenced
        self._statfs, self._requests, self._counters, self._writing = statfs, requests, counters, writing
        self._space: SpaceNow | None = None
        self._blocked: list[float] = []

    async def refresh(self) -> None:
        """Count the blocked requests, and refresh the free space and the health of the cluster."""
        # first: the request of the reader is blocked itself until the free space is known
        self._blocked = self._requests.inflight.blocked(trio.current_time())
        with trio.move_on_after(ANSWER_TIMEOUT):
            # before the free space: a server whose storage hangs still answers this
            if self._health is not None:
                await self._health.refresh()
            self._space = await self._statfs()

    def text(self) -> str:
        """Return one line of JSON."""
        requests, blocked = self._requests, self._blocked
        found: dict[str, Any] = {
            "space": None if self._space is None else asdict(self._space),
            "blocked_requests": {"count": len(blocked), "longest_secs": round(max(blocked, default=0.0), 3)},
            "errors": {"damage": requests.errors.damage_count, "internal": requests.errors.unexpected_count},
            "requests": requests.latencies(),
            "counters": {name: value for name, value in self._counters().items() if value},
        }
        if self._health is not None:
            found |= self._health.groups() | {"fenced": self._fenced()}
        if self._writing is not None:
            commits = self._writing.commits
            found["commits"] = {
                "count": commits.commits,
                "total_secs": round(commits.commit_secs, 6),
                "age_secs": round(trio.current_time() - commits.committed_at, 3),
            }
            found |= self._writing.metrics()
        return json.dumps(found) + "\n"
