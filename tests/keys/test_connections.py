"""A listener with keys, its clients, and strangers (spec 07 §7.3)."""

import contextlib
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
import trio

from scoutfs.counters import Counters
from scoutfs.format.net import Command, Greeting, Header
from scoutfs.format.quorum import SlotAddress
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.ring import KeyRing, SharedKey
from scoutfs.keys.tls import KeyedStream, Unauthenticated
from scoutfs.network.connection import Connection
from scoutfs.network.framing import Frame, Side
from scoutfs.network.listener import UNGREETED_MAX, Listener, listen
from scoutfs.network.session import ServerSession
from scoutfs.network.socket_owners import PeerCheck
from tests.keys.rings import NEW, OLD, OTHER, holding
from tests.quorum.members import until

PAYLOAD = Greeting(0x1122334455667788, 2, 0, 5).build()
GREETING = Header(1, 0, 1, len(PAYLOAD), Command.GREETING).build() + PAYLOAD
KNOWN, UNKNOWN = "127.0.0.2", "127.0.0.3"


class Server:
    """Listener that returns each greeting; `ended` has the reasons of the connections that have ended."""

    def __init__(self, keys: CurrentKeys, greeting_timeout: float) -> None:
        self.keys, self.greeting_timeout = keys, greeting_timeout
        self.sock = listen(SlotAddress("127.0.0.1", 0))
        self.listener = Listener(
            self.sock, Counters(), lambda level, text: None, lambda: 24_000, PeerCheck("/"), keys, lambda: [KNOWN]
        )
        self.accepted = self.greetings = 0
        self.ended: list[str] = []
        self.streams: list[trio.SocketStream] = []

    async def handle(self, connection: Connection) -> None:
        def received(frame: Frame) -> None:
            self.greetings += 1
            self.listener.greeted(connection)
            connection.greeted()
            connection.greet(frame.build())

        self.accepted += 1
        await connection.run(received, greeting_timeout=self.greeting_timeout)
        self.ended.append(connection.reason)

    async def connect(self, source: str = KNOWN) -> Recorder:
        sock = trio.socket.socket()
        await sock.bind((source, 0))
        await sock.connect(self.sock.getsockname())
        self.streams.append(stream := Recorder(sock))
        return stream

    async def refusal(self) -> str:
        await until(lambda: self.ended, 20)
        return self.ended[-1]


class Recorder:
    """Socket stream that keeps what it has sent."""

    def __init__(self, sock: trio.socket.SocketType) -> None:
        self.stream, self.sent = trio.SocketStream(sock), b""
        raw = SimpleNamespace(fileno=sock.fileno, recv=sock._sock.recv, send=self._send)
        self.socket = SimpleNamespace(_sock=raw, close=sock.close, getpeername=sock.getpeername)
        self.receive_some, self.aclose = self.stream.receive_some, self.stream.aclose

    def _send(self, data: bytes) -> int:
        """Take only a part, as a socket with a full buffer does."""
        self.sent += data[:7]
        return self.stream.socket._sock.send(data[:7])

    async def send_all(self, data: bytes) -> None:
        self.sent += data
        await self.stream.send_all(data)


@contextlib.asynccontextmanager
async def serving(*keys: SharedKey, greeting_timeout: float = 60) -> AsyncIterator[Server]:
    server = Server(holding(*keys), greeting_timeout)
    try:
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(server.listener.serve, server.handle)
                yield server
                nursery.cancel_scope.cancel()
    finally:
        for sock in (server.sock, *(stream.socket for stream in server.streams)):
            sock.close()


async def greet(transport: Recorder, *keys: SharedKey) -> KeyedStream | None:
    """Greet with the first of the keys; return the stream if the greeting has returned."""
    stream, answer = KeyedStream(transport, holding(*keys), keys[0]), b""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.send_all, GREETING)
        with contextlib.suppress(trio.BrokenResourceError):
            answer = await stream.receive_some()
        nursery.cancel_scope.cancel()
    return stream if answer == GREETING else None


def opening(key: SharedKey) -> bytes:
    return b"scoutkey" + struct.pack("<QQ", key.id, 0)


@pytest.mark.parametrize("used", [OLD, NEW], ids=["old", "new"])
async def test_every_server_key_is_accepted_and_traffic_is_encrypted(used: SharedKey):
    async with serving(NEW, OLD) as server:
        transport = await server.connect()
        assert await greet(transport, used)
        assert transport.sent.startswith(opening(used) + b"\x16\x03")
        assert PAYLOAD[:8] not in transport.sent


