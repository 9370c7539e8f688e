"""Health of the cluster as a mount and its server see it: the groups `cluster` and `stall` of `.scoutfs/metrics`."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import Any

import trio

from scoutfs.client.connection.client import Client
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.faults import parse_faults
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.payloads import NetHealth

FRESH = 0.5
"""Seconds between two requests to the server at least: any user can read the metrics."""

_QUESTIONS = (GreetingFlag.PROOFS, Command.GET_HEALTH), (GreetingFlag.FAULTS, Command.GET_FAULTS)


class ClusterHealth:
    """Last answer of the server about the other mounts, and the state of the own member.

    member_runs: returns False if the member process has ended, None for a mount without a slot
    lacks_fencing: returns True if the member could not fence other hosts as a leader
    """

    def __init__(
        self, client: Client, member_runs: Callable[[], bool | None], lacks_fencing: Callable[[], bool]
    ) -> None:
        self._client, self._member_runs, self._lacks_fencing = client, member_runs, lacks_fencing
        self._answers: dict[Command, bytes | None] = {}
        self._asked_at = -math.inf

    async def refresh(self) -> None:
        """Ask the server; blocks for as long as it is connected and does not answer.  No earlier answer is kept."""
        if self._client.lease_text:
            self._answers = {}
        elif trio.current_time() >= self._asked_at + FRESH:
            self._asked_at, answers = trio.current_time(), {}
            try:
                with contextlib.suppress(ScoutfsError):
                    for extension, command in _QUESTIONS:
                        answers[command] = await self._client.ask_if_shared(extension, command)
            finally:
                self._answers = answers

    def groups(self) -> dict[str, Any]:
        """Return the JSON groups; the fields from the server are None if it has not told them."""
        answer, stall = self._answers.get(Command.GET_HEALTH), self._client.stall
        told = NetHealth.parse(answer) if answer is not None and len(answer) == NetHealth.sizeof() else None
        cluster = {
            "absent": None if told is None else [f"{rid:016x}" for rid in told.absent if rid],
            "faults": self._faults(),
            "leader_lacks_fencing": None if told is None else bool(told.lacks_fencing),
            "member_lacks_fencing": self._lacks_fencing(),
            "member_runs": self._member_runs(),
        }
        return {
            "cluster": cluster,
            "stall": {"hanging_secs": round(stall.hanging, 3), "failing_secs": round(stall.failing, 3)},
        }

    def _faults(self) -> list[dict[str, Any]] | None:
        answer = self._answers.get(Command.GET_FAULTS)
        with contextlib.suppress(FormatError):
            return None if answer is None else [fault.fields() for fault in parse_faults(answer)]
        return None
