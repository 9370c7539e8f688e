"""Health of the cluster as a node and its server see it: the groups `cluster` and `stall` of `.scoutfs/metrics`."""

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
"""Minimum seconds between two queries to the server, because any user can read the metrics."""

_QUESTIONS = (GreetingFlag.PROOFS, Command.GET_HEALTH), (GreetingFlag.FAULTS, Command.GET_FAULTS)


class ClusterHealth:
    """The server's latest report on the other nodes, and the state of this node's member.

    member_runs: returns False if the member process has exited, and None for a node without a slot
    lacks_fencing: returns True if the member would be unable to fence other hosts as the leader
    """

    def __init__(
        self, client: Client, member_runs: Callable[[], bool | None], lacks_fencing: Callable[[], bool]
    ) -> None:
        self._client = client
        self._member_runs = member_runs
        self._lacks_fencing = lacks_fencing
        self._answers: dict[Command, bytes | None] = {}
        """Responses to the latest queries; None for a query that the server does not support."""
        self._asked_at = -math.inf

    async def refresh(self) -> None:
        """Query the server.  Blocks while a connected server does not answer.

        If the query fails or is cancelled, the previous answers are discarded rather than shown as current.
        """
        if self._client.lease_text:
            self._answers = {}
        elif trio.current_time() >= self._asked_at + FRESH:
            self._asked_at = trio.current_time()
            answers: dict[Command, bytes | None] = {}
            try:
                with contextlib.suppress(ScoutfsError):
                    for extension, command in _QUESTIONS:
                        answers[command] = await self._client.ask_if_shared(extension, command)
            finally:
                self._answers = answers

    def groups(self) -> dict[str, Any]:
        """Return the JSON groups.  Fields that come from the server are None if it has not reported them."""
        answer = self._answers.get(Command.GET_HEALTH)
        stall = self._client.stall
        health = NetHealth.parse(answer) if answer is not None and len(answer) == NetHealth.sizeof() else None
        cluster = {
            "absent": None if health is None else [f"{rid:016x}" for rid in health.absent if rid],
            "faults": self._faults(),
            "leader_is_module": not self._client.shares(GreetingFlag.LEASES) if self._client.connected else None,
            "leader_lacks_fencing": None if health is None else bool(health.lacks_fencing),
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
