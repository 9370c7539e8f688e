"""Health of the cluster as a mount and its server see it: the group `cluster` of `.scoutfs/metrics`."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import Any

import trio

from scoutfs.client.connection.client import Client
from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.payloads import NetHealth

FRESH = 0.5
"""Seconds between two requests to the server at least: any user can read the metrics."""


class ClusterHealth:
    """Last answer of the server about the other mounts, and the state of the own member.

    member_runs: returns False if the member process has ended, None for a mount without a slot
    lacks_fencing: returns True if the member could not fence other hosts as a leader
    """

    def __init__(
        self, client: Client, member_runs: Callable[[], bool | None], lacks_fencing: Callable[[], bool]
    ) -> None:
        self._client, self._member_runs, self._lacks_fencing = client, member_runs, lacks_fencing
        self._answer: bytes | None = None
        self._asked_at = -math.inf

    async def refresh(self) -> None:
        """Ask the server; blocks for as long as it is connected and does not answer."""
        if self._client.lease_text:
            self._answer = None
        elif trio.current_time() >= self._asked_at + FRESH:
            self._asked_at = trio.current_time()
            with contextlib.suppress(ScoutfsError):
                self._answer = await self._client.ask_if_shared(GreetingFlag.PROOFS, Command.GET_HEALTH)

    def fields(self) -> dict[str, Any]:
        """Return the JSON fields; those from the server are None if it has not told them."""
        answer = self._answer
        told = NetHealth.parse(answer) if answer is not None and len(answer) == NetHealth.sizeof() else None
        return {
            "absent": None if told is None else [f"{rid:016x}" for rid in told.absent if rid],
            "leader_lacks_fencing": None if told is None else bool(told.lacks_fencing),
            "member_lacks_fencing": self._lacks_fencing(),
            "member_runs": self._member_runs(),
        }
