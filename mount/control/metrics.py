"""Metrics of a running node: the contents of `.scoutfs/metrics`, which scoutfs(5) describes."""

import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict
from typing import Any, Protocol

import trio

from scoutfs.mount.fuse.free_space import SpaceNow

ANSWER_TIMEOUT = 1.0
"""Maximum seconds that a reader waits for the server.  After that, the last known free space is shown."""


class Errors(Protocol):
    """Counts of failed requests."""

    @property
    def unexpected_count(self) -> int: ...
    @property
    def damage_count(self) -> int: ...


class Inflight(Protocol):
    """Interface to the table of in-flight requests, which reports how long each has been blocked.

    The durations are in seconds, longest first.
    """

    def blocked(self, now: float, /) -> list[float]: ...


class Requests(Protocol):
    """Statistics on FUSE requests: errors, blocked requests and latencies.  See `scoutfs.mount.session.dispatch`."""

    @property
    def errors(self) -> Errors: ...
    @property
    def inflight(self) -> Inflight: ...
    @property
    def latencies(self) -> Callable[[], dict[str, Any]]: ...


class NodeMetrics:
    """Metrics of one node.

    statfs: returns the free space
    counters: returns the counters that the kernel module also has, by name
    refresh_health: asks the server for the health of the cluster
    further_groups: returns the groups that depend on the kind of node
    """

    def __init__(
        self,
        statfs: Callable[[], Awaitable[SpaceNow]],
        requests: Requests,
        counters: Callable[[], Mapping[str, int]],
        refresh_health: Callable[[], Awaitable[None]],
        further_groups: Callable[[], dict[str, Any]],
    ) -> None:
        self._statfs = statfs
        self._requests = requests
        self._counters = counters
        self._refresh_health = refresh_health
        self._further_groups = further_groups
        self._space: SpaceNow | None = None
        self._blocked: list[float] = []

    async def refresh(self) -> None:
        """Count the blocked requests, and refresh the free space and the health of the cluster."""
        # Count first.  Otherwise the reader's own request, which waits below, would be counted as blocked.
        self._blocked = self._requests.inflight.blocked(trio.current_time())
        with trio.move_on_after(ANSWER_TIMEOUT):
            # Health comes before free space, because a server with hung storage still answers the health query.
            await self._refresh_health()
            self._space = await self._statfs()

    def text(self) -> str:
        """Return one line of JSON."""
        requests = self._requests
        blocked = self._blocked
        found: dict[str, Any] = {
            "space": asdict(self._space) if self._space and self._space.is_counted else None,
            "blocked_requests": {"count": len(blocked), "longest_secs": round(max(blocked, default=0.0), 3)},
            "errors": {"damage": requests.errors.damage_count, "internal": requests.errors.unexpected_count},
            "requests": requests.latencies(),
            "counters": {name: value for name, value in self._counters().items() if value},
        }
        return json.dumps(found | self._further_groups()) + "\n"
