"""Open-inode queries, which the server relays from one node to all the others.  Pure.

OPEN_INO_MAP (spec 03 §8.12) asks about a whole inode group, and GROWTH (spec 07 §3.5) about selected inodes in a group.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.format.net import Command
from scoutfs.format.payloads import InoMap, OpenInoMapArgs, parse_payload


class AskMap(NamedTuple):
    """A query with `payload`, to be sent to node `rid`."""

    rid: int
    payload: bytes


class AnswerMap(NamedTuple):
    """The response to request `id` from node `rid`."""

    rid: int
    id: int
    payload: bytes


Send = AskMap | AnswerMap


@dataclass
class _Query:
    """A query in progress."""

    rid: int  # the node that asked
    id: int  # the id of its request
    group: int  # the inode group
    grown: InoMap | None  # the selected inodes for GROWTH; None for OPEN_INO_MAP
    bits: int = 0  # the union of the bitmaps received so far
    waiting: set[int] = field(default_factory=set)  # nodes that have not responded yet

    def payload(self, id: int) -> bytes:
        """Return the payload of the request to send to the other nodes."""
        if self.grown is None:
            return OpenInoMapArgs.build({"group_nr": self.group, "req_id": id})
        return self.grown._replace(req_id=id).build()


class OpenInoMaps:
    """The pending queries for one command.  Methods return messages to send; drop any for a node that is gone."""

    def __init__(self, command: Command) -> None:
        self._command = command
        self._nodes: dict[int, None] = {}
        self._queries: dict[int, _Query] = {}
        self._deferred: list[_Query] = []
        self._last_id = 0

    def waits(self) -> list[tuple[int, int]]:
        """Return (rid, query id) for each outstanding response."""
        return [(rid, id) for id, query in self._queries.items() for rid in query.waiting]

    def greeted(self, rid: int) -> list[Send]:
        """Add a node after its first greeting.  Return the queries that it still has to answer, to be sent again."""
        self._nodes[rid] = None
        return [AskMap(rid, query.payload(id)) for id, query in self._queries.items() if rid in query.waiting]

    def request(self, rid: int, id: int, payload: bytes, *, defer: bool) -> list[Send]:
        """Start a query on behalf of node `rid`.  Raises FormatError.

        defer: hold the query until `all_greeted`, because nodes that may have inodes open have not reconnected yet
        """
        if self._command is Command.GROWTH:
            grown = InoMap.parse_growth(payload)
            query = _Query(rid, id, grown.group, grown)
        else:
            query = _Query(rid, id, parse_payload(OpenInoMapArgs, payload, "OPEN_INO_MAP").group_nr, None)
        if defer:
            self._deferred.append(query)
            return []
        return self._ask(query)

    def all_greeted(self) -> list[Send]:
        """Start the deferred queries."""
        deferred, self._deferred = self._deferred, []
        return [send for query in deferred for send in self._ask(query)]

    def answered(self, rid: int, payload: bytes) -> list[Send]:
        """Handle a node's response to a query, ignoring an unexpected one.  Raises FormatError."""
        answer = InoMap.parse(payload, self._command)
        query = self._queries.get(answer.req_id)
        if query is None or rid not in query.waiting or answer.group != query.group:
            return []
        query.bits |= answer.bits
        query.waiting.discard(rid)
        return self._finished(answer.req_id, query)

    def leave(self, rid: int) -> list[Send]:
        """Remove a departed node, and finish its pending queries as if it had no inodes open."""
        self._nodes.pop(rid, None)
        self._deferred = [query for query in self._deferred if query.rid != rid]
        sends: list[Send] = []
        for id, query in list(self._queries.items()):
            if query.rid == rid:
                del self._queries[id]
            elif rid in query.waiting:
                query.waiting.discard(rid)
                sends += self._finished(id, query)
        return sends

    def _ask(self, query: _Query) -> list[Send]:
        self._last_id += 1
        id = self._last_id
        query.waiting = set(self._nodes) - {query.rid}
        self._queries[id] = query
        asks: list[Send] = [AskMap(rid, query.payload(id)) for rid in self._nodes if rid != query.rid]
        return asks + self._finished(id, query)

    def _finished(self, id: int, query: _Query) -> list[Send]:
        if query.waiting:
            return []
        del self._queries[id]
        return [AnswerMap(query.rid, query.id, InoMap(query.group, id, query.bits).build())]
