"""The load of this node and of the cluster: the contents of `.scoutfs/load` and `.scoutfs/load_by_caller`."""

import contextlib
import json
import math
import socket
import time
from collections.abc import Callable, Mapping
from typing import Any

import trio

from scoutfs.client.connection.client import Client
from scoutfs.errors import ScoutfsError
from scoutfs.format.load import LoadReport, PagedDocument, Presence, Totals, is_last, page_after, parse_document
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.host.scheduling import processor_time
from scoutfs.mount.control.caller_load import CallerLoad
from scoutfs.mount.fuse.load import Load

FRESH = 0.2
"""Minimum seconds between two queries to the server, because any user can read the load."""
REPORT_TIME = 0.1
"""Seconds that the nodes get for their reports.  Those that take longer are shown with their previous one."""
POLL_TIMEOUT, GET_TIMEOUT = 0.4, 2.0
"""Seconds for the server to accept a poll, and to send all reports.  After that, only this node is shown."""


class NodeLoad:
    """The reports of one node.

    member_pid: returns the PID of the member process, or None without one
    metrics: returns the groups `commits` and `locks` of the metrics, if the node has them
    counters: returns the counters that the kernel module also has
    blocked: returns the number of blocked requests
    """

    def __init__(
        self,
        load: Load,
        member_pid: Callable[[], int | None],
        metrics: Callable[[], dict[str, Any]],
        counters: Callable[[], Mapping[str, int]],
        blocked: Callable[[], int],
    ) -> None:
        self.callers = CallerLoad(load)
        self._load = load
        self._member_pid = member_pid
        self._metrics = metrics
        self._counters = counters
        self._blocked = blocked

    def group(self) -> dict[str, float]:
        """Return the group `load` of `.scoutfs/metrics`."""
        _, read_bytes, written_bytes, _ = self._load.totals()
        member = self._member_pid()
        return {
            "read_bytes": read_bytes,
            "written_bytes": written_bytes,
            "mount_secs": round(time.process_time(), 3),
            "member_secs": round(processor_time(member), 3) if member else 0.0,
        }

    def report(self) -> dict[str, Any]:
        """Return the fields of a `LoadReport`, and keep counting by caller for the next one."""
        requests, _, _, nanoseconds = self._load.totals()
        metrics = self._metrics()
        locks = metrics.get("locks", {})
        totals = Totals(
            requests=requests,
            request_secs=nanoseconds / 1e9,
            commits=metrics.get("commits", {}).get("count", 0),
            revocations=locks.get("revocations", 0),
            lock_waits=self._counters().get("lock_wait", 0),
            **self.group(),
        )
        contended = {lock["first_ino"]: lock["revocations"] for lock in locks.get("contended", ())}
        shares = self.callers.look()
        return LoadReport(
            socket.gethostname(), trio.current_time(), totals, self._blocked(), contended, *shares
        ).fields()


class ClusterLoad:
    """The latest reports of all nodes, as this node has got them from the server.

    client: None for a mount without a cluster
    """

    def __init__(self, own: NodeLoad, rid: int, client: Client | None) -> None:
        self.own = own
        self.totals_text = self.callers_text = ""
        """One line of JSON: without anything about users, and with it."""
        self._rid = rid
        self._client = client
        self._turn = trio.Lock()
        self._read_at = -math.inf
        if client is not None:
            client.load_pages = PagedDocument(own.report)

    async def refresh(self) -> None:
        """Update the texts."""
        async with self._turn:
            if trio.current_time() < self._read_at + FRESH:
                return
            scope, nodes = await self._gather()
            self._read_at = trio.current_time()
            nodes = nodes or [self._own_entry()]
            self.callers_text = json.dumps({"scope": scope, "nodes": nodes}) + "\n"
            self.totals_text = json.dumps({"scope": scope, "nodes": [_without_callers(node) for node in nodes]}) + "\n"

    async def _gather(self) -> tuple[str, list[dict[str, Any]]]:
        """Return "cluster" and the entries of all nodes, or the reason why there are none."""
        client = self._client
        if client is None:
            return "no_cluster", []
        if client.connected and not client.shares(GreetingFlag.LOAD):
            return "earlier_leader" if client.shares(GreetingFlag.LEASES) else "module_leader", []
        with contextlib.suppress(ScoutfsError, trio.TooSlowError):
            if not client.lease_text and (board := await _read_board(client)):
                return "cluster", board["nodes"]
        return "no_leader", []

    def _own_entry(self) -> dict[str, Any]:
        entry = {"rid": f"{self._rid:016x}", "address": None, "is_leader": False, "presence": Presence.CONNECTED}
        return entry | {"silent_secs": 0, "report": self.own.report()}


async def _read_board(client: Client) -> dict[str, Any] | None:
    """Return the server's document.  Raises ScoutfsError and TooSlowError."""
    with trio.fail_after(POLL_TIMEOUT):
        await client.ask_if_shared(GreetingFlag.LOAD, Command.POLL_LOAD)
    await trio.sleep(REPORT_TIME)
    received = b""
    with trio.fail_after(GET_TIMEOUT):
        while True:
            page = await client.ask_if_shared(GreetingFlag.LOAD, Command.GET_LOAD, page_after(received)) or b""
            received += page
            if is_last(page):
                return parse_document(received)


def _without_callers(node: dict[str, Any]) -> dict[str, Any]:
    report = node["report"]
    return node | {"report": report and {name: value for name, value in report.items() if name != "callers"}}
