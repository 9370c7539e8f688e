"""Open-inode queries, which the server relays from one node to all the others.  Pure.

OPEN_INO_MAP (spec 03 §8.12) asks about a whole inode group, and GROWTH (spec 07 §3.5) about selected inodes in a group.
USES (spec 07 §3.12) asks about any inodes.  NOTICE (spec 07 §3.13) reports a change, and asks about its group.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.format import uses
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.notices import Notice
from scoutfs.format.payloads import InoMap, OpenInoMapArgs, parse_payload
from scoutfs.locks.ranges import LOCK_GROUP

NEEDED_FLAGS = frozendict(
    {
        Command.OPEN_INO_MAP: GreetingFlag.NONE,
        Command.GROWTH: GreetingFlag.GROWTH,
        Command.USES: GreetingFlag.USES,
        Command.NOTICE: GreetingFlag.NOTICES,
    }
)
"""The relayed commands, each with the extension that a node must have in order to be asked."""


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
class _Bitmap:
    """The question of OPEN_INO_MAP, GROWTH or NOTICE, and the union of the answers so far."""

    group: int
    news: InoMap | Notice | None  # the request to pass on; None for OPEN_INO_MAP
    bits: int = 0

    def request(self, id: int) -> bytes:
        if self.news is None:
            return OpenInoMapArgs.build({"group_nr": self.group, "req_id": id})
        return self.news._replace(req_id=id).build()

    def add(self, payload: bytes) -> bool:
        """Merge a node's answer; return False if it belongs to another question."""
        answer = InoMap.parse(payload, Command.OPEN_INO_MAP)
        if answer.group != self.group:
            return False
        self.bits |= answer.bits
        return True

    def response(self, id: int) -> bytes:
        return InoMap(self.group, id, self.bits).build()


class _Uses:
    """The same for USES."""

    def __init__(self, payload: bytes) -> None:
        _, self._inos = uses.parse_request(payload)
        self._found = [uses.FileUse()] * len(self._inos)

    def request(self, id: int) -> bytes:
        return uses.build_request(id, self._inos)

    def add(self, payload: bytes) -> bool:
        _, entries = uses.split_response(payload)
        self._found = list(map(uses.FileUse.merged, self._found, uses.parse_entries(entries, len(self._inos))))
        return True

    def response(self, id: int) -> bytes:
        return uses.build_response(id, self._found)


@dataclass
class _Query:
    """A query in progress."""

    rid: int  # the node that asked
    id: int  # the id of its request
    subject: _Bitmap | _Uses
    waiting: set[int] = field(default_factory=set)  # nodes that have not responded yet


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
        return [AskMap(rid, query.subject.request(id)) for id, query in self._queries.items() if rid in query.waiting]

    def request(self, rid: int, id: int, payload: bytes, *, defer: bool) -> list[Send]:
        """Start a query on behalf of node `rid`.  Raises FormatError.

        defer: hold the query until `all_greeted`, because nodes that may have inodes open have not reconnected yet
        """
        if self._command is Command.USES:
            query = _Query(rid, id, _Uses(payload))
        elif self._command is Command.GROWTH:
            grown = InoMap.parse_growth(payload)
            query = _Query(rid, id, _Bitmap(grown.group, grown))
        elif self._command is Command.NOTICE:
            notice = Notice.parse(payload)
            query = _Query(rid, id, _Bitmap(notice.ino // LOCK_GROUP, notice))
        else:
            query = _Query(rid, id, _Bitmap(parse_payload(OpenInoMapArgs, payload, "OPEN_INO_MAP").group_nr, None))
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
        if self._command is Command.USES:
            id, _ = uses.split_response(payload)
        else:
            id = InoMap.parse(payload, self._command).req_id
        query = self._queries.get(id)
        if query is None or rid not in query.waiting or not query.subject.add(payload):
            return []
        query.waiting.discard(rid)
        return self._finished(id, query)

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
        asks: list[Send] = [AskMap(rid, query.subject.request(id)) for rid in self._nodes if rid != query.rid]
        return asks + self._finished(id, query)

    def _finished(self, id: int, query: _Query) -> list[Send]:
        if query.waiting:
            return []
        del self._queries[id]
        return [AnswerMap(query.rid, query.id, query.subject.response(id))]
