"""The server's board of the nodes' load (spec 07 §3.15)."""

import json
import struct
from types import SimpleNamespace
from typing import Any

from scoutfs.format.net import EXTENSIONS, Command, GreetingFlag
from scoutfs.format.quorum import SlotAddress
from scoutfs.server.clients import ClientRecord
from scoutfs.server.load_board import LoadBoard
from scoutfs.server.trees.mounted_clients import RecordedNode

VIEWER, OTHER, EARLIER, MODULE, LOST, AWAITED = range(1, 7)
ADDRESS = SlotAddress("10.0.0.1", 0)


class Session:
    def __init__(self) -> None:
        self.offsets: list[int] = []
        self.response = b""

    def request(self, command: Command, payload: bytes) -> None:
        assert command == 202
        self.offsets += struct.unpack("<I", payload)

    def respond(self, request: object, payload: bytes = b"") -> None:
        assert len(payload) <= 1100
        self.response = payload


class Server:
    def __init__(self) -> None:
        flags = {EARLIER: EXTENSIONS ^ GreetingFlag.LOAD, MODULE: GreetingFlag.NONE}
        self.now = 100.0
        self.sessions: dict[int, Any] = {rid: Session() for rid in range(VIEWER, AWAITED)}
        records = {
            rid: ClientRecord(rid, False, ADDRESS, session, extensions=flags.get(rid, EXTENSIONS))
            for rid, session in self.sessions.items()
        }
        clients: Any = SimpleNamespace(clients=records, recorded={AWAITED: RecordedNode(AWAITED, False, ADDRESS)})
        self.board: Any = LoadBoard(clients, VIEWER, lambda rid: rid < LOST, lambda: self.now)

    def poll(self) -> None:
        self.board.poll(VIEWER, self.sessions[VIEWER], None)

    def nodes(self) -> dict[int, Any]:
        document, session = b"", self.sessions[VIEWER]
        while not document or len(session.response) == 1100:
            self.board.get(VIEWER, session, SimpleNamespace(payload=struct.pack("<I", len(document))))
            document += session.response
        return {int(node["rid"], 16): node for node in json.loads(document)["nodes"]}


def test_only_nodes_with_the_extension_are_asked_and_all_are_listed():
    server = Server()
    server.poll()
    assert [rid for rid, session in server.sessions.items() if session.offsets] == [VIEWER, OTHER, LOST]
    assert {rid: node["presence"] for rid, node in server.nodes().items()} == {
        **dict.fromkeys((VIEWER, OTHER), "connected"),
        EARLIER: "earlier_version",
        MODULE: "kernel_module",
        **dict.fromkeys((LOST, AWAITED), "absent"),
    }


def test_a_silent_node_owes_only_one_report():
    server = Server()
    for _ in range(5):
        server.poll()
        server.now += 1
    assert server.sessions[OTHER].offsets == [0]
    assert (server.nodes()[OTHER]["silent_secs"], server.nodes()[OTHER]["report"]) == (5, None)


def test_a_report_may_fill_its_pages_exactly():
    server = Server()
    server.poll()
    report = b'{"host":"%s"}' % (b"x" * 2189)
    for page in report[:1100], report[1100:], b"":
        server.board.answered(OTHER, page)
    assert server.sessions[OTHER].offsets == [0, 1100, 2200]
    assert (server.nodes()[OTHER]["silent_secs"], server.nodes()[OTHER]["report"]) == (0, {"host": "x" * 2189})


def test_an_endless_report_is_dropped():
    server = Server()
    server.poll()
    for _ in range(100):
        server.board.answered(OTHER, b"[" * 1100)
    assert max(server.sessions[OTHER].offsets) <= 32768
    assert server.nodes()[OTHER]["report"] is None
