"""The latest reports of all nodes on their load, for `scoutfs top` (spec 07 §3.15).  Pure.

The server asks the nodes only when a viewer polls, and answers the viewer with what it has, so nobody waits for a node.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from scoutfs.format.load import REPORT_MAX, PagedDocument, Presence, is_last, page_after, parse_document
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.server.clients import Clients


@dataclass(slots=True)
class _Entry:
    """The exchanges with one node.

    pages: the board as this node reads it
    asked_at: time of the request for the report that is being received; None if there is none
    """

    session: ServerSession
    pages: PagedDocument
    report: dict[str, Any] | None = None
    asked_at: float | None = None
    received: bytearray = field(default_factory=bytearray)


class LoadBoard:
    """The reports of the nodes in `clients`.  The caller must wake all connections after each call.

    is_connected: returns True if the node with that rid has a connection
    now: returns the time in monotonic seconds
    """

    def __init__(
        self, clients: Clients, own_rid: int | None, is_connected: Callable[[int], bool], now: Callable[[], float]
    ) -> None:
        self._clients = clients
        self._own_rid = own_rid
        self._is_connected = is_connected
        self._now = now
        self._entries: dict[int, _Entry] = {}

    def poll(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle POLL_LOAD: ask each node for a new report, unless it still owes one."""
        self._update()
        for entry in self._entries.values():
            if entry.asked_at is None:
                entry.asked_at = self._now()
                entry.session.request(Command.REPORT_LOAD, page_after(b""))
        session.respond(request)

    def get(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle GET_LOAD.  On FormatError, the caller must close the connection."""
        entry = self._entries.get(rid)
        session.respond(request, b"" if entry is None else entry.pages.answer(request.payload))

    def answered(self, rid: int, page: bytes) -> None:
        """Handle a response to REPORT_LOAD."""
        entry = self._entries.get(rid)
        if entry is None or entry.asked_at is None:
            return
        entry.received += page
        if is_last(page) or len(entry.received) > REPORT_MAX:
            entry.report = parse_document(bytes(entry.received))
            entry.asked_at = None
            entry.received.clear()
        else:
            entry.session.request(Command.REPORT_LOAD, page_after(bytes(entry.received)))

    def _update(self) -> None:
        """Keep an entry for exactly those sessions that have the extension."""
        earlier, self._entries = self._entries, {}
        for rid, client in self._clients.clients.items():
            if client.session is not None and GreetingFlag.LOAD in client.extensions:
                entry = earlier.get(rid)
                if entry is None or entry.session is not client.session:
                    entry = _Entry(client.session, PagedDocument(lambda: {"nodes": list(self._nodes())}))
                self._entries[rid] = entry

    def _nodes(self) -> Iterator[dict[str, Any]]:
        for rid, node in (self._clients.recorded | self._clients.clients).items():
            entry = self._entries.get(rid)
            asked_at = entry.asked_at if entry else None
            yield {
                "rid": f"{rid:016x}",
                "address": node.address.address,
                "is_leader": rid == self._own_rid,
                "presence": self._presence(rid),
                "silent_secs": 0 if asked_at is None else round(self._now() - asked_at, 3),
                "report": entry.report if entry else None,
            }

    def _presence(self, rid: int) -> Presence:
        client = self._clients.clients.get(rid)
        if client is None or not self._is_connected(rid):
            return Presence.ABSENT
        if GreetingFlag.LOAD in client.extensions:
            return Presence.CONNECTED
        return Presence.EARLIER_VERSION if client.extensions else Presence.KERNEL_MODULE