async def test_a_flush_into_a_full_socket_is_completed():
    async with serving(OLD) as server, trio.open_nursery() as nursery:
        stream = KeyedStream(await server.connect(), holding(OLD), OLD)
        # The server returns each request, so this end has to read like a server.
        connection = Connection(stream, Side.SERVER, Counters(), SlotAddress(KNOWN, 1), SlotAddress(KNOWN, 2))
        session = ServerSession(1)
        returned: list[Frame] = []
        connection.greet(GREETING)
        nursery.start_soon(connection.run, returned.append)
        await until(lambda: returned, 20)
        session.attach()
        connection.attach(session)
        for payload in b"first", b"second":
            session.request(Command.FILE_LOCKS, payload)
            connection.flush()
            assert not session.has_unsent
            await until(lambda payload=payload: returned[-1].payload == payload, 20)
        connection.close("done")


async def test_plain_text_and_another_key_are_refused():
    async with serving(OLD) as server:
        await (await server.connect()).send_all(GREETING)
        assert await server.refusal() == "it uses no key"
        server.ended.clear()
        assert not await greet(await server.connect(), OTHER)
        assert await server.refusal() == f"it uses the unknown key {OTHER.id:016x}"
        assert server.greetings == 0


@pytest.mark.parametrize("has_certificate", [False, True])
async def test_a_key_id_alone_does_not_authenticate(has_certificate: bool):
    context = SharedKey(OTHER.private, OTHER.certificate).client_context
    if not has_certificate:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    async with serving(OLD) as server:
        transport = await server.connect()
        await transport.send_all(opening(OLD))
        with contextlib.suppress(trio.BrokenResourceError):
            await trio.SSLStream(transport.stream, context).send_all(GREETING)
        assert "certificate" in await server.refusal()
        assert server.greetings == 0


async def test_a_client_sends_nothing_to_a_server_that_only_claims_its_key():
    impostor = SharedKey(OTHER.private, OTHER.certificate)
    vars(impostor)["id"] = OLD.id
    impostor.server_context.verify_mode = ssl.CERT_NONE
    async with serving(impostor) as server:
        assert not await greet(await server.connect(), OLD)
        assert server.greetings == 0


async def test_a_recorded_connection_and_changed_bytes_are_refused():
    async with serving(OLD) as server:
        recorded = await server.connect()
        assert await greet(recorded, OLD)
        await (await server.connect()).send_all(recorded.sent)
        assert (await server.refusal()).startswith("TLS: ")
        server.ended.clear()
        last_record = recorded.sent[-(5 + len(GREETING) + 1 + 16) :]
        await recorded.send_all(last_record)
        # Newer versions of OpenSSL report the second.
        assert await server.refusal() in ("TLS: decryption failed or bad record mac", "TLS: record layer failure")
        assert server.greetings == 1


async def test_removing_a_key_requires_another_on_each_client_and_closes_its_connections():
    async with serving(NEW, OLD) as server:
        behind = await greet(await server.connect(), OLD)
        ahead = await greet(await server.connect(), OLD, NEW)
        assert behind
        assert ahead
        assert f"the node at {KNOWN} has only key {OLD.id:016x}" in server.keys.take(NEW.text)
        assert server.keys.ring == KeyRing((NEW, OLD))
        await behind.aclose()
        assert await server.refusal() == "closed by the peer"
        assert server.keys.take(NEW.text) == ""
        server.ended.clear()
        await ahead.send_all(GREETING)
        assert await server.refusal() == f"its key {OLD.id:016x} was removed"


async def test_a_stalled_handshake_times_out():
    async with serving(OLD, greeting_timeout=0.05) as server:
        await (await server.connect()).send_all(opening(OLD) + b"\x16\x03\x01\x02\x00\x01")
        assert await server.refusal() == "no greeting in time"


@pytest.mark.parametrize("many_addresses", [False, True])
async def test_unauthenticated_connections_do_not_displace_a_slow_client(many_addresses: bool):
    """A new mount is safe from one address of a stranger, and a known one from any number."""
    count = 3 * UNGREETED_MAX
    async with serving(OLD) as server:
        client = await server.connect(KNOWN if many_addresses else UNKNOWN)
        for number in range(count):
            await server.connect(f"127.0.1.{number + 1 if many_addresses else 1}")
        await until(lambda: server.accepted - len(server.ended) == UNGREETED_MAX and server.accepted > count, 20)
        assert await greet(client, OLD)


async def test_a_server_that_answers_in_plain_text_breaks_the_stream():
    ours, theirs = socket.socketpair()
    with theirs, trio.socket.from_stdlib_socket(ours) as sock:
        theirs.sendall(GREETING)
        with pytest.raises(Unauthenticated, match="TLS: "):
            await KeyedStream(trio.SocketStream(sock), holding(OLD), OLD).receive_some()
