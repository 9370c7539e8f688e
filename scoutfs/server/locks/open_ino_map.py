"""Inodes that mounts have open: a query of one mount that the server passes to all others.  Pure.

OPEN_INO_MAP (spec 03 §8.12) asks about a whole group of inodes, GROWTH (spec 07 §3.5) about some of a group.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.format.net import Command
from scoutfs.format.payloads import InoMap, OpenInoMapArgs, parse_payload


class AskMap(NamedTuple):
    """Send the request with `payload` to the mount `rid`."""

    rid: int
    payload: bytes


class AnswerMap(NamedTuple):
    """Answer the request `id` of the mount `rid` with `payload`."""

    rid: int
    id: int
    payload: bytes


Send = AskMap | AnswerMap


@dataclass
class _Query:
    rid: int
    id: int
    group: int
    grown: InoMap | None
    bits: int = 0
    waiting: set[int] = field(default_factory=set)

    def payload(self, id: int) -> bytes:
        """Return the request for the other mounts."""
        if self.grown is None:
            return OpenInoMapArgs.build({"group_nr": self.group, "req_id": id})
        return self.grown._replace(req_id=id).build()


class OpenInoMaps:
    """Pending queries of one command.  Methods return the messages to send; drop messages to a mount that is gone."""

    def __init__(self, command: Command) -> None:
        self._command = command
        self._mounts: dict[int, None] = {}
        self._queries: dict[int, _Query] = {}
        self._deferred: list[_Query] = []
        self._last_id = 0

    def waits(self) -> list[tuple[int, int]]:
        """Return rid of the mount and id of the query for each response that is missing."""
        return [(rid, id) for id, query in self._queries.items() for rid in query.waiting]

    def greeted(self, rid: int) -> list[Send]:
        """Add a mount that greets for the first time; return the queries that it has to answer, again if necessary."""
        self._mounts[rid] = None
        return [AskMap(rid, query.payload(id)) for id, query in self._queries.items() if rid in query.waiting]

    def request(self, rid: int, id: int, payload: bytes, *, defer: bool) -> list[Send]:
        """Start the query of a mount.  Raises FormatError.

        defer: wait for `all_greeted`, since mounts that may have inodes open have not greeted yet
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
        """Handle the response of a mount; an unexpected one is ignored.  Raises FormatError."""
        answer = InoMap.parse(payload, self._command)
        query = self._queries.get(answer.req_id)
        if query is None or rid not in query.waiting or answer.group != query.group:
            return []
        query.bits |= answer.bits
        query.waiting.discard(rid)
        return self._finished(answer.req_id, query)

    def leave(self, rid: int) -> list[Send]:
        """Remove a mount that is gone: it has no open inodes."""
        self._mounts.pop(rid, None)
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
        query.waiting = set(self._mounts) - {query.rid}
        self._queries[id] = query
        asks: list[Send] = [AskMap(rid, query.payload(id)) for rid in self._mounts if rid != query.rid]
        return asks + self._finished(id, query)

    def _finished(self, id: int, query: _Query) -> list[Send]:
        if query.waiting:
            return []
        del self._queries[id]
        return [AnswerMap(query.rid, query.id, InoMap(query.group, id, query.bits).build())]
